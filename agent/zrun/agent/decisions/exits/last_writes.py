"""Decides how long the kill after a fault waits for ranks that are completing their files.

A rank that has raised still has to run its exit handlers and finalizers, and a healthy rank may be in the middle of the
script's own save. Either may also be stuck, so each wait has a limit.

If a signal has killed one of the node's ranks, torchrun ends the others at once. zrun then waits for their exit
handlers, but not for Python's teardown, which takes seconds once a framework is imported. A script that handles or
ignores SIGTERM reaches its teardown under torchrun too, so zrun waits for that one. Any script may reach it under a
launcher that reacts later, such as srun, so zrun also waits for a rank that still has a file open for writing.
"""

from typing import Final

from zrun.agent.decisions.state import NodeState
from zrun.core.ipc.heartbeat import Flag
from zrun.wire.order import End, Ending

IDLE_CLEANUP_S: Final = 1.5
"""How long a rank that has raised may be idle before its kill. The agent needs less than this to see work."""
LONGEST_CLEANUP_S: Final = 10.0
LONGEST_SAVE_S: Final = 300.0
"""How long the kill after a fault waits for a healthy rank to finish the script's own save."""
_SILENT_SAVE_S: Final = 10.0
"""A saving rank may hold the GIL, and so miss heartbeats, for this long."""


def cleanup_deadline(state: NodeState, ending: Ending | None) -> float | None:
    """Return until when the kill that `ending` orders must wait, or None if it need not."""
    # `keep` marks a kill after a fault, which another attempt may follow.
    is_after_fault = ending is not None and ending.how == End.KILL and ending.keep
    if not is_after_fault or state.record.is_kill_pending:
        return None

    record = state.record
    has_killed_rank = any(worker.signal and worker.raised_at is None for worker in record.workers.values())
    # A rank that has raised gets more time for as long as it shows work, up to a limit.
    times = [
        min(max(worker.raised_at, worker.worked_at) + IDLE_CLEANUP_S, worker.raised_at + LONGEST_CLEANUP_S)
        for worker in record.living_workers
        if worker.raised_at is not None and not (has_killed_rank and Flag.EXIT_HANDLERS_DONE in worker.flags)
    ]

    # The kill also waits for snapshots that are under way, until `snapshot_until`. A save's time counts from there.
    save_deadline = (record.snapshot_until or state.now) + LONGEST_SAVE_S
    for worker in (*record.living_workers, *record.living_children):
        heartbeat = worker.heartbeat
        # A save that waits for the other ranks in a collective cannot finish, so it gets no time.
        if heartbeat and Flag.SAVING in heartbeat.flags and not heartbeat.in_collective and not worker.raised_at:
            times.append(min(heartbeat.watcher_ran_at + _SILENT_SAVE_S, save_deadline))
    return max((at for at in times if state.now < at), default=None)
