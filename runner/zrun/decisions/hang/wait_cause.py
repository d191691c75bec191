"""The input and the result of the search for why ranks wait in collectives (wait_graph.py and mismatches.py).

A `GroupPosition` is a rank's newest collective in one group, numbered by `sequence`. If that is #8, its fields are:

    Unfinished        is_inside_collective    oldest_unfinished    first_unfinished
    none              False                   None                 #8
    #8                True                    None                 #8
    #6, #7 and #8     True                    #6                   #6
    #8, overtaken     False                   #8                   #8

A collective is *overtaken* if the rank has since finished a later one in another group, as with `async_op=True`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from zrun.core.ipc.group_position import GroupPosition
from zrun.core.strings.formatting import format_ranks

_MAX_SIDES: Final = 4
Standings = Mapping[int, Sequence[GroupPosition]]
"""Each rank's position in every process group that it has used."""


@dataclass(frozen=True, slots=True)
class WaitCause:
    """The cause of a wait.

    `kind` is one of:

        not-arrived             the culprits are in no collective, while others wait for them
        behind                  the culprits are stuck in another collective, while others wait for them
        deadlock                the culprits wait for each other in a cycle
        mismatched              the culprits have called collectives that do not fit together
        stalled-in-collective   all members have arrived, and yet the collective does not finish
        inconclusive            the heartbeats do not show who is at fault
    """

    kind: str
    culprits: tuple[int, ...]
    because: tuple[str, ...]
    """The evidence, as lines for the user."""
    certain: bool = False
    """In a deadlock or mismatch, every culprit is blocked until the others arrive."""
    one_rank_per_side: tuple[int, ...] = ()
    """Set in a deadlock or mismatch. A side, or *party*, is the ranks that agree, such as all that call broadcast."""


def split_into_parties(
    positions: Mapping[int, GroupPosition], key: Callable[[GroupPosition], str]
) -> dict[str, list[int]]:
    """Return the ranks for each value of `key`, such as `{"all_reduce": [0, 1], "broadcast": [2]}`."""
    ranks_by_label: dict[str, list[int]] = {}
    for rank, position in sorted(positions.items()):
        ranks_by_label.setdefault(key(position), []).append(rank)
    return ranks_by_label


def first_rank_of_each(parties: Mapping[str, Sequence[int]]) -> tuple[int, ...]:
    return tuple(ranks[0] for ranks in parties.values())[:_MAX_SIDES]


def format_parties(ranks_by_label: Mapping[str, Sequence[int]]) -> str:
    return "; ".join(f"{format_ranks(ranks)} {label}" for label, ranks in ranks_by_label.items())
