"""Decides how long the kill after a fault waits for ranks that are completing their files.

A rank that has raised still has to run its exit handlers and finalizers, and a healthy rank may be in the middle of the
script's own save. Either may also be stuck, so each wait has a limit.

Once one of the node's ranks has died, torchrun ends the others at once. If a rank has raised only then, zrun waits
for its exit handlers, but not for Python's teardown, which takes seconds once a framework is imported. A script that
handles or ignores SIGTERM reaches its teardown under torchrun too, so zrun waits for that one. Any script may reach it
under a launcher that reacts later, such as srun, so zrun also waits for a rank that still has a file open for writing.

With gloo, a rank raises when its peer exits, and so may then enter a block (blocks.py). The kill leaves a moment for
that.
"""

import math
from typing import Final

from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.state import NodeState
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.order import End, Ending

IDLE_CLEANUP_S: Final = 1.5
"""How long a rank that has raised may be idle before its kill. The agent needs less than this to see work."""
LONGEST_CLEANUP_S: Final = 10.0
LONGEST_SAVE_S: Final = 300.0
"""How long the kill after a fault waits for a healthy rank to finish the script's own save."""
PEER_ERROR_S: Final = 0.3
"""How long after a peer's exit a rank has reported the error of its collective."""
_SILENT_SAVE_S: Final = 10.0
"""A saving rank may hold the GIL, and so miss heartbeats, for this long."""


def drive_last_writes(state: NodeState, ending: Ending | None) -> None:
    watch = state.record.block_watch
    has_other_wait = watch.holds_kill or any(state.now < at for at in exit_deadlines(state))
    if _is_after_fault(ending) and not has_other_wait:
        watch.only_peers_since = min(watch.only_peers_since, state.now)


def cleanup_deadline(state: NodeState, ending: Ending | None) -> float | None:
    """Return until when the kill that `ending` orders must wait, or None if it need not."""
    record = state.record
    if not _is_after_fault(ending) or record.is_kill_pending:
        return None

    times = [*exit_deadlines(state), _peers_deadline(state)]
    # The kill also waits for snapshots that are under way, until `snapshot_until`. A save's time counts from there.
    save_deadline = (record.snapshot_until or state.now) + LONGEST_SAVE_S
    times += [
        min(worker.heartbeat.watcher_ran_at + _SILENT_SAVE_S, save_deadline)
        for worker in (*record.living_workers, *record.living_children)
        # blocks.py decides for a rank that is in a block.
        if worker.heartbeat and is_in_tracked_save(worker, state.now) and not worker.is_in_block
    ]
    return max((at for at in times if state.now < at), default=None)


def _is_after_fault(ending: Ending | None) -> bool:
    # `keep` marks a kill after a fault, which another attempt may follow.
    return ending is not None and ending.how == End.KILL and ending.keep


def exit_deadlines(state: NodeState) -> list[float]:
    """Return the time up to which each rank that has raised may exit by itself."""
    record = state.record
    times = []
    for worker in record.living_workers:
        if worker.raised_at is None:
            continue
        # Such a rank has lived until its exception only because it might have had a block.
        was_spared = worker.in_flight_error is None and worker.raised_at > record.block_watch.only_peers_since
        if Flag.EXIT_HANDLERS_DONE in worker.flags and (was_spared or _follows_a_death(state, worker.raised_at)):
            continue
        # It gets more time for as long as it shows work, up to a limit.
        worked_until = min(
            max(worker.raised_at, worker.worked_at) + IDLE_CLEANUP_S, worker.raised_at + LONGEST_CLEANUP_S
        )
        # A block may have left its save to another thread. If none was seen, a thread may also be logging for ever.
        save_limit = worker.raised_at + LONGEST_SAVE_S if worker.in_flight_error is None else math.inf
        times.append(max(worked_until, min(worker.wrote_at + IDLE_CLEANUP_S, save_limit)))
    return times


def _follows_a_death(state: NodeState, raised_at: float) -> bool:
    """Whether a rank of the node was killed, or had raised earlier and was exiting when this exception came."""
    for peer in state.record.workers.values():
        is_killed = peer.signal and peer.raised_at is None
        has_raised_earlier = peer.raised_at is not None and peer.raised_at < raised_at
        # A process closes its connections a moment before the agent learns of its exit.
        was_exiting = peer.ended_at is not None and peer.ended_at < raised_at + PEER_ERROR_S
        if is_killed or (has_raised_earlier and was_exiting):
            return True
    return False


def is_in_tracked_save(worker: WorkerRecord, now: float) -> bool:
    """Whether the rank reports a save of the script. One that waits for the other ranks cannot finish."""
    heartbeat = worker.heartbeat
    if heartbeat is None or Flag.SAVING not in heartbeat.flags or worker.raised_at:
        return False
    awaits_peers = heartbeat.in_collective or Flag.AWAITS_PEERS in heartbeat.flags
    return not awaits_peers and now < heartbeat.watcher_ran_at + _SILENT_SAVE_S


def _peers_deadline(state: NodeState) -> float:
    """Return until when a rank may yet raise in a collective on the host, because a peer has just exited."""
    record = state.record
    exit_times = [worker.ended_at for worker in record.ranks.values() if worker.ended_at is not None]
    peers_left_at = max([record.block_watch.peers_left_at, *exit_times])
    if record.block_watch.cut or not any(_may_raise(worker, state.now) for worker in record.living_ranks):
        return -math.inf
    return peers_left_at + PEER_ERROR_S


def _may_raise(worker: WorkerRecord, now: float) -> bool:
    heartbeat = worker.heartbeat
    if heartbeat is None or worker.error_report or worker.is_in_except_clause:
        return False
    if Flag.DEVICE_COLLECTIVES in heartbeat.flags or worker.signalled_unix is not None:
        return False  # NCCL does not notice a lost peer, and the abort has parked a script
    # It leaves its collective a moment before it reports the error.
    return heartbeat.in_collective or now < heartbeat.coll_left_at + PEER_ERROR_S
