"""Decides how long the kill of the ranks waits for the script's own cleanup, which may be saving the training.

After a fault, the kill waits for the ranks' *blocks* (wire/blocks.py). No block is ended while any rank of the job
saves. Otherwise the kill comes at the first of these:

    AWAIT_S    every block waits for other ranks, although one of those is dead or outside its own block
    IDLE_S     no block shows any work
    LIMIT_S    in all

All nodes wait, also those without a block: a rank in a block may need their store, and NCCL ends a process whose peer
is gone. After Ctrl-C, a save likewise extends the grace period of the script's handler. With `Ending.spares_work`,
that period also restarts whenever the script works or prints.
"""

import math
from typing import Final

from zrun.agent.decisions.events import WorkMeasured
from zrun.agent.decisions.exits import last_writes
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import NodeState
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.strings.formatting import format_ranks
from zrun.wire.blocks import NO_BLOCKS, BlockStatus
from zrun.wire.order import End, Ending
from zrun.wire.report import Doing

AWAIT_S: Final = 2.0
IDLE_S: Final = 30.0
LIMIT_S: Final = 300.0
WRITE_PAUSE_S: Final = 10.0
"""A script that is saving may write nothing for this long, as while it gathers or serializes the next file."""
_STILL_S: Final = 0.75
"""The first part of AWAIT_S. A shorter wait is not reported, since a sharded save has many."""
_EXTENSION_S: Final = 1.0
"""How far ahead a save or work keeps the end of the grace period after Ctrl-C."""
_AFTER_LOOP: Final = (Phase.EXIT, Phase.DONE)


def record_work(state: NodeState, event: WorkMeasured) -> None:
    for worker in _living(state):
        step = worker.heartbeat.completed_step if worker.heartbeat is not None else 0
        if worker.measured_from_step is None:
            worker.measured_from_step = step
        if worker.pid in event.moving_data:
            worker.moved_data_at = state.now
        if worker.pid in event.printing:
            worker.printed_at = state.now
        # A rank that waits for others uses its CPU only to spin.
        if worker.pid in event.computing and not _awaits_peers(worker):
            worker.computed_at = state.now
        # /proc does not show every wait for storage, such as that of an object store's client.
        may_save = Flag.IN_SAVE_CALL in worker.flags or (worker.is_in_block and event.is_storage_stalled)
        is_blocked = may_save and worker.pid not in event.computing and not _awaits_peers(worker)
        is_logging = worker.pid in event.logging and _discounts_old_children(state, worker)
        if (worker.pid in event.writing and not is_logging) or is_blocked:
            worker.wrote_at = state.now


def _discounts_old_children(state: NodeState, worker: WorkerRecord) -> bool:
    """Whether the slow writes of an old child are taken for a logger's, which would hold up the restart for ever."""
    is_in_save = bool(worker.flags & (Flag.SAVING | Flag.IN_SAVE_CALL))
    return _awaits_peers(worker) and not is_in_save and not _is_interrupted(state, state.record.ending)


def ranks_to_measure(state: NodeState) -> list[WorkerRecord]:
    """Return the ranks for which the agent should send WorkMeasured."""
    return _living(state) if state.record.block_watch.since is not None else []


def drive_blocks(state: NodeState, ending: Ending | None) -> None:
    """Update the node's status, and give up on the blocks at a limit. `holds_kill` then has the answer."""
    record = state.record
    watch = record.block_watch
    is_after_fault = state.doing is Doing.FAILED or (ending is not None and _spares_blocks(ending))
    is_interrupted = _is_interrupted(state, ending)
    watch.holds_kill = False
    if watch.cut or record.is_kill_pending or not (is_after_fault or is_interrupted):
        watch.status = NO_BLOCKS
        return

    watch.since = state.now if watch.since is None else watch.since
    if ending is not None and is_interrupted:
        watch.status = _status_after_ctrl_c(state, ending)
        _extend_grace(state, _job_status(state))
        return

    watch.status = _local_status(state, watch.since)
    job_status = _job_status(state)
    is_stranded = job_status.in_block and not job_status.proceeds and not job_status.all_in_blocks
    watch.stranded_since = (watch.stranded_since or state.now) if is_stranded else None
    if job_status.in_block or job_status.exits:
        watch.peers_left_at = state.now
    # The abort of the communicators has parked the scripts, so a block that is reported after it cannot go on.
    if ending is None or not _spares_blocks(ending) or record.abort_until is not None or not job_status.in_block:
        return

    why = _reason_to_end(state, ending, job_status)
    watch.holds_kill = not why
    if why and (ranks := [worker.rank for worker in _living(state) if worker.is_in_block]):
        watch.cut = f"zrun ended the script's cleanup on {format_ranks(ranks)}: {why}"


def block_deadline(state: NodeState) -> float | None:
    """Return when to look at the blocks again. Most limits need no timer of their own, since they are so long."""
    watch = state.record.block_watch
    if not watch.holds_kill:
        return None
    stranded_until = math.inf if watch.stranded_since is None else _stranded_until(watch.stranded_since)
    return stranded_until if state.now < stranded_until < state.now + _STILL_S else state.now + _STILL_S


def _spares_blocks(ending: Ending) -> bool:
    # `keep` marks a kill after a fault. `save_s` is set instead if a stop has been requested since that fault.
    return ending.how == End.KILL and (ending.keep or ending.save_s > 0)


def _reason_to_end(state: NodeState, ending: Ending, status: BlockStatus) -> str:
    """Say why the job's blocks must end now, or return "" if they may go on."""
    watch = state.record.block_watch
    if not ending.keep:
        watch.stop_until = min(watch.stop_until, state.now + ending.save_s)
        return "" if status.saves and state.now < watch.stop_until else ending.why
    if status.saves:
        return ""
    if watch.stranded_since is not None and state.now >= _stranded_until(watch.stranded_since):
        return f"it had waited {AWAIT_S:g} s for a rank that was dead or not in its own cleanup"
    if not status.works:
        return f"it had been idle for {IDLE_S:g} s"
    if watch.since is not None and state.now >= watch.since + LIMIT_S:
        return f"it had run for {LIMIT_S / 60:g} min, and was not saving"
    return ""


def _stranded_until(since: float) -> float:
    return since + (AWAIT_S - _STILL_S)


# The status


def _job_status(state: NodeState) -> BlockStatus:
    """Combine the node's status with the coordinator's, which covers all nodes but may be a moment old."""
    own = state.record.block_watch.status
    if not state.has_peers or state.order is None:
        return own
    known = state.order.blocks or NO_BLOCKS
    return BlockStatus(
        in_block=own.in_block or known.in_block,
        all_in_blocks=own.all_in_blocks and known.all_in_blocks,
        proceeds=own.proceeds or known.proceeds,
        works=own.works or known.works,
        saves=own.saves or known.saves,
        exits=known.exits,
    )


def _local_status(state: NodeState, since: float) -> BlockStatus:
    now = state.now
    living = _living(state)
    for worker in living:
        worker.block_since = (worker.block_since or now) if worker.is_in_block else None
        worker.awaits_since = (worker.awaits_since or now) if _awaits_peers(worker) else None
    in_blocks = [worker for worker in living if worker.is_in_block]
    return BlockStatus(
        in_block=bool(in_blocks),
        all_in_blocks=bool(in_blocks) and all(worker.is_in_block for worker in state.record.ranks.values()),
        proceeds=not all(_is_waiting(worker, now) for worker in in_blocks),
        works=any(now < max(since, _worked_at(worker)) + IDLE_S for worker in in_blocks),
        saves=any(
            _saves(worker, now, cleans_up=worker.is_in_block) or last_writes.is_in_tracked_save(worker, now)
            for worker in living
        ),
        exits=state.has_peers and any(now < at for at in last_writes.exit_deadlines(state)),
    )


def _living(state: NodeState) -> list[WorkerRecord]:
    return [*state.record.living_workers, *state.record.living_children]


def _awaits_peers(worker: WorkerRecord) -> bool:
    heartbeat = worker.heartbeat
    if heartbeat is None:
        return False
    if (heartbeat.device_stalled and heartbeat.collectives_entered) or Flag.MEETING in heartbeat.flags:
        return True
    # An exception may leave a collective pending, for which its block does not wait. So the rank itself has to tell.
    return Flag.AWAITS_PEERS in heartbeat.flags if worker.is_in_block else heartbeat.in_collective


def _is_waiting(worker: WorkerRecord, now: float) -> bool:
    """Whether the rank has stood still in a wait for other ranks, as opposed to exchanging data with them."""
    if worker.awaits_since is None:
        return False
    return now >= max(worker.awaits_since, _communicated_at(worker), worker.wrote_at) + _STILL_S


def _communicated_at(worker: WorkerRecord) -> float:
    heartbeat = worker.heartbeat
    if heartbeat is None:
        return 0.0
    device_moved_at = heartbeat.device_status.moved_at if heartbeat.device_status else 0.0
    return max(heartbeat.coll_entered_at, heartbeat.coll_left_at, device_moved_at)


def _worked_at(worker: WorkerRecord) -> float:
    times = (worker.computed_at, worker.moved_data_at, worker.wrote_at, _communicated_at(worker))
    return max(worker.block_since or 0.0, *times)


def _saves(worker: WorkerRecord, now: float, *, cleans_up: bool) -> bool:
    """Whether the rank has written lately. `cleans_up` says that it is in a block, or in its handler of Ctrl-C."""
    pause_s = WRITE_PAUSE_S if cleans_up and not _awaits_peers(worker) else last_writes.IDLE_CLEANUP_S
    return now < worker.wrote_at + pause_s and not worker.trains_on


# After Ctrl-C


def _is_interrupted(state: NodeState, ending: Ending | None) -> bool:
    """Whether the scripts have got Ctrl-C, at once or after zrun's save."""
    record = state.record
    if ending is None or ending.how != End.SAVE or ending.signal != "INT" or state.doing is not Doing.STOPPING:
        return False
    # A Session that has left its loop gets no signal, but runs to its end.
    has_left_loop = all(
        Flag.HANDED_OVER in worker.flags or worker.phase in _AFTER_LOOP for worker in record.living_workers
    )
    return has_left_loop or record.term_signal_sent_at is not None


def _status_after_ctrl_c(state: NodeState, ending: Ending) -> BlockStatus:
    living = _living(state)
    times = (
        at for worker in living for at in (worker.computed_at, worker.moved_data_at, worker.wrote_at, worker.printed_at)
    )
    return BlockStatus(
        works=ending.spares_work and any(state.now < at + ending.within_s for at in times),
        saves=any(_saves(worker, state.now, cleans_up=True) for worker in living),
    )


def _extend_grace(state: NodeState, status: BlockStatus) -> None:
    record = state.record
    if status.saves or status.works:
        record.ending_until = max(record.ending_until, state.now + _EXTENSION_S)
        record.kill_at = max(record.kill_at, record.ending_until)
    elif state.now >= max(record.ending_until, record.kill_at) and (living := record.living_workers):
        ranks = format_ranks(worker.rank for worker in living)
        record.block_watch.cut = f"zrun ended the script on {ranks}: stop_grace was over, and it was not saving"
