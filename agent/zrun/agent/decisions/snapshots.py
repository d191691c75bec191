"""Decides what becomes of the job's saved state on this node once its ranks have gone.

The coordinator hears of the newest snapshot while the node is idle, and may then ask for it to be written to disk.
After a success, the checkpoints that the ranks have marked as disposable are deleted.
"""

from zrun.agent.decisions.actions import DeleteCheckpoints, PersistSnapshot
from zrun.agent.decisions.state import NodeState
from zrun.wire.order import JobOrder
from zrun.wire.report import Doing, MemoryCopy, Persisted


def held_snapshot(state: NodeState) -> MemoryCopy | None:
    """Return the newest snapshot that any local rank has begun in any attempt. It may be incomplete or superseded."""
    return state.snapshot if state.doing in (Doing.IDLE, Doing.FINISHED) else None


def track_snapshots(state: NodeState) -> None:
    """Remember the ranks' newest snapshot, which outlives the record of their attempt."""
    steps = [0]
    size = 0
    for worker in state.record.workers.values():
        if worker.heartbeat is not None:
            steps.append(worker.heartbeat.memory_step or 0)
            size += worker.heartbeat.memory_bytes
    if max(steps) > (state.snapshot.step if state.snapshot else 0):
        state.snapshot = MemoryCopy(max(steps), size)


def drive_persist(state: NodeState, order: JobOrder) -> None:
    """Start the writer, once for each request. Called while the node is idle."""
    if order.persist <= state.persist_taken:
        return
    state.persist_taken = order.persist
    if state.shim_ready and state.record.plan is not None:
        state.out.append(PersistSnapshot(state.record.plan, order.persist))
    else:
        state.persisted = Persisted(order.persist, error=f"the memory of {state.node} was lost")


def is_persisting(state: NodeState) -> bool:
    """Whether the writer is running, and the coordinator still waits for it."""
    answered = state.persisted.request if state.persisted is not None else 0
    is_wanted = state.order is not None and state.order.persist > 0 and not state.leave
    return is_wanted and answered < state.persist_taken


def is_snapshot_needed(state: NodeState) -> bool:
    """Whether a leaving agent must stay, because any node's writer may read the snapshot from it."""
    return state.snapshot is not None and state.order is not None and state.order.stay


def forget_snapshots(state: NodeState) -> None:
    """The shim is lost, with the snapshots and the writer."""
    state.snapshot = None
    if is_persisting(state):
        state.persisted = Persisted(state.persist_taken, error=f"the shim on {state.node} died")


def drive_disposal(state: NodeState, order: JobOrder) -> None:
    """Called once, as the job is released."""
    if order.succeeded and state.record.disposable:
        state.out.append(DeleteCheckpoints(state.record.disposable))
