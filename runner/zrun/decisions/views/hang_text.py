"""Words a hang from the facts of the hang detector's report: its cause, where the job stands, and who waits.

The report's own summary, the *roll call*, begins with the ranks that wait, and is stored as the incident's headline.
"""

from collections.abc import Sequence
from typing import Final

from zrun.core.diagnosis.failure import Failure
from zrun.core.strings.formatting import format_ranks, format_ranks_with
from zrun.decisions.events import Suspected
from zrun.decisions.hang.stall_terms import Activity
from zrun.decisions.root_cause.formatting import with_source_lines

_AMONG_RANKS: Final = {
    "mismatched": "are in collectives that do not match",
    "deadlock": "wait for each other across process groups",
    "inconclusive": "stalled with no clear cause",
}
"""The kinds of hang that only the roll call explains, because no single rank has stayed away."""
_IN_LOADER: Final = frozenset({"in-loader", "all-in-loader"})


def describe_hang(event: Suspected, line: str | None) -> str:
    """Say who hangs, how and where: `rank 0's loader worker is deadlocked at train.py:9`.

    `line` is the source line of the first suspect.
    """
    who = format_ranks(event.ranks)
    at = _at_line(event, line)
    if event.kind in {"stopped", "node-frozen"}:
        frozen = "a node is frozen: " if event.kind == "node-frozen" else ""
        return f"{frozen}{format_ranks_with(event.ranks, 'was', 'were')} stopped by a signal{at}"
    if event.kind == "early-exit":
        return f"{who} ended with code 0 before the others"
    if event.kind == "communicator-error":
        return event.roll_call
    if event.is_unconnected:
        return f"the ranks have not connected: {who} stalled{_in_collective(event)}{at}"
    if event.kind in _AMONG_RANKS:
        lines = ", ".join(dict.fromkeys(event.side_lines.values()))
        involved = format_ranks([*event.ranks, *event.sides])
        return f"{involved} {_AMONG_RANKS[event.kind]}{f' at {lines}' if lines else at}"
    if event.kind == "device-stuck":
        is_busy = event.stall is not None and event.stall.activity is Activity.BUSY
        return f"the device of {who} is {'busy, without progress' if is_busy else 'stuck'}"
    if event.kind == "slow":
        return f"{format_ranks_with(event.ranks, 'is slow, and keeps', 'are slow, and keep')} the others waiting{at}"
    return _describe_activity(event, line)


def _describe_activity(event: Suspected, line: str | None) -> str:
    """Say what the suspects do. Idle ones have merely "stalled", since a wait on purpose takes longer to recognize."""
    who = format_ranks(event.ranks)
    who_is = format_ranks_with(event.ranks, "is", "are")
    at = _at_line(event, line)
    stall = event.stall
    activity = stall.activity if stall is not None else Activity.IDLE

    if activity is Activity.LOCKED:
        worker = f"{who}'s loader worker" if len(event.ranks) == 1 else f"a loader worker of {who}"
        if event.loader_line:
            return f"{worker} is deadlocked at {event.loader_line}"
        return f"{worker} is deadlocked" + (f", and the rank waits for it{at}" if at else "")
    if activity is Activity.STUCK:
        return f"a kernel or a link seems stuck: {who} stalled{_in_collective(event)}{at}"
    if stall is not None and activity is Activity.BLOCKED:
        return f"{who_is} blocked in {stall.blocked_in}{f',{at}' if at else ''}"
    if activity is Activity.BUSY:
        # Ranks that have kept others waiting until their timeout may have been making progress all along.
        result = "while the others wait" if event.timed_out else "without progress"
        return f"{who_is} busy{at}, {result}"

    if event.kind in _IN_LOADER or (stall is not None and stall.awaits_batch and len(event.ranks) == 1):
        loader = "its data loader" if len(event.ranks) == 1 else "their data loaders"
        place = f" in {loader}" + (f", with a worker at {event.loader_line}" if event.loader_line else at)
    elif event.kind == "gil-held":
        place = f" in native code that holds the GIL{f',{at}' if at else ''}"
    else:
        place = (_in_collective(event) if event.kind == "stalled-in-collective" else "") + at
    return f"{who} stalled{place}" + (", apparently waiting on purpose" if activity is Activity.WAITING else "")


def describe_pause(event: Suspected, line: str | None) -> str:
    """Describe a stall that its phase allows, and that is therefore not suspected to be a hang."""
    stall = event.stall
    state = "pausing"
    if stall is not None and stall.activity.is_work:
        state = "busy" if stall.activity is Activity.BUSY else f"blocked in {stall.blocked_in}"
    return f"{format_ranks_with(event.ranks, 'is', 'are')} {state}{_at_line(event, line)}"


def _at_line(event: Suspected, line: str | None) -> str:
    if not line or event.on_device:  # the host of a stalled device has run ahead, so its line is not the cause
        return ""
    return f" at {line}" if len(event.ranks) == 1 else f" (rank {min(event.ranks)} at {line})"


def describe_position(event: Suspected, line: str | None = None) -> str:
    """Return `step 22, batch b-9acdd42cdc2d`, or "". `line` is shown only for the host of a stalled device."""
    phase = event.stall.phase if event.stall is not None else "step"
    parts = [f"pipeline stage {' or '.join(map(str, event.stages))}"] if event.stages else []
    if phase != "step":
        parts.append(f"phase {phase}")
    if event.on_device:
        host = ", ".join(filter(None, [f"step {event.step}" if event.step else None, line]))
        parts += [f"the host of rank {event.ranks[0]} is at {host}"] if host else []
        return ", ".join(parts)

    if event.step:
        parts.append(f"step {event.step}")
    if event.batch:
        parts.append(f"batch {event.batch}" + (f" of rank {event.ranks[0]}" if len(event.ranks) > 1 else ""))
    return ", ".join(parts)


def describe_waiting(event: Suspected, failures: Sequence[Failure] = ()) -> str:
    """Return `rank 1, in all_reduce #32`, or "" if no rank is known to wait."""
    if event.kind in _AMONG_RANKS:
        return with_source_lines(event, failures)
    if event.waiters is None:  # the report is from a release that has named the other ranks only in the roll call
        is_awaited = event.collective and event.kind in {"not-arrived", "in-loader"}
        return f"others, in {event.collective}" if is_awaited else ""
    if not event.waiters:
        return ""
    if event.stall is not None and event.stall.awaits_group:
        return f"{format_ranks(event.waiters)}, to create a process group"
    return format_ranks(event.waiters) + (f", in {event.collective}" if event.collective else "")


def _in_collective(event: Suspected) -> str:
    """Return ` in all_reduce`, without the collective's number, or ""."""
    return f" in {event.collective.partition(' #')[0]}" if event.collective else ""
