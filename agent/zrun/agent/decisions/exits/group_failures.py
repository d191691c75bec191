"""Decides whether the attempt fails because of ranks that the script has started itself, as with mp.spawn.

Such ranks form a SpawnedGroup (spawned.py). Its *casualties* are the ranks that have raised or were killed.
"""

from zrun.agent.decisions.attempt.rank_failure import failure_of
from zrun.agent.decisions.spawned import SpawnedGroup
from zrun.agent.decisions.state import ACTIVE_STATES, NodeState
from zrun.core.diagnosis.failure import FailureKind
from zrun.decisions.root_cause.classify import Weight, weigh
from zrun.wire.report import Doing


def drive_groups(state: NodeState) -> None:
    """Mark the groups that have failed, and forget those that are over."""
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
    if first is None or (group.signals.ending and weigh(first) is Weight.ECHO):
        return
    outcome = f"raised {first.exception} at {first.where}" if first.exception else f"died of {first.signal}"
    state.record.warn(f"rank {first.rank} {outcome}, and the script that had started it went on")
