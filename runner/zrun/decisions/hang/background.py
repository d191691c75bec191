"""Judges the collectives that another thread calls beside the training, as an asynchronous save does.

Such a collective blocks only its own thread, and a thread may enter one at any time. So it proves no hang. While it is
pending, an idle rank may well be waiting for its result, and the stall lasts until its group's timeout.
"""

from collections.abc import Sequence

from zrun.core.ipc.group_position import Background, GroupPosition
from zrun.core.strings.formatting import format_ranks_with
from zrun.decisions.hang.diagnosis import Diagnosis, ObservedRank


def pending_in_background(observed: ObservedRank) -> list[GroupPosition]:
    return [position for position in observed.group_positions if position.background is Background.PENDING]


def awaits_other_thread(diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank]) -> bool:
    """Return whether a rank of the diagnosis waits in a group that any rank has last used in the background."""
    groups = {position.group for observed in live_ranks for position in observed.group_positions if position.background}
    return any(
        position.is_inside_collective and position.group in groups
        for observed in diagnosis.culprits
        for position in observed.group_positions
    )


def find_background_signs(diagnosis: Diagnosis, live_ranks: Sequence[ObservedRank]) -> list[str]:
    """Describe the collectives in the background for which the culprits may be waiting."""
    if awaits_other_thread(diagnosis, live_ranks):
        return ["the ranks wait in a process group that another thread uses"]
    # A culprit that waits for its device, or in a collective of the training, is not waiting for a thread.
    ranks = [observed.rank for observed in live_ranks if pending_in_background(observed)]
    if ranks and diagnosis.unblocked_culprits:
        return [f"{format_ranks_with(ranks, 'has', 'have')} another thread in a collective, as in an asynchronous save"]
    return []
