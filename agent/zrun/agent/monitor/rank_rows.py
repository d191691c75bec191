"""Builds a rank's *row*, its entry in the node's report, from its heartbeat and the measurements of its process."""

from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.monitor.process_sample import ProcessSample
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.ipc.heartbeat_reader import HeartbeatState
from zrun.core.ipc.rows import RankRow, RowFlag

STOPPED_S: Final = 0.5
"""How long a rank must be in state T (as after SIGSTOP) to count as stopped. The agent's own stalls do not count."""

BLOCKED_S: Final = 1.0
"""The GIL counts as blocked after this long without a beat from zrun's thread in the rank, which runs every 50 ms."""


def build_row(
    worker: WorkerRecord,
    heartbeat: HeartbeatState,
    sample: ProcessSample,
    now: float,
    *,
    flags: RowFlag,
    wait_share: float | None,
) -> RankRow:
    """Return the row of a rank. `wait_share` is the fraction of its time that it waits in collectives."""
    stopped = sample.state in ("T", "t")  # by a signal, or by a debugger
    collective_moved_at = heartbeat.coll_entered_at if heartbeat.in_collective else heartbeat.coll_left_at
    # A GPU runs behind its host, and may still be reaching collectives while the host stands still.
    collective_moved_at = max(collective_moved_at, heartbeat.device_status.moved_at if heartbeat.device_status else 0.0)

    return RankRow(
        rank=worker.rank,
        pid=worker.pid or heartbeat.pid,
        step=heartbeat.step,
        phase=heartbeat.phase,
        batch=heartbeat.batch,
        progress_age_s=_age(heartbeat.progress_at, now),
        phase_age_s=_age(heartbeat.phase_at, now),
        step_s=heartbeat.step_s,
        collectives_entered=heartbeat.collectives_entered,
        coll_age_s=_age(collective_moved_at, now),
        coll_op=heartbeat.coll_op,
        cpu_cores_used=sample.cpu,
        state="T" if stopped else sample.state,
        flags=flags,
        stopped_s=sample.stopped_s,
        is_in_meeting=Flag.MEETING in heartbeat.flags,
        wait_share=wait_share,
    )


def row_without_heartbeat(worker: WorkerRecord, sample: ProcessSample) -> RankRow:
    """Return the row of a rank that is only just starting."""
    return RankRow(
        rank=worker.rank,
        pid=worker.pid,
        step=0,
        phase=Phase.BOOT,
        batch=None,
        progress_age_s=0.0,
        phase_age_s=0.0,
        step_s=0.0,
        collectives_entered=0,
        coll_age_s=0.0,
        coll_op="none",
        cpu_cores_used=0.0,
        state=sample.state,
        flags=RowFlag.ALIVE if worker.alive and worker.pid else RowFlag(0),
    )


def row_flags(
    worker: WorkerRecord,
    heartbeat: HeartbeatState,
    sample: ProcessSample,
    now: float,
    *,
    busy_io: bool,
    others_run: bool,
) -> RowFlag:
    """Return the flags for a rank's row. `others_run` says that another local rank is alive and not stopped."""
    stopped = sample.state in ("T", "t")
    flags = _basic_flags(worker, heartbeat, busy_io=busy_io)
    # An UNSEEN rank has called exec, and so has lost zrun's thread.
    is_observable = not stopped and RowFlag.ALIVE in flags and RowFlag.UNSEEN not in flags
    if is_observable and heartbeat.watcher_ran_at and now - heartbeat.watcher_ran_at >= BLOCKED_S:
        flags |= RowFlag.GIL_HELD
    # This tells a single stopped rank apart from a job that was suspended as a whole.
    if stopped and sample.stopped_s >= STOPPED_S and others_run:
        flags |= RowFlag.NODE_OTHERS_RUN
    return flags


def _basic_flags(worker: WorkerRecord, heartbeat: HeartbeatState, *, busy_io: bool) -> RowFlag:
    conditions = {
        RowFlag.ALIVE: worker.alive and bool(worker.pid),
        RowFlag.IN_COLLECTIVE: heartbeat.in_collective,
        RowFlag.DEVICE_STALLED: heartbeat.device_stalled,
        RowFlag.STOPS_AT_STEP: Flag.STOPS_AT_STEP in heartbeat.flags,
        RowFlag.RECORDER: Flag.RECORDER in heartbeat.flags,
        RowFlag.FINISHED: worker.finished,
        RowFlag.FAILED: not worker.alive and not worker.finished,
        RowFlag.IO_MOVING: busy_io,
        RowFlag.ERROR_REPORT: worker.error_report is not None,
        RowFlag.IN_LOADER: Flag.IN_LOADER in heartbeat.flags,
        RowFlag.STEPPING: heartbeat.completed_step > 0,
        RowFlag.UNSEEN: Flag.REPLACED in heartbeat.flags,
    }
    return RowFlag(sum(flag.value for flag, applies in conditions.items() if applies))


def _age(at: float, now: float) -> float:
    return max(0.0, now - at) if at else 0.0
