"""Decides when ranks abort their device communicators, such as NCCL's.

Killing a rank in the middle of a transfer is reported to fault NVLink. So the kill after a fault waits up to ABORT_S
for the ranks to abort their communicators. The ranks' side is in watch/device/abort.py.
"""

from typing import Final

from zrun.agent.decisions.actions import AbortCommunicators
from zrun.agent.decisions.state import NodeState
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.order import End, Ending

ABORT_S: Final = 1.5


def drive_abort(state: NodeState, ending: Ending | None) -> None:
    """Ask for the abort as soon as the order arrives, so that all nodes pause their scripts before any rank aborts."""
    record = state.record
    # `keep` marks a kill after a fault, which another attempt may follow.
    after_fault = ending is not None and ending.how == End.KILL and ending.keep
    if not after_fault or record.block_watch.holds_kill:  # the abort would park a script in the middle of its cleanup
        return
    if record.abort_until is None and not record.is_kill_pending and _has_communicators(state):
        record.abort_until = state.now + ABORT_S
        state.pending_actions.append(
            AbortCommunicators([worker.rank for worker in record.living_workers], "the attempt has failed")
        )


def abort_deadline(state: NodeState) -> float | None:
    """When the ranks are killed regardless; None if no abort is awaited."""
    until = state.record.abort_until
    awaited = until is not None and state.now < until and not state.record.is_kill_pending and _has_communicators(state)
    return until if awaited else None


def _has_communicators(state: NodeState) -> bool:
    return any(
        Flag.DEVICE_COLLECTIVES in worker.flags and worker.is_responsive(state.now)
        for worker in state.record.living_ranks
    )
