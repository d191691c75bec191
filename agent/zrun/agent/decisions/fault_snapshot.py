"""Asks ranks for a snapshot after a fault, and decides how long to wait for it before killing them.

Each rank that can copies the state of its last completed step into memory: the failing rank as it unwinds, the others
on request. Unresponsive ranks are not waited for.
"""

from typing import Final

from zrun.agent.decisions.actions import WriteControlBlocks
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import NodeState
from zrun.core.ipc.heartbeat import StopKind
from zrun.decisions.stop_step import StopProposal
from zrun.wire.order import Ending
from zrun.wire.report import Doing

START_TIMEOUT_S: Final = 0.8
"""Time allowed to start the copy, which lets a rank finish its optimizer step."""
BYTES_PER_S: Final = 250e6
"""A pessimistic rate for copying and checksumming, for many ranks on few cores."""
LONGEST_S: Final = 60.0


def drive_snapshot(state: NodeState, ending: Ending | None) -> None:
    """Request snapshots once per attempt, when it fails here or is stopped for a fault on another node."""
    record = state.record
    failed = state.doing == Doing.FAILED or (ending is not None and ending.keep and state.doing == Doing.RUNNING)
    if not failed or record.snapshot_until is not None or record.killing:
        return
    able = [worker for worker in record.living if worker.can_snapshot]
    record.snapshot_until = state.now + START_TIMEOUT_S if able else state.now
    if able:
        record.ask = StopProposal(StopKind.HOLD, record.next_sequence(), 0)
        state.out.append(
            WriteControlBlocks(record.ask, START_TIMEOUT_S, "the attempt failed; snapshot the last completed step")
        )


def is_pending(state: NodeState) -> bool:
    """Whether a snapshot is still being waited for."""
    until = snapshot_deadline(state)
    return until is not None and state.now < until


def snapshot_deadline(state: NodeState) -> float | None:
    """Return the deadline for pending snapshots, or None if none is pending."""
    record = state.record
    if record.snapshot_until is None or record.killing or state.leave or record.cut_off:
        return None
    waited = [worker for worker in record.living if _may_answer(state, worker)]
    if not waited:
        return None
    sizes = [worker.snapshot_bytes for worker in waited if worker.snapshot_bytes]
    more_s = min(LONGEST_S, max(sizes) / BYTES_PER_S) if sizes else 0.0
    return record.snapshot_until + more_s


def _may_answer(state: NodeState, worker: WorkerRecord) -> bool:
    if not worker.can_snapshot or worker.snapshot_reply is not None:
        return False
    return worker.snapshot_bytes > 0 or worker.is_responsive(state.now)
