"""Ends processes that *linger*: all scripts have finished, but these stay alive and show no work.

After `exit_s`, the job's `watchdog.exit`, the agent dumps their stacks and then kills them.
"""

from typing import Final

from zrun.agent.decisions.actions import Collect
from zrun.agent.decisions.state import ACTIVE_STATES, NodeState
from zrun.core.diagnosis.error_codes import LINGERING_MARKER
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.timeouts import EXIT_S

EVIDENCE_S: Final = 4.0
"""How long the kill of a lingering process waits for its stacks."""


def drive_lingering(state: NodeState) -> None:
    """End lingering processes if their time is up. Until then, tell the user why the job is waiting."""
    record = state.record
    kill_at = linger_at(state)
    if kill_at is not None and state.now >= kill_at:
        _end_lingering(state)
    elif kill_at is not None and not record.linger_dump_requested:
        _warn_of_lingering(state, idle_since=kill_at - state.exit_s)


def linger_at(state: NodeState) -> float | None:
    """Return when to kill processes that outlive their scripts: once none has shown work for the exit timeout."""
    record = state.record
    if state.doing not in ACTIVE_STATES or record.is_kill_pending:
        return None  # the attempt is over, or its processes are being killed anyway
    if not record.living_workers:
        return None
    if not record.all_seen:
        return None  # the shim has yet to find some rank's process
    # Every script must have succeeded. `finished` says that its process has exited too, while `finished_at` is set as
    # soon as the script reaches its end.
    if not all(worker.finished or worker.finished_at is not None for worker in record.workers.values()):
        return None

    idle_since = max(worker.finished_at or worker.ended_at or 0.0 for worker in record.workers.values())
    idle_since = max(idle_since, *(worker.worked_at for worker in record.living_workers))
    deadline = idle_since + state.exit_s
    awaits_stacks = record.linger_dump_requested and not record.linger_dump_done
    # After a suspension the deadline is long past, until the next heartbeats move it.
    return max(deadline, record.linger_dump_at) + EVIDENCE_S if awaits_stacks else deadline


def _warn_of_lingering(state: NodeState, idle_since: float) -> None:
    """If the job waits longer for idle ranks than the default, EXIT_S, explain the wait once that time has passed."""
    record = state.record
    if state.now >= idle_since + EXIT_S:
        record.warn(
            "the script has finished, but the process of "
            f"{format_ranks(worker.rank for worker in record.living_workers)} is idle and has not exited; "
            f"zrun ends it after {state.exit_s:g} s without work (watchdog.exit sets the wait)"
        )


def _end_lingering(state: NodeState) -> None:
    """Ask for the lingering processes' stacks on the first call, and kill them on the next."""
    record = state.record
    if not record.linger_dump_requested:
        record.linger_dump_requested = True
        record.linger_dump_at = state.now
        # 0 means that these stacks belong to no incident.
        state.pending_actions.append(Collect(0, "the script finished but the process did not exit"))
        return

    for worker in record.living_workers:
        worker.died_after_success = True
        record.warn(
            f"rank {worker.rank} {LINGERING_MARKER} {state.exit_s:g} s after its script finished, and showed no work; "
            "killed"
        )
    state.kill("the script finished but its processes did not exit")
