"""The finished jobs that have left the coordinator's working set, in a form from which each can be restored.

An *evicted* job takes a few kilobytes, and no periodic check visits it. It can still be listed, found and resumed.
"""

import bisect
import zlib
from collections import defaultdict
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

import msgspec

from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.jobs.saved_state import SavedState, decode_state, encode_state
from zrun.decisions.views.schema import JobSummary

SUBMISSION_ORDER: Final = attrgetter("submission_stamp")
"""The sort key of a JobRecord or an EvictedJob."""


@dataclass(frozen=True, slots=True)
class EvictedJob:
    """What a list or a search needs of a job, and its saved state after the event `last_event_number`."""

    id: str
    name: str
    state: str
    command: str
    searchable_reason: str
    submission_stamp: tuple[int, float, str]
    last_event_number: int
    encoded_summary: bytes
    compressed_state: bytes

    @classmethod
    def of(cls, job: JobRecord) -> "EvictedJob":
        return cls(
            job.id,
            job.spec.name,
            job.state.state,
            job.command,
            job.searchable_reason,
            job.submission_stamp,
            job.last_event_number,
            msgspec.msgpack.encode(job.summary()),
            zlib.compress(encode_state(job.saved_state())),
        )

    def summary(self) -> JobSummary:
        summary: JobSummary = msgspec.msgpack.decode(self.encoded_summary)
        return summary

    def saved_state(self) -> SavedState:
        return decode_state(zlib.decompress(self.compressed_state))


class EvictedJobs:
    """Indexes the evicted jobs. Each list is in the order of submission."""

    def __init__(self) -> None:
        self.by_id: dict[str, EvictedJob] = {}
        self.by_name: dict[str, list[EvictedJob]] = defaultdict(list)
        self.by_state: dict[str, list[EvictedJob]] = defaultdict(list)
        self.guessed_secrets: set[str] = set()
        """Those of every job that was ever evicted, whose summary may quote them."""

    def add(self, record: JobRecord) -> None:
        job = EvictedJob.of(record)
        self.by_id[job.id] = job
        self.guessed_secrets |= record.guessed_secrets
        for jobs in (self.by_name[job.name], self.by_state[job.state]):
            bisect.insort(jobs, job, key=SUBMISSION_ORDER)

    def remove(self, job: EvictedJob) -> None:
        del self.by_id[job.id]
        for jobs in (self.by_name[job.name], self.by_state[job.state]):
            del jobs[bisect.bisect_left(jobs, job.submission_stamp, key=SUBMISSION_ORDER)]
