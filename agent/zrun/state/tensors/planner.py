"""Plans which rank stores each shard, so that replicas are stored once and the load is balanced. Pure.

Rank 0 finds the ranks with equal shards (`Judge`), and tells each rank about its own. Each group of such ranks then
splits its shards by itself (`assign`). zrun.state.components.comparison carries the messages.

Tensors that are sharded alike form a *family*. A *holder* is a rank with one piece of each of them, and those shards
are one of its *units*. Holders of the same piece are *rivals*, whose contents are compared. Ranks are sent *packed*, as
[start, stop, step] ranges.

Say that ranks 0, 1 and 2 hold the same piece, and rank 2's content differs. Ranks 0 and 1 get the role _COMMON, and one
of them writes it. Rank 2 gets _OWN, and writes it under a name of its own. A buffer that DDP broadcasts has the tag
Replication.FIRST: its lowest holder writes it, and the others get _DROPPED.
"""

import heapq
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from zrun.core.compat import Self
from zrun.formats.checkpoint.catalog import pack_ranks, unpack_ranks
from zrun.formats.checkpoint.manifest import per_rank_name
from zrun.state.tensors.families import Holder, ShardMetadata, find_families
from zrun.watch.objects.shards import Replication

FEW_WRITERS: Final = 8
_BYTES_PER_WRITER: Final = 64 << 20
"""More than a few replicas write only if each gets this much, because a restore opens the file of every writer."""

_COMMON, _OWN, _DROPPED = range(3)
"""A shard is stored once for its equal holders, by each of them under its own name, or not at all."""
Verdict = list[Any]
"""[role, the packed ranks with equal content, all holders grouped by content]. Only the lowest holder gets groups."""


class Ranks(tuple[int, ...]):  # noqa: SLOT001 - a tuple's subclass can have no slots
    """A group of ranks that thousands of shards refer to. Unlike a plain tuple, it computes its hash only once."""

    packed: list[list[int]]
    _hash: int

    def __new__(cls, packed: list[list[int]]) -> Self:
        ranks = super().__new__(cls, unpack_ranks(packed))
        ranks.packed = packed
        ranks._hash = tuple.__hash__(ranks)
        return ranks

    def __hash__(self) -> int:
        return self._hash


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result for one rank, by index into its shards."""

    groups: list[list[Ranks]]
    """On the lowest rank that holds the shard, all its holders grouped by content. Empty on the others."""
    equal: list[Ranks]
    """The ranks whose shard was verified to equal this rank's, including this rank."""
    writes: dict[int, str]
    """The shards that this rank writes to a checkpoint, and under which name."""
    writers: list[tuple[int, ...]]
    """The ranks among the `equal` ones that write the shard to a checkpoint."""


@dataclass(frozen=True, slots=True)
class _Rivals:
    """The holders of the same piece of a family's tensors."""

    holders: list[Holder]
    tensors: int
    """How many tensors the family has."""
    primary: bool
    """Whether their dtype and whole shape are those of the family's lowest rank. If not, each stores its own copy."""


class Judge:
    """Rank 0's side. Call the methods in order; each takes and returns one item per rank.

    `patterns` and `places` are each rank's shard names and offsets, in the condensed form of families.py. Say that
    unit 0 of ranks 0 and 1 has the tensors `a` and `b`, and that their `b` differs:

    1. `shared` returns [[0], [0]], which asks both ranks for one digest of the whole unit.
    2. `disputed` gets [{"0": "x"}, {"0": "y"}]. They differ, so [[0], [0]] now asks for a digest of each shard.
    3. `verdicts` gets [{"0": ["a1", "b1"]}, {"0": ["a1", "b2"]}], in the order of the names. It gives `a` the role
       _COMMON on both ranks, and `b` _COMMON on rank 0 and _OWN on rank 1.
    """

    def __init__(self, patterns: Sequence[Any], places: Sequence[Any]) -> None:
        families, self.units = find_families(patterns, places)
        self._rivals: list[_Rivals] = []
        for family in families:
            by_place: dict[tuple[Any, ...], list[Holder]] = {}
            for holder in family.holders:
                # `piece[1:]` is the piece without its rank: its offsets and its shape.
                by_place.setdefault((holder.dtype, holder.shape, *holder.piece[1:]), []).append(holder)
            primary_form = family.holders[0].dtype, family.holders[0].shape
            self._rivals += [
                _Rivals(held, len(family.names), key[:2] == primary_form) for key, held in by_place.items()
            ]
        self._disputed: set[int] = set()
        """The indices in `_rivals` of those whose digests differ. `disputed` sets it for `verdicts`."""

    def shared(self) -> list[list[int]]:
        """The units that other ranks hold too. Buffers that DDP broadcasts are not compared."""
        return self._units_of(rivals for rivals in self._rivals if len(rivals.holders) > 1)

    def disputed(self, digests: Sequence[Mapping[str, str]]) -> list[list[int]]:
        """Return the units whose digests differ between their holders. `digests[rank][str(unit)]` is one digest."""
        self._disputed = {
            index
            for index, rivals in enumerate(self._rivals)
            if len({digests[holder.piece.rank].get(str(holder.unit)) for holder in rivals.holders}) > 1
        }
        return self._units_of(self._rivals[index] for index in self._disputed)

    def verdicts(self, digests: Sequence[Mapping[str, list[str]]]) -> list[dict[int, list[Verdict]]]:
        """For each unit, one verdict for all its shards or one for each."""
        by_rank: list[dict[int, list[Verdict]]] = [{} for _ in self.units]
        for index, rivals in enumerate(self._rivals):
            # A column has the holders' digests of one tensor. Without a dispute, one column stands for all.
            columns: list[tuple[str, ...]] = [("",) * len(rivals.holders)]
            if index in self._disputed:
                blank = [""] * rivals.tensors
                rows = [digests[holder.piece.rank].get(str(holder.unit), blank) for holder in rivals.holders]
                columns = list(zip(*rows, strict=True))

            # Tensors whose holders fall into the same groups share their verdicts.
            verdicts_by_grouping: dict[tuple[int, ...], list[Verdict]] = {}
            by_tensor = []
            for column in columns:
                # Number the digests as they first appear: ("a", "a", "b") becomes (0, 0, 1).
                numbers: dict[str, int] = {}
                grouping = tuple(numbers.setdefault(digest, len(numbers)) for digest in column)
                by_tensor.append(
                    verdicts_by_grouping.get(grouping)
                    or verdicts_by_grouping.setdefault(grouping, _judge(rivals, grouping))
                )

            if len(verdicts_by_grouping) == 1:
                by_tensor = by_tensor[:1]
            for position, holder in enumerate(rivals.holders):
                by_rank[holder.piece.rank][holder.unit] = [verdicts[position] for verdicts in by_tensor]
        return by_rank

    def _units_of(self, chosen: Iterable[_Rivals]) -> list[list[int]]:
        by_rank: list[list[int]] = [[] for _ in self.units]
        for rivals in chosen:
            for holder in rivals.holders:
                if holder.tag != Replication.FIRST:
                    by_rank[holder.piece.rank].append(holder.unit)
        return by_rank


def _judge(rivals: _Rivals, contents: Sequence[int]) -> list[Verdict]:
    """The verdict for each holder. `contents` is equal for equal shards, and 0 for the lowest holder's."""
    ranks_by_content: dict[int, list[int]] = {}
    for holder, content_number in zip(rivals.holders, contents, strict=True):
        if holder.tag != Replication.FIRST:
            ranks_by_content.setdefault(content_number, []).append(holder.piece.rank)
    packed = {content_number: pack_ranks(group) for content_number, group in ranks_by_content.items()}

    verdicts: list[Verdict] = []
    for holder, content_number in zip(rivals.holders, contents, strict=True):
        role = _OWN if content_number or not rivals.primary else _COMMON
        is_lowest = not verdicts
        if holder.tag == Replication.FIRST:
            if role == _COMMON and not is_lowest:
                role = _DROPPED
            verdicts.append([role, pack_ranks([holder.piece.rank]), []])
        else:
            verdicts.append([role, packed[content_number], list(packed.values()) if is_lowest else []])
    return verdicts


def assign(
    rank: int,
    shards: Sequence[ShardMetadata],
    verdicts: Sequence[Verdict],
    most_writers: int | None = None,
    preferred: range | None = None,
) -> Comparison:
    """One rank's side. All members of a group compute the same split: the largest shard goes to the least loaded.

    In a group with `preferred` ranks, only those write.
    """
    unpacked: dict[str, Ranks] = {}

    def ranks_of(packed: list[list[int]]) -> Ranks:
        return unpacked.get(str(packed)) or unpacked.setdefault(str(packed), Ranks(packed))

    # Many shards share one verdict, whose ranks are unpacked only once.
    distinct_verdicts = {id(verdict): verdict for verdict in verdicts}
    equal_and_groups = {
        key: (ranks_of(verdict[1]), [*map(ranks_of, verdict[2])]) for key, verdict in distinct_verdicts.items()
    }
    equal = [equal_and_groups[id(verdict)][0] for verdict in verdicts]

    writers: list[tuple[int, ...]] = [()] * len(shards)
    writes: dict[int, str] = {}
    common_shards_by_group: dict[Ranks, list[int]] = {}
    for index, (role, _, _) in enumerate(verdicts):
        if role == _OWN:
            writers[index] = equal[index]
            writes[index] = per_rank_name(shards[index].name, rank)
        elif role == _COMMON:
            common_shards_by_group.setdefault(equal[index], []).append(index)

    for group, indices in common_shards_by_group.items():
        sizes = {index: shards[index].bytes for index in indices}
        candidates = [member for member in preferred or () if member in group] or group
        writer_count = min(len(candidates), most_writers or max(FEW_WRITERS, sum(sizes.values()) // _BYTES_PER_WRITER))
        # A heap of (bytes assigned, rank). The writers are evenly spaced, to spread them over the nodes.
        loads = [(0, candidates[number * len(candidates) // writer_count]) for number in range(writer_count)]
        # Ties are broken by the shard's metadata without its tag, which is the same on all members.
        for index in sorted(indices, key=lambda index: (-sizes[index], shards[index][:5])):
            load, writer = loads[0]
            heapq.heapreplace(loads, (load + sizes[index], writer))
            writers[index] = (writer,)
            if writer == rank:
                writes[index] = shards[index].name
    return Comparison([equal_and_groups[id(verdict)][1] for verdict in verdicts], equal, writes, writers)
