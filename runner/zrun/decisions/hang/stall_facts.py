"""Derives the facts of a stall, which decide its deadline, from its diagnosis."""

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.rows import RowFlag
from zrun.decisions.hang.background import pending_in_background
from zrun.decisions.hang.collective_timeout import wait_limit
from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank
from zrun.decisions.hang.stall import Stall
from zrun.decisions.hang.stall_terms import Activity
from zrun.decisions.hang.suspicion import CheckContext
from zrun.decisions.hang.timeouts import Limit
from zrun.wire.report import Wait

WEAK_EVIDENCE_FACTOR: Final = 1.5
"""A rank that computes, and for which no other waits, is suspected only after this multiple of its limit."""
_ARRIVED_S: Final = 1.0
"""A rank that has been in a collective for less than this may only be passing through."""
_GPU_READING_AGE_S: Final = 8.0
"""The agents' readings of the GPUs can be this old, and so still show the work before a shorter stall."""


class _Wait(NamedTuple):
    """One rank's wait for the culprits, with its group's timeout without zrun and, if that is known, with it."""

    since: float
    bare_s: float | None
    torch_s: float | None = None


def describe_stall(
    context: CheckContext,
    diagnosis: Diagnosis,
    live_ranks: Sequence[ObservedRank],
    limit: Limit,
    *,
    now: float,
    on_purpose: bool,
) -> Stall:
    """`limit` is that of the culprits' phase, and `on_purpose` says that they seem to wait on purpose."""
    first = diagnosis.culprits[0]
    stalled_s = min(observed.no_progress_s for observed in diagnosis.culprits)
    began_at = now - stalled_s
    activity = _find_activity(context, diagnosis, live_ranks, on_purpose=on_purpose)
    waiters = _find_waiters(diagnosis, live_ranks)

    histories = [context.histories[observed.rank] for observed in diagnosis.unblocked_culprits]
    busy_at = max(context.histories[observed.rank].busy_at for observed in diagnosis.culprits)
    idle_since = max([began_at, busy_at, *(history.worked_at for history in histories)])
    if activity.is_work:
        limit_s = limit.seconds if waiters else WEAK_EVIDENCE_FACTOR * limit.seconds
        patience_from = max([began_at + limit_s, *(history.worked_from for history in histories)])
    elif activity is Activity.WAITING:
        patience_from = max(began_at + limit.seconds, idle_since)
    else:
        patience_from = max([began_at + limit.seconds, idle_since, *(history.waited_at for history in histories)])

    longest_phase = max((observed.limit for observed in live_ranks), key=lambda phase: phase.seconds)
    waits = [_describe_wait(context, observed, now) for observed in waiters]
    waits = waits or _describe_background_waits(context, live_ranks, now)
    # The wait whose timeout would expire first without zrun.
    awaited_since, bare_s, torch_s = min(
        waits, key=lambda wait: wait.since + (wait.bare_s or math.inf), default=(None, None, None)
    )
    return Stall(
        activity=activity,
        began_at=began_at,
        # For a rank that works, this would move with every look, and so would the wait that is counted from it.
        idle_since=began_at if activity.is_work else idle_since,
        patience_from=patience_from,
        is_early=stalled_s < limit.seconds,
        limit_is_set=limit.is_set or context.collective_wait_limit.is_set,
        phase=first.custom_phase_name or first.row.phase.label,
        before_steps=not any(RowFlag.STEPPING in observed.row.flags for observed in live_ranks),
        awaits_group=Wait.JOINS in context.deliberate_waits.values(),
        in_first_collective=_are_connecting(context, diagnosis, live_ranks),
        awaits_batch=any(RowFlag.IN_LOADER in observed.row.flags for observed in diagnosis.culprits),
        is_uninterruptible=activity is Activity.BLOCKED
        and not any(context.deliberate_waits.get(observed.rank) is Wait.BLOCKED for observed in diagnosis.culprits),
        survived_s=context.limits.longest_pause_s(first.row.phase, first.custom_phase_name),
        usual_s=context.limits.longest_pause_s(
            first.row.phase, first.custom_phase_name, idle_only=not activity.is_work
        ),
        gaps_s=context.gaps_s,
        awaited_since=awaited_since,
        bare_timeout_s=bare_s,
        timeout_s=wait_limit(context.watchdog, context.collective_wait_limit, longest_phase).seconds if waits else None,
        torch_timeout_s=torch_s,
    )


def _find_activity(
    context: CheckContext, diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank], *, on_purpose: bool
) -> Activity:
    culprits = diagnosis.culprits
    on_host = [observed for observed in culprits if not observed.device_stalled]
    waits = [context.deliberate_waits.get(observed.rank) for observed in on_host]
    # A rank may spin while it waits in a collective. So work counts only for those that may run the script's code.
    if any(observed.works for observed in diagnosis.unblocked_culprits):
        return Activity.BUSY
    if Wait.BLOCKED in waits or Wait.UNINTERRUPTIBLE in waits or any(observed.row.state == "D" for observed in on_host):
        return Activity.BLOCKED
    if any(RowFlag.IO_MOVING in observed.row.flags and observed.works for observed in on_host):
        return Activity.BUSY
    if Wait.LOCKED in waits:
        return Activity.LOCKED
    if context.gpus_work and any(map(_awaits_queued_kernels, culprits)):
        return Activity.BUSY
    if on_purpose:
        return Activity.WAITING

    # On a CPU, a large collective takes long and shows as work. A rank may also work beside an asynchronous one.
    is_stuck = _do_all_wait(diagnosis, live_ranks) and not any(observed.works for observed in live_ranks)
    return Activity.STUCK if is_stuck else Activity.IDLE


def _awaits_queued_kernels(observed: ObservedRank) -> bool:
    """A device shows no progress until it has finished its whole queue, which can take minutes."""
    return observed.device_stalled and observed.no_progress_s > _GPU_READING_AGE_S


def _do_all_wait(diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank]) -> bool:
    return all(observed.awaits_peers_or_device for observed in live_ranks) and not diagnosis.unblocked_culprits


def _find_waiters(diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank]) -> list[ObservedRank]:
    """Return the ranks whose wait torch would time out. In a deadlock, the culprits wait for each other."""
    candidates = [observed for observed in diagnosis.waiting_ranks if observed.awaits_peers_or_device]
    if len(live_ranks) > 1 and not candidates:
        candidates = [observed for observed in diagnosis.culprits if observed.awaits_peers_or_device]
    return [observed for observed in candidates if observed.no_progress_s >= _ARRIVED_S]


def _describe_wait(context: CheckContext, waiter: ObservedRank, now: float) -> _Wait:
    since = now - waiter.no_progress_s
    longest_s = context.collective_wait_limit.seconds
    if waiter.row.is_in_meeting:
        # Without zrun, a rank in a step would wait in its next collective instead. Any other might simply go on.
        return _Wait(since, longest_s if waiter.row.phase is Phase.STEP else None)

    # A device that is ahead of no other may wait in any of its groups, and a send does not tell its group.
    inside = [position for position in waiter.group_positions if position.is_inside_collective]
    candidates = inside[-1:] or [position for position in waiter.group_positions if position.on_device]
    timeouts = [context.group_timeouts.get(position.group) for position in candidates]
    if waiter.in_point_to_point or not timeouts or None in timeouts:
        return _Wait(since, longest_s)
    torch_s, bare_s = max(filter(None, timeouts), key=lambda pair: pair[1])
    return _Wait(since, bare_s, torch_s)


def _describe_background_waits(context: CheckContext, live_ranks: Sequence[ObservedRank], now: float) -> list[_Wait]:
    """Return the waits of the stalled ranks' other threads, which torch times out like any other."""
    waits = []
    for observed in live_ranks:
        if not observed.is_stalled:
            continue
        for position in pending_in_background(observed):
            torch_s, bare_s = context.group_timeouts.get(position.group, (None, context.collective_wait_limit.seconds))
            waits.append(_Wait(now - observed.no_progress_s, bare_s, torch_s))
    return waits


def _are_connecting(context: CheckContext, diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank]) -> bool:
    """Ranks connect in a group's first collective, or while they create it, as with gloo or a `device_id`."""
    if all(observed.joins_group for observed in live_ranks):
        return True
    # A job's only rank may call one barrier, and then train without a collective.
    if all(context.waits_for_own_kernels(observed) and observed.row.step for observed in live_ranks):
        return False
    return _do_all_wait(diagnosis, live_ranks) and any(map(_is_in_first_collective, diagnosis.culprits))


def _is_in_first_collective(observed: ObservedRank) -> bool:
    """Judge the collective in which the rank waits, or else its newest."""
    inside = [position for position in observed.group_positions if position.is_inside_collective]
    positions = inside or observed.group_positions
    return positions[-1].first_unfinished.sequence <= 1 if positions else observed.row.collectives_entered == 1
