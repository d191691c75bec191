"""Compares a stopping job's measured times with its deadline, and journals that its save would come too late.

An ordinary stop lets the ranks reach a common step and save there. If a scheduler would kill them first, it is better
to write out the snapshot that is already in memory. The watchdog calls `check_deadline`, and the job's machine acts on
the resulting `save_too_slow`.

Without a known deadline, killing the ranks could waste a save that had time. `check_unknown_deadline` then journals
`save_far_off`, and the snapshot is written while they go on.
"""

from collections.abc import Collection, Sequence
from typing import Final

from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.jobs.record import JobRecord
from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RankRow
from zrun.decisions.events import Command
from zrun.decisions.final_save import SaveTimes
from zrun.decisions.job.membership.nodes import members
from zrun.decisions.job.state import AttemptRecord, Job
from zrun.decisions.transitions import Stage
from zrun.wire.order import End
from zrun.wire.report import JobReport

_DEADLINE_ARRIVES_S: Final = 2.0
"""The command sends its request at once, and the deadline only after Slurm has answered."""


def find_new_deadline(job: JobRecord) -> float | None:
    """Return the time by which a stopping job must have saved, unless that has been judged already."""
    state = job.state
    is_to_save = state.stage is Stage.STOPPING and state.pending_stop is not None and state.pending_stop.how is End.SAVE
    if not is_to_save or state.latest_attempt is None:
        return None
    if job.spec.observe:  # zrun saves nothing for a job that it only observes
        return None
    # The earlier of two times, where known: the end of a preemption's grace period, and the scheduler's kill.
    deadline = min(filter(None, (state.gone_by, state.latest_attempt.killed_at)), default=None)
    return None if deadline == job.watchdog_state.judged_deadline else deadline


def check_deadline(cluster: Cluster, job: JobRecord, rows: Collection[RankRow], reports: Sequence[JobReport]) -> None:
    """Journal `save_too_slow` if the snapshot has a better chance than the final save. `rows` are the heartbeats.

    For example, with steps of 20 s and saves of 30 s, the current step, the next one and the save take up to 70 s. That
    does not fit if 60 s are left.

    Each deadline is judged once. A scheduler that warns before it terminates a job may set a second, earlier one.
    """
    state = job.state
    watch = job.watchdog_state
    deadline = find_new_deadline(job)
    if deadline is None or state.latest_attempt is None or not rows:
        return

    step = max(row.step for row in rows)
    # The save is expected one step after the one in which the stop was first seen. Later calls keep that estimate.
    stop_step = watch.stop_steps.setdefault(state.attempt, step + 1)

    # Put the judgement off to a later call if a save may be under way already, or if no snapshot could replace it.
    if _may_be_saving(rows) or not _has_unsaved_snapshot(state, reports):
        return
    watch.judged_deadline = deadline

    now = cluster.clock.now()
    times = _measure(state, rows, max(0, stop_step - step), now)
    left_s = max(0.0, deadline - now)
    if times.calls_for_snapshot(left_s):
        why = f"a save would take up to {times.longest_s:.0f} s, with {left_s:.0f} s left"
        cluster.emit(job.id, Command("save_too_slow", options={"why": why}))


def has_unknown_deadline(job: JobRecord) -> bool:
    """Whether a scheduler may kill the job at any moment, while nothing but the ranks' save is under way."""
    state = job.state
    request = state.pending_stop
    attempt = state.latest_attempt
    if request is None or request.how is not End.SAVE or attempt is None or job.spec.observe:
        return False
    if attempt.is_save_far_off or attempt.killed_at is not None:
        return False
    return state.gone_by is not None or any(node.leaving_in_s is not None for node in members(state))


def check_unknown_deadline(
    cluster: Cluster, job: JobRecord, rows: Collection[RankRow], reports: Sequence[JobReport]
) -> None:
    """Journal `save_far_off`, unless the ranks' save will be on disk about as soon as the snapshot."""
    if not rows or not has_unknown_deadline(job):
        return
    state = job.state
    watch = job.watchdog_state
    now = cluster.clock.now()
    step = max(row.step for row in rows)
    stop_step = watch.stop_steps.setdefault(state.attempt, step + 1)
    waited_s = now - watch.stops_seen_at.setdefault(state.attempt, now)
    if waited_s < _DEADLINE_ARRIVES_S or _may_be_saving(rows) or not _has_unsaved_snapshot(state, reports):
        return
    if any(node.stopped_at is not None for node in members(state)):
        return  # the ranks have saved, and run the script's own handler
    if _measure(state, rows, max(0, stop_step - step), now).is_far_off(waited_s):
        cluster.emit(job.id, Command("save_far_off"))


def _may_be_saving(rows: Collection[RankRow]) -> bool:
    return any(row.phase not in {Phase.STEP, Phase.EVAL} for row in rows)


def _measure(state: Job, rows: Collection[RankRow], further_steps: int, now: float) -> SaveTimes:
    assert state.latest_attempt is not None
    # The newest checkpoint tells how long a save takes. Of that, `blocked_s` went into the copy to host memory. A
    # snapshot is there already, so writing it takes only the rest.
    checkpoint = state.newest_checkpoint
    return SaveTimes(
        step_s=_step_s(state.latest_attempt, rows, now),
        save_s=checkpoint.seconds if checkpoint else 0.0,
        write_s=checkpoint.seconds - checkpoint.blocked_s if checkpoint else 0.0,
        further_steps=further_steps,
    )


def _has_unsaved_snapshot(state: Job, reports: Sequence[JobReport]) -> bool:
    """Whether every node has a snapshot that is newer than the newest checkpoint."""
    snapshot_step = min((report.memory.step if report.memory else 0 for report in reports), default=0)
    checkpoint = state.newest_checkpoint
    return snapshot_step > (checkpoint.step if checkpoint else 0)


def _step_s(attempt: AttemptRecord, rows: Collection[RankRow], now: float) -> float:
    """Return the last step's time or the average, whichever is less, so that one slow step costs no save."""
    last_s = max(row.step_s for row in rows)
    # `started_at` is about the end of the first step, and the current step is unfinished, so neither counts.
    steps = max(row.step for row in rows) - (attempt.first_step or 0) - 1
    if attempt.started_at is None or steps < 1:
        return last_s
    return min(last_s, (now - attempt.started_at) / steps)
