"""Finds out, on rank 0, which ranks hold equal shards, so that a save stores those only once. Pure.

Comparing thousands of tensors one by one would take large messages. So tensors that are sharded alike form a *family*,
and all of one rank's shards of a family are a *unit*. Say that the family is `a` and `b`, and that ranks 0 and 2 both
hold the first half of each. That half is a *piece*, and the two ranks are its *holders*. Then:

1. `find_shared_units` asks both ranks for one digest of their whole unit.
2. If those differ, `find_differing_units` asks both for a digest of `a` and one of `b`.
3. If only `b` differs, `verdicts` has `a` written once, and has rank 2 write its own copy of `b`.

zrun.state.components.comparison carries the messages.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple

from zrun.formats.checkpoint.catalog import pack_ranks
from zrun.state.tensors.families import Family, Holder, find_families
from zrun.watch.objects.shards import Replication

PackedRanks = list[list[int]]
"""Ranks as [start, stop, step] ranges."""


class Role(IntEnum):
    """How a rank's shard is stored."""

    COMMON = 0
    """It equals the lowest holder's. One of the ranks with that content writes it for all."""
    OWN = 1
    """It differs, so the rank writes it under a name of its own."""
    DROPPED = 2
    """It is not written. DDP overwrites this buffer with a lower rank's, which that rank writes."""


class ShardVerdict(NamedTuple):
    """The instruction to a rank for one of its shards. It arrives there as a JSON list."""

    role: Role
    equal: PackedRanks
    """The ranks with the same content, including this one."""
    groups: list[PackedRanks]
    """All holders, grouped by content. Only the lowest holder gets them."""


@dataclass(frozen=True, slots=True)
class _Replicas:
    """The ranks that hold the same piece of a family's tensors, lowest first. Each holder names its rank's unit."""

    holders: list[Holder]
    tensor_count: int
    has_common_form: bool
    """Whether their dtype and whole shape are those of the family's lowest rank. If not, each stores its own copy."""


class Judge:
    """Leads one comparison. Call `find_shared_units`, `find_differing_units` and `verdicts` in this order.

    All arguments and results are lists with one item per rank. `patterns` and `places` are the names and offsets of
    the rank's shards. Each rank's units are numbered, and `units` has the number for each of its shards. Digests
    arrive as JSON, so their keys are those numbers as strings.
    """

    def __init__(self, patterns: Sequence[Any], places: Sequence[Any]) -> None:
        families, self.units = find_families(patterns, places)
        self._replicas = [replicas for family in families for replicas in _find_replicas(family)]
        self._differing: set[int] = set()
        """The indices in `_replicas` of those whose digests differ."""

    def find_shared_units(self) -> list[list[int]]:
        """Return the units that other ranks hold too."""
        return self._units_of(replicas for replicas in self._replicas if len(replicas.holders) > 1)

    def find_differing_units(self, digests: Sequence[Mapping[str, str]]) -> list[list[int]]:
        """Given one digest for each shared unit, return the units that differ between their holders."""
        self._differing = set()
        for index, replicas in enumerate(self._replicas):
            # A rank sends no digest of the buffers that DDP broadcasts, such as batch norm's, and counts as None.
            distinct_digests = {digests[holder.piece.rank].get(str(holder.unit)) for holder in replicas.holders}
            if len(distinct_digests) > 1:
                self._differing.add(index)
        return self._units_of(self._replicas[index] for index in self._differing)

    def verdicts(self, digests: Sequence[Mapping[str, list[str]]]) -> list[dict[int, list[ShardVerdict]]]:
        """Given the digest of each shard in the differing units, return the verdicts on all units.

        A unit gets one verdict for each shard, or a single one that applies to all.
        """
        by_rank: list[dict[int, list[ShardVerdict]]] = [{} for _ in self.units]
        for index, replicas in enumerate(self._replicas):
            if index in self._differing:
                by_tensor = _judge_each_tensor(replicas, digests)
            else:
                all_equal = [0] * len(replicas.holders)
                by_tensor = [_judge(replicas, all_equal)]

            for position, holder in enumerate(replicas.holders):
                by_rank[holder.piece.rank][holder.unit] = [by_holder[position] for by_holder in by_tensor]
        return by_rank

    def _units_of(self, chosen: Iterable[_Replicas]) -> list[list[int]]:
        """Return, for each rank, the units among `chosen` for which it must send digests."""
        by_rank: list[list[int]] = [[] for _ in self.units]
        for replicas in chosen:
            for holder in replicas.holders:
                # FIRST marks buffers that DDP broadcasts. The lowest rank's values will overwrite the others', so
                # they need no comparison.
                if holder.tag != Replication.FIRST:
                    by_rank[holder.piece.rank].append(holder.unit)
        return by_rank


def _find_replicas(family: Family) -> list[_Replicas]:
    """Group a family's holders by the piece that they hold."""
    by_piece: dict[tuple[Any, ...], list[Holder]] = {}
    for holder in family.holders:
        by_piece.setdefault((holder.dtype, holder.shape, holder.piece.offsets, holder.piece.shape), []).append(holder)

    lowest = family.holders[0]
    return [
        _Replicas(holders, len(family.names), has_common_form=(dtype, shape) == (lowest.dtype, lowest.shape))
        for (dtype, shape, _, _), holders in by_piece.items()
    ]


def _judge_each_tensor(replicas: _Replicas, digests: Sequence[Mapping[str, list[str]]]) -> list[list[ShardVerdict]]:
    """Return the holders' verdicts for each tensor, or only once if they are the same for all tensors."""
    not_compared = [""] * replicas.tensor_count  # for a holder of broadcast buffers
    digests_by_holder = [digests[holder.piece.rank].get(str(holder.unit), not_compared) for holder in replicas.holders]
    contents_by_tensor = [_number_contents(tensor_digests) for tensor_digests in zip(*digests_by_holder, strict=True)]

    # Many tensors differ between the same ranks, so each such case is judged only once.
    verdicts = {contents: _judge(replicas, contents) for contents in set(contents_by_tensor)}
    if len(verdicts) == 1:
        return list(verdicts.values())
    return [verdicts[contents] for contents in contents_by_tensor]


def _number_contents(digests: Sequence[str]) -> tuple[int, ...]:
    """Number the digests as they first appear: ("a", "a", "b") becomes (0, 0, 1)."""
    numbers = {digest: number for number, digest in enumerate(dict.fromkeys(digests))}
    return tuple(numbers[digest] for digest in digests)


def _judge(replicas: _Replicas, contents: Sequence[int]) -> list[ShardVerdict]:
    """Return each holder's verdict on one tensor.

    `contents` has a number for each holder, as from `_number_contents`. With (0, 0, 1), the first two holders have
    equal shards and get COMMON, and the third gets OWN.
    """
    ranks_by_content: dict[int, list[int]] = {}
    for holder, content in zip(replicas.holders, contents, strict=True):
        if holder.tag != Replication.FIRST:
            ranks_by_content.setdefault(content, []).append(holder.piece.rank)
    equal_ranks = {content: pack_ranks(ranks) for content, ranks in ranks_by_content.items()}

    verdicts: list[ShardVerdict] = []
    for holder, content in zip(replicas.holders, contents, strict=True):
        # Content 0 is the lowest holder's.
        role = Role.COMMON if content == 0 and replicas.has_common_form else Role.OWN
        is_lowest = holder is replicas.holders[0]
        if (
            holder.tag == Replication.FIRST
        ):  # a broadcast buffer was not compared, so no other rank is known to equal it
            if role is Role.COMMON and not is_lowest:
                role = Role.DROPPED
            verdicts.append(ShardVerdict(role, equal=pack_ranks([holder.piece.rank]), groups=[]))
        else:
            verdicts.append(
                ShardVerdict(role, equal=equal_ranks[content], groups=list(equal_ranks.values()) if is_lowest else [])
            )
    return verdicts
