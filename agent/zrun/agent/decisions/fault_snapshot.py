"""Decides how long the kill after a fault waits for snapshots that are under way.

A snapshot is usable only if every rank has completed its part, so a kill in the middle would waste it. The agent
therefore sends the ranks the request HOLD, which each answers as soon as it is not copying. The kill waits for the
answers of all responsive ranks, for at most TIMEOUT_S.
"""

from typing import Final

from zrun.agent.decisions.actions import WriteControlBlocks
from zrun.agent.decisions.state import NodeState
from zrun.core.ipc.heartbeat import StopKind
from zrun.decisions.stop_step import StopProposal
from zrun.wire.order import Ending
from zrun.wire.report import Doing

TIMEOUT_S: Final = 0.8


def drive_snapshot(state: NodeState, ending: Ending | None) -> None:
    """Ask the ranks once per attempt, when it fails here or is stopped for a fault on another node."""
    record = state.record
    # `keep` marks an ending after a fault, which another attempt may follow.
    failed = state.doing == Doing.FAILED or (ending is not None and ending.keep and state.doing == Doing.RUNNING)
    if not failed:
        return
    if record.snapshot_until is not None:  # the wait has begun already
        return
    if record.is_kill_pending:  # it is too late to ask
        return

    snapshot_workers = [worker for worker in record.living_workers if worker.can_snapshot]
    record.snapshot_until = state.now + TIMEOUT_S if snapshot_workers else state.now
    if snapshot_workers:
        # HOLD reaches the ranks in the same way as a request to stop. It names no step, hence the 0.
        record.stop_proposal = StopProposal(StopKind.HOLD, record.next_sequence(), 0)
        state.pending_actions.append(
            WriteControlBlocks(record.stop_proposal, TIMEOUT_S, "the attempt failed; finish a snapshot in progress")
        )


def is_pending(state: NodeState) -> bool:
    """Whether a snapshot is still being waited for."""
    until = snapshot_deadline(state)
    return until is not None and state.now < until


def snapshot_deadline(state: NodeState) -> float | None:
    """Return the deadline for pending snapshots, or None if none is pending."""
    record = state.record
    # There is no wait before the request or after the kill. Nor does an agent wait that must exit or is partitioned.
    if record.snapshot_until is None or record.is_kill_pending or state.exit_reason or record.partition_reason:
        return None
    if any(worker.may_be_copying and worker.is_responsive(state.now) for worker in record.living_workers):
        return record.snapshot_until
    return None
