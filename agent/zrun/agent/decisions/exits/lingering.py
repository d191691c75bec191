"""Ends processes that *linger*: all scripts have finished, but these stay alive and show no work.

Their lines are named after NAMED_AFTER_S. After `exit_s`, the job's `watchdog.exit`, the agent dumps their stacks
again and then kills them.
"""

from collections.abc import Mapping
from typing import Final, Literal

from zrun.agent.decisions.actions import Collect
from zrun.agent.decisions.attempt.record import AttemptRecord
from zrun.agent.decisions.state import ACTIVE_STATES, NodeState
from zrun.core.diagnosis.error_codes import LINGERING_MARKER, SLOW_EXIT_MARKER
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.stall_terms import NAMED_AFTER_S

EVIDENCE_S: Final = 4.0
"""How long the kill of a lingering process waits for its stacks."""
_IDLE_S: Final = 30.0
"""Processes are called idle after this long without work."""


def drive_lingering(state: NodeState) -> None:
    """End lingering processes if their time is up. Until then, tell the user why the job is waiting."""
    record = state.record
    kill_at = linger_at(state)
    if kill_at is not None and state.now >= kill_at:
        _end_lingering(state)
    elif kill_at is not None and not record.linger_dump_requested:
        _name_lingering(state)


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

    deadline = _idle_since(record) + state.exit_s
    awaits_stacks = record.linger_dump_requested and not record.linger_dump_done
    # After a suspension the deadline is long past, until the next heartbeats move it.
    return max(deadline, record.linger_dump_at) + EVIDENCE_S if awaits_stacks else deadline


def _finished_at(record: AttemptRecord) -> float:
    return max(worker.finished_at or worker.ended_at or 0.0 for worker in record.workers.values())


def _idle_since(record: AttemptRecord) -> float:
    return max(_finished_at(record), *(worker.worked_at for worker in record.living_workers))


def _name_lingering(state: NodeState) -> None:
    """Say where the processes are, and say it again if they have worked at first and then become idle.

    Those that work are named too, because a tracker's thread or child makes a hung exit handler look like work.
    """
    record = state.record
    if state.now < _finished_at(record) + NAMED_AFTER_S:
        return
    activity: Literal["working", "idle"] = "idle" if state.now >= _idle_since(record) + _IDLE_S else "working"
    if record.linger_named_as not in {activity, "idle"}:
        record.linger_named_as = activity
        record.linger_places = None
        state.pending_actions.append(Collect(0, "the script finished but the process has not exited"))
    elif record.linger_places is not None:
        record.warn(_describe_lingering(state, record.linger_places))
        record.linger_places = None


def _describe_lingering(state: NodeState, places: Mapping[int, str]) -> str:
    record = state.record
    ranks_by_place: dict[str, list[int]] = {}
    for worker in record.living_workers:
        ranks_by_place.setdefault(_at_place(places, worker.rank), []).append(worker.rank)
    who = ", ".join(f"{format_ranks(ranks)}{place}" for place, ranks in ranks_by_place.items())
    activity = "is idle" if record.linger_named_as == "idle" else "is still busy"
    text = f"{SLOW_EXIT_MARKER} {activity}: {who}"
    if state.is_observe_only:
        return text
    return f"{text}; zrun ends it after {state.exit_s:g} s without work (watchdog.exit sets the wait)"


def _at_place(places: Mapping[int, str], rank: int) -> str:
    return f" at {places[rank]}" if rank in places else ""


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
            f"killed{_at_place(record.linger_places or {}, worker.rank)}"
        )
    state.kill("the script finished but its processes did not exit")
