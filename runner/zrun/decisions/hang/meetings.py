"""Adds meetings, which are zrun's own exchanges among all ranks, to the diagnosis of a stall. Pure.

A *meeting* is held outside any process group, for example to agree on a save. So a diagnosis from collectives alone may
blame a rank that only waits in a meeting. stall_checks.py has `consider_meetings` correct it:

    Rank 0          Rank 1                                        Diagnosis
    in a meeting    in the script's code                          rank 1 has not arrived
    in a meeting    in another meeting                            mismatched: each waits for the other
    in a meeting    in a collective that rank 0 has not entered   mismatched, likewise
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from zrun.core.ipc.group_position import POINT_TO_POINT, GroupPosition
from zrun.core.ipc.heartbeat import AFTER_TRAINING, RING_SLOTS
from zrun.core.ipc.meetings import MeetingPosition
from zrun.core.ipc.rows import RowFlag
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank

_SETTLED_S: Final = 5.0
"""Nodes report at different times. Once all ranks have stood still this long, their reports show the same moment."""


def consider_meetings(
    diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank], positions: Mapping[int, MeetingPosition]
) -> Diagnosis:
    """Return a proved mismatch if there is one. Otherwise, move the blame from ranks in a meeting to absent ranks.

    `positions` says how many meetings each rank has `completed`. Its `channel` identifies the rank's current meeting.
    That is 0 outside a meeting, and also in one that a rank may leave before all have arrived, which proves nothing.
    """
    in_meeting = [observed for observed in live_ranks if observed.row.is_in_meeting]
    if not in_meeting:
        return diagnosis
    if _are_comparable(live_ranks, positions):
        proof = _prove_different_meetings(live_ranks, positions) or _prove_skipped_collective(live_ranks, positions)
        if proof is not None:
            return proof

    # The diagnosis stands if no rank is absent, or if it blames only absent ranks anyway.
    if len(in_meeting) == len(live_ranks) or not any(culprit.row.is_in_meeting for culprit in diagnosis.culprits):
        return diagnosis
    return _reconsider_blame(diagnosis, live_ranks)


def _reconsider_blame(diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank]) -> Diagnosis:
    """Correct a diagnosis that blames a rank in a meeting, although that rank is waiting for absent ones.

    An absent rank may itself be *blocked*: it waits in a collective, or for a stalled GPU.
    """
    absent = [observed for observed in live_ranks if not observed.row.is_in_meeting]
    absent_and_blamed = [culprit for culprit in diagnosis.culprits if not culprit.row.is_in_meeting]
    absent_and_blocked = [observed for observed in absent if observed.awaits_peers_or_device]
    if absent_and_blocked and not absent_and_blamed:
        # The ranks inside and outside the meeting seem to wait for each other, though that is not proved.
        return _diagnose_skipped_collective(live_ranks, ahead=absent_and_blocked, skipped=diagnosis.culprits)

    # A rank that waits for nothing is the likeliest cause.
    not_waiting = [culprit for culprit in absent_and_blamed if not culprit.awaits_peers_or_device]
    culprits = not_waiting or absent_and_blamed or absent
    if culprits[0].device_stalled:
        return Diagnosis.with_others_waiting(live_ranks, "device-stuck", culprits)
    return Diagnosis.with_others_waiting(
        live_ranks, "behind" if culprits[0].awaits_peers_or_device else "not-arrived", culprits
    )


def _are_comparable(live_ranks: Sequence[ObservedRank], positions: Mapping[int, MeetingPosition]) -> bool:
    """Return whether all ranks are blocked after the same number of meetings, as a proof requires.

    A rank that is not blocked may be saving, and still arrive. One that has completed fewer meetings than the others
    is about to leave the meeting that they have already left.
    """
    if not all(
        observed.awaits_peers_or_device and observed.no_progress_s >= _SETTLED_S and observed.rank in positions
        for observed in live_ranks
    ):
        return False
    return len({positions[observed.rank].completed for observed in live_ranks}) == 1


def _prove_different_meetings(
    live_ranks: Sequence[ObservedRank], positions: Mapping[int, MeetingPosition]
) -> Diagnosis | None:
    """Return a certain diagnosis if the ranks wait in two or more different meetings."""
    ranks_by_channel: dict[int, list[int]] = {}
    for observed in live_ranks:
        if channel := positions[observed.rank].channel:
            ranks_by_channel.setdefault(channel, []).append(observed.rank)
    if len(ranks_by_channel) < 2:
        return None

    reason = f"different waits of zrun's for all ranks: {'; '.join(map(format_ranks, ranks_by_channel.values()))}"
    culprits = [observed for observed in live_ranks if positions[observed.rank].channel]
    diagnosis = Diagnosis.with_others_waiting(live_ranks, "mismatched", culprits, [reason])
    return replace(diagnosis, certain=True, one_rank_per_side=[ranks[0] for ranks in ranks_by_channel.values()])


def _prove_skipped_collective(
    live_ranks: Sequence[ObservedRank], positions: Mapping[int, MeetingPosition]
) -> Diagnosis | None:
    """Return a certain diagnosis if a rank waits in a collective that a rank in the meeting has not entered."""
    # A stalled device may yet reach a collective that its host has enqueued.
    in_meeting = [
        observed for observed in live_ranks if positions[observed.rank].channel and not observed.device_stalled
    ]
    # Without a record of every rank's collectives, nothing shows that one was skipped.
    if not in_meeting or not all(observed.records_collectives for observed in live_ranks):
        return None
    reached = _find_least_sequences(in_meeting)
    # If a rank in the meeting has finished its training, it will join no collective of a later step.
    last_step = min(
        (observed.row.step for observed in in_meeting if observed.custom_phase_name == AFTER_TRAINING), default=None
    )

    # If a rank went to the meeting after collective 16 of a group, a rank that waits in number 17 is ahead.
    ahead = []
    for observed in live_ranks:
        awaited = _find_awaited(observed, positions[observed.rank], last_step)
        if awaited is not None and awaited.group in reached and awaited.sequence > reached[awaited.group]:
            ahead.append(observed)
    if not ahead:
        return None
    return replace(_diagnose_skipped_collective(live_ranks, ahead, in_meeting), certain=True)


def _find_least_sequences(ranks: Sequence[ObservedRank]) -> dict[int, int]:
    """Return, for each process group of these ranks, the newest collective that all of them have entered."""
    least: dict[int, int] = {}
    for observed in ranks:
        # A rank's `group_positions` are its newest collective in each process group, the most recent last.
        for newest in observed.group_positions:
            if newest.background:  # another thread may enter the next one while the rank is in the meeting
                continue
            # The heartbeat keeps only the last RING_SLOTS collectives, and reports a group without any of them at 0.
            is_forgotten = not newest.sequence and observed.row.collectives_entered > RING_SLOTS
            if not is_forgotten:
                least[newest.group] = min(newest.sequence, least.get(newest.group, newest.sequence))
    return least


def _find_awaited(observed: ObservedRank, position: MeetingPosition, last_step: int | None) -> GroupPosition | None:
    """Return the collective that certainly keeps a rank from the meeting, or None.

    `last_step` is set if a rank in the meeting has finished its training with that step.
    """
    if observed.row.is_in_meeting or not observed.group_positions:
        return None
    newest = observed.group_positions[-1]
    # A send or a receive involves only one peer, which need not be in the meeting.
    if not newest.is_inside_collective or newest.op in POINT_TO_POINT:
        return None
    if position.collective_in_background:  # it does not hold up the rank, as with an asynchronous save
        return None
    if newest.on_device:  # the GPU itself is waiting in it
        return newest

    # On the host, an asynchronous collective such as DDP's proves nothing, because the rank may not be waiting for it.
    # The exception is a rank that trains beyond `last_step`: it needs the other ranks to complete that step.
    trains_on = last_step is not None and observed.row.step > last_step and RowFlag.IN_LOADER not in observed.row.flags
    return newest if newest.is_caller_blocked or trains_on else None


def _diagnose_skipped_collective(
    live_ranks: Sequence[ObservedRank], ahead: Sequence[ObservedRank], skipped: Sequence[ObservedRank]
) -> Diagnosis:
    """Blame the smaller party: the ranks `ahead` in a collective, or those that have `skipped` it."""
    reason = (
        f"different collectives: {format_ranks(observed.rank for observed in ahead)} {ahead[0].collective_label}; "
        f"{format_ranks(observed.rank for observed in skipped)} went on without it"
    )
    culprits = ahead if len(ahead) <= len(skipped) else skipped
    diagnosis = Diagnosis.with_others_waiting(live_ranks, "mismatched", culprits, [reason])
    return replace(diagnosis, one_rank_per_side=sorted({ahead[0].rank, skipped[0].rank}))
