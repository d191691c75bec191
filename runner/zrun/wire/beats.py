"""Splits a report into a stable part and a *beat*, the part that changes every second.

Every frame carries both, so a lost frame is harmless. The coordinator compares the stable bytes with the node's
previous frame and can almost always skip decoding them. Field order is part of the protocol.

The agent calls `split_report`. The coordinator calls `decode_report` if the stable part has changed. Otherwise it keeps
the Beat packed until it needs `rows_in` (the status of a job's ranks) or `apply_beat` (the whole report).

A Beat's fields are copies of those in report.py, which explains them.
"""

from operator import attrgetter
from typing import Any, Final

import msgspec

from zrun.core.ipc.meetings import MeetingPosition
from zrun.wire.report import GpuReading, HeldMemory, MemoryCopy, NodeReport
from zrun.wire.usage import NodeUsage


class JobBeat(msgspec.Struct, frozen=True, array_like=True):
    """The frequently changing fields of JobReport."""

    rows: bytes = b""
    total_steps: int = 0
    metrics: dict[str, Any] = {}
    phase_names: dict[str, str] = {}
    standings: dict[str, list[list[int]]] = {}
    standbys: list[int] = []
    memory: MemoryCopy | None = None
    held: HeldMemory = HeldMemory()
    accounts: bytes = b""
    usage: NodeUsage | None = None
    sharded_modules: dict[str, dict[str, str]] = {}
    meetings: dict[str, MeetingPosition] = {}
    previous_collectives: dict[str, list[list[int]]] = {}


class VitalsBeat(msgspec.Struct, frozen=True, array_like=True):
    """The frequently changing fields of Vitals."""

    memory_free_bytes: int = 0
    load1: float = 0.0
    agent_rss_bytes: int = 0
    gpu_readings: tuple[GpuReading, ...] = ()


class Beat(msgspec.Struct, frozen=True, array_like=True):
    """The frequently changing fields of NodeReport."""

    serial: int
    at: float
    jobs: dict[str, JobBeat]
    quiet_s: float
    leaving_in_s: float | None
    vitals: VitalsBeat


class _JobRows(msgspec.Struct, frozen=True, array_like=True):
    """The first field of a JobBeat. Decoding with this shorter struct skips the other fields."""

    rows: bytes


class _Rows(msgspec.Struct, frozen=True, array_like=True):
    """The first fields of a Beat, as far as `rows_in` needs them."""

    serial: int
    at: float
    jobs: dict[str, _JobRows]


# The first two read the changing fields as a tuple. The next two are the defaults that clear those fields.
_READ_JOB_BEAT: Final = attrgetter(*JobBeat.__struct_fields__)
_READ_VITALS_BEAT: Final = attrgetter(*VitalsBeat.__struct_fields__)
_EMPTY_JOB_BEAT: Final = msgspec.structs.asdict(JobBeat())
_EMPTY_VITALS_BEAT: Final = msgspec.structs.asdict(VitalsBeat())
_encoder: Final = msgspec.msgpack.Encoder()
_report_decoder: Final = msgspec.msgpack.Decoder(NodeReport)
_beat_decoder: Final = msgspec.msgpack.Decoder(Beat)
_rows_decoder: Final = msgspec.msgpack.Decoder(_Rows)


def split_report(report: NodeReport) -> tuple[bytes, bytes]:
    """Encode a report as (stable part with the beat's fields cleared, beat)."""
    replace = msgspec.structs.replace
    stable = replace(
        report,
        serial=0,
        at=0.0,
        quiet_s=0.0,
        # Whether the node is leaving belongs to the stable part. Only the countdown is in the Beat.
        leaving_in_s=None if report.leaving_in_s is None else 0.0,
        vitals=replace(report.vitals, **_EMPTY_VITALS_BEAT),
        jobs={name: replace(job, **_EMPTY_JOB_BEAT) for name, job in report.jobs.items()},
    )
    jobs = {name: JobBeat(*_READ_JOB_BEAT(job)) for name, job in report.jobs.items()}
    vitals = VitalsBeat(*_READ_VITALS_BEAT(report.vitals))
    beat = Beat(report.serial, report.at, jobs, report.quiet_s, report.leaving_in_s, vitals)
    return _encoder.encode(stable), pack(beat)


def decode_report(stable: bytes, beat: bytes) -> NodeReport:
    """Decode both parts into a report. Raises msgspec errors for invalid bytes."""
    return apply_beat(_report_decoder.decode(stable), unpack(beat))


def pack(beat: Beat) -> bytes:
    return _encoder.encode(beat)


def unpack(beat: bytes) -> Beat:
    """Decode a beat. Raises msgspec errors for invalid bytes."""
    return _beat_decoder.decode(beat)


def rows_in(beat: bytes, job: str) -> bytes | None:
    """Decode only this job's rows; None if the job is absent."""
    job_rows = _rows_decoder.decode(beat).jobs.get(job)
    return job_rows.rows if job_rows is not None else None


def apply_beat(stable: NodeReport, beat: Beat) -> NodeReport:
    """Apply a beat to any report with the same stable part. Jobs absent from that report are ignored."""
    replace = msgspec.structs.replace
    jobs = dict(stable.jobs)
    for name, job_beat in beat.jobs.items():
        if name in jobs:
            jobs[name] = replace(jobs[name], **msgspec.structs.asdict(job_beat))

    vitals = msgspec.structs.asdict(beat.vitals)
    return replace(
        stable,
        serial=beat.serial,
        at=beat.at,
        quiet_s=beat.quiet_s,
        leaving_in_s=beat.leaving_in_s,
        vitals=replace(stable.vitals, **vitals),
        jobs=jobs,
    )
