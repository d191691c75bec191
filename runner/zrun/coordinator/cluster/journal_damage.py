"""Confines a damaged journal row to the jobs whose state depends on it.

Replaying a job past a lost event would invent decisions that were never made, so the job is forgotten instead. If it
still runs, it is saved and stopped like any job that the coordinator does not know. The row stays in the journal.
"""

import shlex
from typing import Final

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.journal.log import DamagedRow, Journal
from zrun.core.errors import Exit
from zrun.core.release import stamp
from zrun.core.states import FINAL, JobState
from zrun.core.storage.path import parse_location

_NODE_EVENTS: Final = (b"JoinAllowed", b"NodeJoined", b"NodeStruck", b"NodeCleared", b"NodeDrained")
"""Tags of the cluster's events that no job sees."""


def replay_isolating_damage(cluster: Cluster, journal: Journal) -> None:
    """Replay the journal into the cluster. Raises JournalError if it is unreadable as a whole."""
    isolated: list[tuple[JobRecord, int]] = []  # each job with the number of its damaged event

    def isolate(row: DamagedRow) -> None:
        cluster.log.error("damaged journal event", because=row.n, job=row.job, why=row.problem)
        # An event of the whole cluster may have used up a join token. Revoke all, so that none can be used twice.
        if row.job is None:
            cluster.node_registry.invitations.clear()
        for job in _affected_jobs(cluster, row):
            cluster.unfinished_jobs.pop(job.id, None)
            cluster.forget(job.id)
            isolated.append((job, row.n))

    for entry in journal.replay(isolate):
        try:
            cluster.replay(entry)
        except Exception as error:  # it decodes, but its content is invalid
            if entry.job is None:
                raise  # the cluster's own state may be half updated, which forgetting a job would not repair
            isolate(DamagedRow(entry.n, entry.job, f"{type(error).__name__}: {error}"))

    for job, event_number in isolated:
        if job.id not in cluster.jobs:  # otherwise it was submitted again
            _report(cluster, job, event_number)


def _affected_jobs(cluster: Cluster, row: DamagedRow) -> list[JobRecord]:
    """Return the jobs that would have received the damaged event."""
    if row.job is not None:
        return [cluster.jobs[row.job]] if row.job in cluster.jobs else []
    if any(tag in row.data for tag in _NODE_EVENTS):
        return []
    # Other events without a job go to all jobs. One needs the event only if it was restored from a state before it.
    return [job for job in cluster.unfinished_jobs.values() if job.restored_event_number < row.n]


def _report(cluster: Cluster, job: JobRecord, event_number: int) -> None:
    """Record the failure in the run directory, unless that is deleted or the job had finished."""
    checkpoint_dir = parse_location(job.spec.checkpoint.dir or "checkpoints", job.folder.root)
    reason = (
        f"event {event_number} of the coordinator's journal is damaged, so the job is saved and stopped; "
        f"to continue, launch it with --set checkpoint.resume={shlex.quote(str(checkpoint_dir))}"
    )

    verdict = job.run_files.read_verdict()
    if job.run_files.is_folder_deleted or verdict.get("state") in FINAL:
        return

    job.log.error("job isolated", why=reason)
    failed_verdict = {
        **job.views.verdict(),
        **verdict,
        "state": JobState.FAILED,
        "reason": reason,
        "exit_code": Exit.FAILED,
    }
    cluster.file_writer.put(job.folder.root, job.folder.verdict_file, stamp(failed_verdict))
    job.run_files.append_remark(event_number, "job isolated", error=reason)
