"""Decides whether a rank that has exited with code 0 was still needed by the others, which makes its exit a failure.

Avoiding false alarms matters more than speed, because many scripts let rank 0 write files long after the others have
exited. So an exit is *premature* only once a deadline has passed, or once another rank has failed.

A *worker* is the agent's record of one rank. Its times that end in `_at` are monotonic, and those in `_unix` come from
the wall clock. `exit_s` is the job's `watchdog.exit`: how long an idle process may outlive its script.
"""

import math
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import ACTIVE_STATES, NodeState
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.decisions.root_cause.classify import Weight, root_cause_weight

WINDOW_S: Final = 5.0
"""How long the other ranks get to end too, after one has exited with code 0."""
SLACK_S: Final = 0.25
"""Peers notice an unannounced exit up to this long before the agent does."""


def early_exit_deadlines(state: NodeState) -> list[tuple[WorkerRecord, float]]:
    """List ranks that exited with code 0 before the others, with the time at which that becomes a failure."""
    record = state.record
    if state.doing not in ACTIVE_STATES or not record.living_workers:
        return []  # nobody is left who could need an exited rank
    if not record.all_seen:
        return []  # some ranks have yet to start
    if state.is_observe_only:  # as under torchrun, an exit with code 0 is no failure by itself
        return []
    if all(worker.finished_at is not None for worker in record.living_workers):
        return []  # the others have finished too and are only slow to exit

    times = [
        (worker, premature_at(worker, record.living_workers, state.exit_s))
        for worker in record.workers.values()
        if worker.ended_at is not None and worker.exit_code == 0 and not worker.exited_early
    ]
    return [(worker, at) for worker, at in times if at < math.inf]


def premature_at(ended: WorkerRecord, alive: list[WorkerRecord], exit_s: float) -> float:
    """Return when the exit of `ended` counts as premature, or infinity if no other rank needs it.

    The wait is only WINDOW_S if another rank evidently needs this one. In doubt, the ranks that are still `alive` get
    `exit_s` to end too.
    """
    assert ended.ended_at is not None
    # The rank has called exec, so its heartbeat no longer tells how far it has come.
    if Flag.REPLACED in ended.flags:
        return math.inf

    heartbeats = [worker.heartbeat for worker in alive if worker.heartbeat is not None]
    waiting_since = [heartbeat.coll_entered_at for heartbeat in heartbeats if heartbeat.in_collective]
    others_are_exiting = all(worker.phase in {Phase.EXIT, Phase.DONE} for worker in alive)
    # Ranks with STOPS_AT_STEP save together, so they need each other even outside the script's collectives.
    may_end_alone = Flag.STOPS_AT_STEP not in ended.flags or others_are_exiting or _all_steps_done([ended, *alive])
    # Only a rank that records its collectives shows in its heartbeat that it waits in one.
    waits_are_visible = all(Flag.RECORDER in worker.flags for worker in alive)
    if not waiting_since and may_end_alone and waits_are_visible:
        return math.inf  # independent ranks may exit at any time, and one may write files for hours
    if others_are_exiting:
        return ended.ended_at + exit_s
    if waiting_since:  # a rank waits in a collective, which `ended` will never join
        return max(ended.ended_at, min(waiting_since)) + WINDOW_S
    if Flag.FINISHED not in ended.flags:
        return ended.ended_at + WINDOW_S  # os._exit(0), or a signal handler that exits 0: the script did not finish

    # The script has finished, and no wait is seen. The others get the long time unless they have begun further steps.
    return ended.ended_at + (WINDOW_S if _others_train_on(ended, alive) else exit_s)


def _others_train_on(ended: WorkerRecord, alive: list[WorkerRecord]) -> bool:
    """Whether another rank has gone on to a later step than the one at which the script of `ended` finished."""
    last_step = 0
    if ended.heartbeat is not None:
        # A rank without STOPS_AT_STEP shows step 101 as soon as it completes step 100, even if that is its last. So
        # only step 102 proves that it trains on.
        lead = 0 if Flag.STOPS_AT_STEP in ended.flags else 1
        last_step = max(ended.heartbeat.completed_step + lead, ended.heartbeat.step)
    return any(worker.heartbeat.step > last_step for worker in alive if worker.heartbeat is not None)


def mark_premature_exits(state: NodeState) -> None:
    """After a failure, mark the ranks whose earlier exit with code 0 may have caused it."""
    workers = list(state.record.accountable_workers.values())
    failures = state.failures(failing=False)
    if not failures:
        return
    for worker in workers:
        worker.exited_early = worker.exited_early or was_needed(worker, workers, failures)


def was_needed(ended: WorkerRecord, workers: list[WorkerRecord], failures: list[Failure]) -> bool:
    """Whether `ended` exited with code 0 and another rank failed soon afterwards, or later from losing a peer.

    For a prompt failure, root cause analysis decides later whether it was secondary.
    """
    exited_unix = ended.left_unix
    if exited_unix is None:  # it is still running, or has failed
        return False
    was_told_to_end = ended.signalled_unix is not None or Flag.STOPPED_SAFE in ended.flags
    if was_told_to_end or _all_steps_done(workers):
        return False

    has_announced_exit = ended.script_finished_unix is not None
    earliest_unix = exited_unix if has_announced_exit else exited_unix - SLACK_S
    # Look for a failure of another rank (-1 is the node itself), other than zrun's kill, another early exit or a hang.
    # It must follow the exit, either promptly or as an ECHO, an error that only reports a lost peer.
    return any(
        failure.rank not in (-1, ended.rank)
        and failure.kind not in {FailureKind.ENDED_BY_US, FailureKind.EARLY, FailureKind.HUNG}
        and earliest_unix <= failure.at
        and (failure.at <= exited_unix + WINDOW_S or root_cause_weight(failure) is Weight.ECHO)
        for failure in failures
    )


def _all_steps_done(workers: list[WorkerRecord]) -> bool:
    return all(
        worker.heartbeat is not None and worker.heartbeat.completed_step == worker.heartbeat.total_steps > 0
        for worker in workers
    )
