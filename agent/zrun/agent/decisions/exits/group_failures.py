"""Decides whether the attempt fails because of ranks that the script has started itself, as with mp.spawn.

Such ranks form a SpawnedGroup (spawned.py). They are the script's `children`, and the script may be a rank too.
"""

from zrun.agent.decisions.attempt.rank_failure import failure_of
from zrun.agent.decisions.spawned import SpawnedGroup
from zrun.agent.decisions.state import ACTIVE_STATES, NodeState
from zrun.core.diagnosis.failure import FailureKind
from zrun.decisions.root_cause.classify import Weight, root_cause_weight
from zrun.wire.report import Doing


def drive_groups(state: NodeState) -> None:
    """Mark the groups that have failed, and forget those that are over."""
    record = state.record
    for group in list(record.groups):
        # While a later group runs, such as an evaluation's, this one may stand still without hanging.
        group.has_successor = any(other.number > group.number and other.ended_at is None for other in record.groups)
        if group.is_complete and not group.has_failed:  # complete: all its ranks have joined
            group.has_failed = _has_failed(state, group)

        # A group expires when the script has gone on to other work.
        has_expired = state.doing in ACTIVE_STATES and group.has_expired(state.now)
        if has_expired:
            record.groups.remove(group)
        # The group is over without having failed the attempt, so a rank's failure would otherwise go unmentioned.
        if (has_expired or group.script.finished) and not group.has_failed:
            _warn_of_failed_rank(state, group)


def _has_failed(state: NodeState, group: SpawnedGroup) -> bool:
    """Whether the attempt fails because of the group's ranks, so that their failures replace the script's."""
    if state.doing in (Doing.IDLE, Doing.FINISHED):
        return False  # no attempt is running that could fail
    return _fails_by_itself(state, group) or _explains_script_failure(state, group)


def _fails_by_itself(state: NodeState, group: SpawnedGroup) -> bool:
    """Whether a rank was killed during training, or the others are stuck waiting for a failed one.

    Any other problem is left to the script, which may expect and handle it. Under `--observe`, these two are as well.
    """
    if state.is_observe_only:
        return False
    return any(map(group.was_killed_in_training, group.children)) or group.is_stranded(state.now)


def _explains_script_failure(state: NodeState, group: SpawnedGroup) -> bool:
    """Whether the script has failed, and the cause is to be sought among the group's ranks."""
    script_failure = failure_of(group.script, state.node, job_failing=False, why="")
    if script_failure is None:
        return False
    if group is not state.record.reported_group:
        return False  # a node reports the ranks of only one group, so no other group can take the blame

    # The script is the group's rank 0, and has failed after another rank, or while the group was still running.
    if group.includes_script and (group.failed_children or group.active_members):
        return True
    # zrun has ended the script, as after a hang. The group is involved if zrun has signalled one of its ranks too.
    if script_failure.kind is FailureKind.ENDED_BY_US:
        return any(child.signalled_unix is not None for child in group.children)
    # A signal has killed the script, which no error of a rank explains.
    if script_failure.signal is not None:
        return False
    # An error with a code is zrun's own conclusion from the ranks' errors, such as a refused resume, and so it stands.
    if (group.script.error_report or {}).get("code"):
        return False
    # The script has raised or exited, as when mp.spawn passes a child's error on.
    return bool(group.failed_children)


def _warn_of_failed_rank(state: NodeState, group: SpawnedGroup) -> None:
    """Warn of the first rank that failed in a group whose script has carried on regardless."""
    failures = [failure_of(child, state.node, job_failing=False, why="") for child in group.failed_children]
    # A death by signal sorts before any exception, because the peers' exceptions usually follow from it.
    first = min(filter(None, failures), key=lambda failure: (failure.signal is None, failure.at), default=None)
    # If the script has ended some ranks itself, the others' errors about a lost peer (ECHO) are to be expected.
    if first is None or (group.signals.ending_signals and root_cause_weight(first) is Weight.ECHO):
        return
    outcome = f"raised {first.exception} at {first.where}" if first.exception else f"died of {first.signal}"
    state.record.warn(f"rank {first.rank} {outcome}, and the script that had started it went on")
