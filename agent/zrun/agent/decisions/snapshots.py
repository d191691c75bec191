"""Decides when to write the newest snapshot to disk.

The snapshot outlives the ranks in the shim's memory, but not the job. To *persist* it, a separate process, the
*writer*, turns it into a checkpoint. Normally:

1. `track_snapshots` notes its step when the ranks have gone, and `held_snapshot` reports that to the coordinator.
2. The coordinator asks for a write, by raising the request number `order.persist`.
3. `drive_persist` copies the number to `state.last_persist_request`, and starts the writer.
4. `end_write` puts the result in `state.persist_result`, with the same number, for the next report.

A node that may lose its allocation does not wait for step 2. A new attempt cancels the write. Nothing is written once
the agent must exit (`state.exit_reason`) or the job is over (`state.released`).

An *early write* begins before the ranks have gone, because a scheduler's kill may come first. They are then on their
way to a distant save, or killed and slow to exit. Its checkpoint answers step 2, unless a newer snapshot has followed.

Separately, `drive_disposal` deletes the checkpoints that a job no longer needs after its success.
"""

from typing import Final

from msgspec.structs import replace

from zrun.agent.decisions.actions import CancelPersist, DeleteCheckpoints, PersistSnapshot
from zrun.agent.decisions.state import NodeState
from zrun.decisions.final_save import write_limit_s
from zrun.wire.order import End, JobOrder
from zrun.wire.report import Doing, MemoryCopy, Persisted

SLOW_EXIT_S: Final = 1.0
"""A write waits this long for the exits of killed ranks."""


def held_snapshot(state: NodeState) -> MemoryCopy | None:
    """Return the snapshot to report, or None while the node is busy with an attempt.

    It is the newest that any local rank has begun in any attempt, so it may be incomplete or superseded.
    """
    return state.snapshot if state.doing in (Doing.IDLE, Doing.FINISHED) else None


def track_snapshots(state: NodeState) -> None:
    """Remember the ranks' newest snapshot, which outlives the record of their attempt."""
    steps = [0]
    size = 0
    for worker in state.record.workers.values():
        if worker.heartbeat is not None:
            steps.append(worker.heartbeat.snapshot_step or 0)
            size += worker.heartbeat.memory_bytes
    if max(steps) > (state.snapshot.step if state.snapshot else 0):
        state.snapshot = MemoryCopy(max(steps), size)


def early_write_at(state: NodeState) -> float | None:
    """Return when an early write is due, or None. There is at most one before the ranks' kill, and one during it."""
    record = state.record
    if state.doing is not Doing.STOPPING or state.exit_reason or not state.shim_ready or state.order is None:
        return None
    if record.ending is None or record.ending.how in record.early_writes:
        return None
    if record.plan is None or not has_snapshot(state) or not _is_write_untried(state):
        return None

    if record.ending.how is not End.KILL:
        return record.ending_since if state.order.persist_early else None
    is_wanted = state.order.persist_early or _describe_risk(state)
    return record.ending_since + SLOW_EXIT_S if is_wanted and record.is_kill_pending else None


def drive_early_write(state: NodeState) -> None:
    """Start an early write when it is due, and cancel it once the ranks have saved a later step."""
    record = state.record
    if record.is_write_early and record.stopped_at_step is not None and not record.save_failures:
        cancel_write(state, "the ranks have saved")

    due = early_write_at(state)
    if due is None or state.now < due or record.ending is None or record.plan is None:
        return
    record.early_writes.add(record.ending.how)
    record.is_writing = True
    record.is_write_early = True
    beside_ranks = record.ending.how is not End.KILL
    why = "the ranks' save may come too late" if beside_ranks else "the killed ranks are slow to exit"
    state.pending_actions.append(PersistSnapshot(record.plan, why, beside_ranks))


def drive_persist(state: NodeState) -> None:
    """On an idle node, start the writer for a new request, or once without a request if the snapshot is at risk."""
    record = state.record
    if record.write_until is not None and state.now >= record.write_until:
        record.is_write_early = False  # no second writer follows one that has stalled
        cancel_write(state, "the time for it ran out")
    if state.exit_reason or state.released or state.order is None:
        return

    if record.is_write_early:  # its result decides whether another write is needed
        if state.order.persist > state.last_persist_request:
            record.write_until = None  # the coordinator enforces the deadline
        elif record.write_until is None:
            _limit_write(state)
    elif state.order.persist > state.last_persist_request:
        _take_request(state, state.order.persist)
    elif state.snapshot is not None and _is_write_untried(state) and (risk := _describe_risk(state)):
        _limit_write(state)
        _start_write(state, risk)


def _limit_write(state: NodeState) -> None:
    """Allow time for twice the bytes: the node may also have to write the mirror that it holds for another node."""
    size = state.snapshot.bytes if state.snapshot is not None else 0
    state.record.write_until = state.now + write_limit_s(2 * size)


def _take_request(state: NodeState, request: int) -> None:
    """Act on a new request of the coordinator. If the writer is already running, its result will be the answer."""
    record = state.record
    state.last_persist_request = request
    record.write_until = None  # from now on, the coordinator enforces the deadline

    # A result with a step means that an earlier write has already produced the checkpoint.
    if record.write_result is not None and record.write_result.step:
        end_write(state, record.write_result)  # a second writer would find nothing to report
    elif not record.is_writing:
        _start_write(state, "the coordinator has asked for it")


def _is_write_untried(state: NodeState) -> bool:
    """Whether nothing has tried to put the state on disk. Ranks that have stopped at a common step have saved it."""
    record = state.record
    return not record.is_writing and record.write_result is None and record.stopped_at_step is None


def _describe_risk(state: NodeState) -> str:
    """Return why the node cannot wait for the coordinator's order, or ""."""
    if state.allocation_outlook.is_out_of_touch:
        return "the coordinator does not answer"

    if not state.allocation_outlook.is_leaving:
        return ""

    # A node that shuts down can wait only if the order will come soon. Without a coordinator it never comes. With
    # several nodes, the coordinator may first wait a whole lease for another, which outlasts a scheduler's notice.
    plan = state.record.plan
    has_several_nodes = plan is not None and plan.nnodes > 1
    if state.ending_without_coordinator is not None or has_several_nodes:
        return "the node is shutting down"
    return ""


def _start_write(state: NodeState, why: str) -> None:
    record = state.record
    written = record.early_checkpoint
    if written is not None and state.snapshot is not None and written.step >= state.snapshot.step:
        end_write(state, written)
    elif state.shim_ready and record.plan is not None:
        record.is_writing = True
        state.pending_actions.append(PersistSnapshot(record.plan, why))
    else:
        # Without a shim there is no snapshot to write. `end_write` replaces the 0 with the request number.
        end_write(state, Persisted(0, error=f"the memory of {state.node} was lost"))


def end_write(state: NodeState, result: Persisted) -> None:
    """Keep the result, and answer the coordinator's request if that is still open."""
    record = state.record
    record.is_writing = False
    record.write_until = None
    if not result.step and record.early_checkpoint is not None:
        result = record.early_checkpoint
    if record.is_write_early:
        record.is_write_early = False
        record.early_checkpoint = result if result.step else None
        return
    record.write_result = result

    answered = state.persist_result.request if state.persist_result is not None else 0
    if answered < state.last_persist_request:
        state.persist_result = replace(result, request=state.last_persist_request)


def cancel_write(state: NodeState, why: str) -> None:
    if state.record.is_writing:
        state.pending_actions.append(CancelPersist(why))
        end_write(state, Persisted(0, error=why))


def is_persisting(state: NodeState) -> bool:
    """Whether the writer is running, and the agent stays for it."""
    return state.record.is_writing and not state.exit_reason and not state.released


def should_delay_requeue(state: NodeState) -> bool:
    """Whether Slurm's requeue of the job should wait, because this node has a snapshot that may yet be written.

    A requeue ends the allocation, and so loses the memory of all nodes.
    """
    if state.exit_reason or state.released or state.doing is Doing.FINISHED or not has_snapshot(state):
        return False
    # While the node is not idle, its attempt has yet to end, and a write may follow.
    return state.doing is not Doing.IDLE or state.record.is_writing or _is_write_untried(state)


def has_snapshot(state: NodeState) -> bool:
    """Whether a local rank has taken a snapshot, in this attempt or an earlier one."""
    heartbeats = (worker.heartbeat for worker in state.record.workers.values())
    return state.snapshot is not None or any(heartbeat and heartbeat.snapshot_step for heartbeat in heartbeats)


def is_snapshot_needed(state: NodeState) -> bool:
    """Whether a leaving agent must stay, because any node's writer may read the snapshot from it."""
    return state.snapshot is not None and state.order is not None and state.order.stay


def forget_snapshots(state: NodeState) -> None:
    """The shim is lost, with the snapshots and the writer."""
    state.snapshot = None
    cancel_write(state, f"the shim on {state.node} died")


def drive_disposal(state: NodeState, order: JobOrder) -> None:
    """Delete the disposable checkpoints of a job that has succeeded. Called once, as the job is released."""
    if order.succeeded and state.record.disposable_steps:
        state.pending_actions.append(DeleteCheckpoints(state.record.disposable_steps))
