"""Decides what the end of a rank means for its attempt, and how long to wait for a rank that is about to end.

    what a rank does                          what follows                              timed by
    exits with 0, like all the others         cleanup, and the state FINISHED
    exits with 0 while others need it         a failure: the exit is *premature*        early_exit_deadlines
    raises, and is slow to unwind its stack   a failure, although it is still alive     unwind_deadlines
    ends its script, but *lingers* idle       a dump of its stacks, and then a kill     linger_at
    still writes files after a fault          the kill waits for it                     cleanup_deadline

The first half of this file computes these times. The second half has the `drive_*` functions, which the node's state
machine calls after every event. Avoiding false alarms matters more than speed here, because many scripts let rank 0
write files long after the others have exited.

A *worker* is the agent's record of one rank. Its times that end in `_at` are monotonic, and those in `_unix` come from
the wall clock. `exit_s` is the job's `watchdog.exit`: how long an idle process may outlive its script.
"""

import math
from typing import Final

from zrun.agent.decisions.actions import Collect
from zrun.agent.decisions.attempt.rank_failure import failure_of
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.spawned import SpawnedGroup
from zrun.agent.decisions.state import NodeState
from zrun.core.diagnosis.error_codes import LINGERING_MARKER
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.timeouts import EXIT_S
from zrun.decisions.root_cause.classify import Weight, weigh
from zrun.wire.order import End, Ending
from zrun.wire.report import Doing

WINDOW_S: Final = 5.0
"""How long the other ranks get to end too, after one has exited with code 0."""
SLACK_S: Final = 0.25
"""Peers notice an unannounced exit up to this long before the agent does."""
EVIDENCE_S: Final = 4.0
"""How long the kill of a lingering process waits for its stacks."""
LEAVING_S: Final = 0.3
"""Time for a rank to exit with a final error report, once its exception is certain to be uncaught."""
IDLE_CLEANUP_S: Final = 1.5
"""How long a rank that has raised may be idle before its kill. The agent needs less than this to see work."""
LONGEST_CLEANUP_S: Final = 10.0
LONGEST_SAVE_S: Final = 300.0
"""How long the kill after a fault waits for a healthy rank to finish the script's own save."""
_SILENT_SAVE_S: Final = 10.0
"""A saving rank may hold the GIL, and so miss heartbeats, for this long."""
ACTIVE_STATES: Final = frozenset({Doing.STARTING, Doing.RUNNING})


# --- when each case is due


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

    has_announced_exit = ended.over_unix is not None
    earliest_unix = exited_unix if has_announced_exit else exited_unix - SLACK_S
    # Rank -1 stands for the node itself. An ECHO is an error that only reports a lost peer.
    return any(
        failure.rank not in (-1, ended.rank)
        and failure.kind not in {FailureKind.ENDED_BY_US, FailureKind.EARLY, FailureKind.HUNG}
        and earliest_unix <= failure.at
        and (failure.at <= exited_unix + WINDOW_S or weigh(failure) is Weight.ECHO)
        for failure in failures
    )


def _all_steps_done(workers: list[WorkerRecord]) -> bool:
    return all(
        worker.heartbeat is not None and worker.heartbeat.completed == worker.heartbeat.total_steps > 0
        for worker in workers
    )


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

    # The script of `ended` has finished. It was needed if another rank has gone on to a later step.
    last_step = 0
    if ended.heartbeat is not None:
        # A rank without STOPS_AT_STEP shows step 101 as soon as it completes step 100, even if that is its last. So
        # only step 102 proves that it trains on.
        lead = 0 if Flag.STOPS_AT_STEP in ended.flags else 1
        last_step = max(ended.heartbeat.completed + lead, ended.heartbeat.step)
    others_went_on = any(heartbeat.step > last_step for heartbeat in heartbeats)
    return ended.ended_at + (WINDOW_S if others_went_on else exit_s)


def early_exit_deadlines(state: NodeState) -> list[tuple[WorkerRecord, float]]:
    """List ranks that exited with code 0 before the others, with the time at which that becomes a failure."""
    record = state.record
    # `observing` means that the job runs under `--observe`, where an early exit is no failure by itself.
    if state.doing not in ACTIVE_STATES or not record.living or not record.all_seen or state.observing:
        return []
    if all(worker.finished_at is not None for worker in record.living):
        return []  # the others have finished too and are only slow to exit

    times = [
        (worker, premature_at(worker, record.living, state.exit_s))
        for worker in record.workers.values()
        if worker.ended_at is not None and worker.exit_code == 0 and not worker.early
    ]
    return [(worker, at) for worker, at in times if at < math.inf]


def unwind_deadlines(state: NodeState) -> list[tuple[WorkerRecord, float]]:
    """List ranks that are still unwinding an uncaught exception, with the time at which they count as failed."""
    if state.doing not in (*ACTIVE_STATES, Doing.FAILED, Doing.STOPPING) or state.record.killing:
        return []
    # `leaving_at` is when the exception in flight, the *candidate*, became certain to be uncaught.
    return [
        (worker, worker.leaving_at + LEAVING_S)
        for worker in state.record.living
        if worker.error_report is None and worker.leaving_at is not None and worker.fresh_candidate() is not None
    ]


def linger_at(state: NodeState) -> float | None:
    """Return when to kill processes that outlive their scripts: once none has shown work for the exit timeout."""
    record = state.record
    if state.doing not in ACTIVE_STATES or record.killing or not record.living or not record.all_seen:
        return None
    # Every script must have succeeded, whether its process is gone (`finished`) or not yet (only `finished_at`).
    if not all(worker.finished or worker.finished_at is not None for worker in record.workers.values()):
        return None

    idle_since = max(worker.finished_at or worker.ended_at or 0.0 for worker in record.workers.values())
    idle_since = max(idle_since, *(worker.worked_at for worker in record.living))
    deadline = idle_since + state.exit_s
    awaits_stacks = record.linger_dump_requested and not record.linger_dump_done
    return deadline + EVIDENCE_S if awaits_stacks else deadline


def cleanup_deadline(state: NodeState, ending: Ending | None) -> float | None:
    """Return until when a kill after a fault waits for ranks that complete their files, or None if it does not.

    A rank that raised still has to run its exit handlers and finalizers. It may also be stuck there. A healthy rank may
    be in the middle of the script's own save, which it cannot finish once it waits for the other ranks.
    """
    # `keep` marks a kill after a fault, which another attempt may follow.
    is_after_fault = ending is not None and ending.how == End.KILL and ending.keep
    if not is_after_fault or state.record.killing:
        return None

    record = state.record
    # A rank that has raised gets more time for as long as it shows work, up to a limit.
    times = [
        min(max(worker.raised_at, worker.worked_at) + IDLE_CLEANUP_S, worker.raised_at + LONGEST_CLEANUP_S)
        for worker in record.living
        if worker.raised_at is not None
    ]

    # The time for a save counts from the deadline for the ranks' snapshots after the fault.
    save_deadline = (record.snapshot_until or state.now) + LONGEST_SAVE_S
    for worker in (*record.living, *record.living_children):
        heartbeat = worker.heartbeat
        if heartbeat and Flag.SAVING in heartbeat.flags and not heartbeat.in_collective and not worker.raised_at:
            times.append(min(heartbeat.beat_at + _SILENT_SAVE_S, save_deadline))
    return max((at for at in times if state.now < at), default=None)


def all_succeeded(state: NodeState) -> bool:
    """Whether every local rank has succeeded, so that losing the shim no longer matters."""
    if state.doing == Doing.FINISHED:
        return True
    # `failing=False` asks for definite failures only, without the exceptions that a script may still catch.
    return state.doing in ACTIVE_STATES and state.record.all_ended and not state.failures(failing=False)


# --- what the state machine does about it


def drive_groups(state: NodeState) -> None:
    """Judge the process groups that the script has started itself, as with mp.spawn, and forget those that are over.

    A group's *casualties* are its ranks that have raised or were killed. spawned.py says when they make it fail.
    """
    record = state.record
    for group in list(record.groups):
        group.has_successor = any(other.number > group.number and other.ended_at is None for other in record.groups)
        if group.is_complete and not group.has_failed:
            group.has_failed = _has_failed(state, group)
        has_expired = state.doing in ACTIVE_STATES and group.has_expired(state.now)
        if has_expired:
            record.groups.remove(group)
        if (has_expired or group.script.finished) and not group.has_failed:
            _warn_of_casualty(state, group)


def _has_failed(state: NodeState, group: SpawnedGroup) -> bool:
    """Whether the attempt fails because of the group's ranks, so that their failures replace the script's.

    The group fails by itself if a rank was killed during training, or if the others are stuck waiting for a failed one.
    Otherwise the script may still handle the problem, so the group fails only once the script has, and:

    - the script is itself a member, and the group has casualties or is still running; or
    - zrun has ended the script, and the group's ranks with it; or
    - the script has raised or exited after a casualty, as when mp.spawn passes a child's error on.
    """
    if state.doing in (Doing.IDLE, Doing.FINISHED):
        return False
    if not state.observing and (any(map(group.was_killed_in_training, group.children)) or group.is_stranded(state.now)):
        return True

    # The node reports the ranks of only one group, `record.spawned`. No other can take the blame for the script.
    script_failure = failure_of(group.script, state.node, job_failing=False, why="")
    if script_failure is None or group is not state.record.spawned:
        return False
    if group.includes_script and (group.casualties or group.active):
        return True
    if script_failure.kind is FailureKind.ENDED_BY_US:
        return any(child.signalled_unix is not None for child in group.children)
    # An error with a code is zrun's own conclusion from the workers' errors, such as a refused resume.
    is_consequence = script_failure.signal is None and not (group.script.error_report or {}).get("code")
    return is_consequence and bool(group.casualties)


def _warn_of_casualty(state: NodeState, group: SpawnedGroup) -> None:
    """Warn of the first rank that failed in a group whose script has carried on regardless."""
    failures = [failure_of(child, state.node, job_failing=False, why="") for child in group.casualties]
    # A death by signal sorts before any exception, because the peers' exceptions usually follow from it.
    first = min(filter(None, failures), key=lambda failure: (failure.signal is None, failure.at), default=None)
    # If the script has ended some ranks itself, the others' errors about a lost peer are to be expected.
    if first is None or (group.sent_signals and weigh(first) is Weight.ECHO):
        return
    outcome = f"raised {first.exception} at {first.where}" if first.exception else f"died of {first.signal}"
    state.record.warn(f"rank {first.rank} {outcome}, and the script that had started it went on")


def drive_phase(state: NodeState) -> None:
    """Move to FAILED if a rank has failed, or to RUNNING once all have started."""
    for worker, at in unwind_deadlines(state):
        if state.now >= at:  # do not wait for cleanup code, which may be blocked
            # The candidate is the exception in flight. As the error report, it makes the rank count as failed.
            worker.error_report = worker.candidate

    if state.doing in (*ACTIVE_STATES, Doing.FAILED):
        _mark_premature_exits(state)
    if state.doing not in (Doing.SETUP, *ACTIVE_STATES):
        return
    if state.observing:
        _warn_of_exceptions(state)

    for worker, at in early_exit_deadlines(state):
        worker.early = state.now >= at  # this makes the exit count among the failures below
    if state.failures(failing=False):
        state.record.failed_at = state.now
        state.transition(Doing.FAILED)
    elif state.doing == Doing.STARTING and state.record.all_booted:
        state.transition(Doing.RUNNING)


def _warn_of_exceptions(state: NodeState) -> None:
    """Name the ranks that have raised but are still alive. An observed job fails only once they exit."""
    for worker in state.record.living:
        report = worker.error_report
        if report and report.get("exception"):
            error = f"rank {worker.rank} raised {report['exception']} at {report.get('where') or 'an unknown line'}"
            state.record.warn(f"{error}; the job ends once its process has exited")


def _mark_premature_exits(state: NodeState) -> None:
    """After a failure, mark the ranks whose earlier exit with code 0 may have caused it."""
    workers = list(state.record.accountable.values())
    failures = state.failures(failing=False)
    if not failures:
        return
    for worker in workers:
        worker.early = worker.early or was_needed(worker, workers, failures)


def drive_end_of_ranks(state: NodeState) -> None:
    """After all ranks have exited, kill torchrun and any leftovers, and only then report FINISHED."""
    record = state.record
    kill_at = linger_at(state)
    if kill_at is not None and state.now >= kill_at:
        _end_lingering(state)
    elif kill_at is not None and not record.linger_dump_requested:
        _warn_of_lingering(state, idle_since=kill_at - state.exit_s)

    # `swept` is set once the kill and the cleanup have finished.
    if state.doing in (*ACTIVE_STATES, Doing.FAILED) and record.all_ended and not record.swept:
        state.kill("all ranks have ended")
    if state.doing in ACTIVE_STATES and record.all_ended and record.swept:
        state.transition(Doing.FINISHED)


def _warn_of_lingering(state: NodeState, idle_since: float) -> None:
    """If the job waits longer for idle ranks than the default, EXIT_S, explain the wait once that time has passed."""
    record = state.record
    if state.now >= idle_since + EXIT_S:
        record.warn(
            f"the script has finished, but the process of {format_ranks(worker.rank for worker in record.living)} is "
            f"idle and has not exited; zrun ends it after {state.exit_s:g} s without work (watchdog.exit sets the wait)"
        )


def _end_lingering(state: NodeState) -> None:
    """Ask for the lingering processes' stacks on the first call, and kill them on the next."""
    record = state.record
    if not record.linger_dump_requested:
        record.linger_dump_requested = True
        # 0 means that these stacks belong to no incident.
        state.out.append(Collect(0, "the script finished but the process did not exit"))
        return

    for worker in record.living:
        worker.lingered = True
        record.warn(
            f"rank {worker.rank} {LINGERING_MARKER} {state.exit_s:g} s after its script finished, and showed no work; "
            "killed"
        )
    state.kill("the script finished but its processes did not exit")
