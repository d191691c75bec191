"""Groups tensors that are sharded alike, so that planning a save costs little more for thousands than for one. Pure.

Say that two ranks each hold half of `q` and `k`, both of shape [8, 4], and half of `bias`, of shape [8].

1. Each rank sorts its shards into *classes*, whose members differ only in their names: {q, k} and {bias}. It sends
   rank 0 the shapes and offsets once per class (`condense`).
2. Rank 0 finds the *families*, which are the tensors that share a class on every rank (`find_families`). Here those are
   {q, k} and {bias} again. If a third rank held `q` but not `k`, each would be a family of its own.

One plan then serves a whole family. A rank's shards of one family and class, such as its halves of `q` and `k`, are
called a *unit*.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from zrun.core.errors import CheckpointError
from zrun.formats.checkpoint.catalog import Catalog, Listing, Piece, Run, Sizes, find_runs
from zrun.formats.checkpoint.safetensors import ITEM_BYTES
from zrun.restart.models.byte_view import dtype_name
from zrun.watch.objects.shards import Shard

PER_RANK: Final = "per-rank"
"""The tag of a shard that is stored as its rank's own copy. Other stored shards have an empty tag."""


class ShardMetadata(NamedTuple):
    """`shape` is that of the whole tensor, and `local` that of the shard. Shards with different tags are kept apart."""

    name: str
    dtype: str
    shape: Sizes
    offsets: Sizes
    local: Sizes
    tag: str

    @property
    def bytes(self) -> int:
        return math.prod(self.local) * ITEM_BYTES.get(self.dtype, 1)


class Pattern(NamedTuple):
    """A rank's classes without their offsets, so that it is the same on most ranks."""

    names: list[str]
    classes: list[int]
    """The number of each name's class."""
    kinds: list[tuple[str, Sizes, str]]
    """The dtype, whole shape and tag of each class."""


class Holder(NamedTuple):
    """One rank's shard of every tensor in a family. `unit` is the number of that unit among the rank's units."""

    piece: Piece
    dtype: str
    shape: Sizes
    tag: str
    unit: int


@dataclass(frozen=True, slots=True)
class Family:
    """`names` are sorted, and `holders` are in the order of their ranks."""

    names: list[str]
    holders: list[Holder]


def describe_shard(shard: Shard) -> ShardMetadata:
    """Return a shard's metadata, whose tag says how the shard is replicated across the ranks.

    Raises CheckpointError for a dtype that cannot be stored.
    """
    dtype = dtype_name(shard.local.dtype, shard.name)
    return ShardMetadata(shard.name, dtype, shard.shape, shard.offsets, tuple(shard.local.shape), shard.copies.value)


def condense(shards: Sequence[ShardMetadata]) -> tuple[Pattern, list[tuple[Sizes, Sizes]]]:
    """Return one rank's pattern, and its *places*: the offsets and the local shape of each class.

    In the module's example, rank 1 has the names [q, k, bias] and the classes [0, 0, 1]. Its places are
    ((4, 0), (4, 4)) for class 0, and ((4,), (4,)) for class 1. Rank 0 has the same pattern, but offsets of 0.
    """
    class_numbers: dict[tuple[Any, ...], int] = {}
    pattern = Pattern(names=[], classes=[], kinds=[])
    places = []
    for shard in shards:
        without_name = shard[1:]
        if without_name not in class_numbers:
            class_numbers[without_name] = len(class_numbers)
            pattern.kinds.append((shard.dtype, shard.shape, shard.tag))
            places.append((shard.offsets, shard.local))
        pattern.names.append(shard.name)
        pattern.classes.append(class_numbers[without_name])
    return pattern, places


@dataclass(eq=False, slots=True)
class _RankGroup:
    """The ranks with one pattern, such as those of a pipeline stage. They all number their units alike."""

    pattern: Pattern
    ranks: list[int] = field(default_factory=list)
    units: dict[tuple[int, int], int] = field(default_factory=dict)
    """The number of each unit, by the numbers of its family and its class."""

    def add_unit(self, family_number: int, class_number: int) -> int:
        """Give a unit the next free number, unless it has one, and return its number."""
        return self.units.setdefault((family_number, class_number), len(self.units))

    def holders(self, class_number: int, unit: int, places: Sequence[Any]) -> Iterator[Holder]:
        dtype, sizes, tag = self.pattern.kinds[class_number]
        shape = tuple(sizes)
        for rank in self.ranks:
            offsets, local = places[rank][class_number]
            yield Holder(Piece(rank, tuple(offsets), tuple(local)), dtype, shape, tag, unit)

    def unit_of_each_shard(self, family_numbers: dict[str, int]) -> list[int]:
        shards = zip(self.pattern.names, self.pattern.classes, strict=True)
        return [self.units[family_numbers[name], class_number] for name, class_number in shards]


_Membership = tuple[_RankGroup, int]
"""Says that these ranks hold a tensor, in the class of this number."""


def find_families(patterns: Sequence[Any], places: Sequence[Any]) -> tuple[list[Family], list[list[int]]]:
    """Return the families, and for each rank the unit of each of its shards.

    The arguments have each rank's results of `condense`, as JSON. Equal patterns should be one object, because they are
    grouped by identity.
    """
    groups: dict[int, _RankGroup] = {}
    for rank, pattern in enumerate(patterns):
        if id(pattern) not in groups:
            groups[id(pattern)] = _RankGroup(Pattern(*pattern))
        groups[id(pattern)].ranks.append(rank)

    families: list[Family] = []
    for family_number, (memberships, names) in enumerate(_group_names(groups.values()).items()):
        holders: list[Holder] = []
        for group, class_number in memberships:
            unit = group.add_unit(family_number, class_number)
            holders += group.holders(class_number, unit, places)
        families.append(Family(names, sorted(holders, key=lambda holder: holder.piece.rank)))

    family_numbers = {name: number for number, family in enumerate(families) for name in family.names}
    units_by_pattern = {pattern_id: group.unit_of_each_shard(family_numbers) for pattern_id, group in groups.items()}
    return families, [units_by_pattern[id(pattern)] for pattern in patterns]


def _group_names(groups: Iterable[_RankGroup]) -> dict[tuple[_Membership, ...], list[str]]:
    """Return the sorted names of each family, by the memberships that they have in common."""
    memberships: dict[str, list[_Membership]] = {}
    for group in groups:
        for name, class_number in zip(group.pattern.names, group.pattern.classes, strict=True):
            memberships.setdefault(name, []).append((group, class_number))

    names: dict[tuple[_Membership, ...], list[str]] = {}
    for name in sorted(memberships):
        names.setdefault(tuple(memberships[name]), []).append(name)
    return names


def build_catalog(patterns: Sequence[Any], places: Sequence[Any]) -> Catalog:
    """Return a checkpoint's table of which rank stores which piece of each tensor.

    The arguments are as for `find_families`. Raises CheckpointError if the ranks contradict each other.
    """
    families, _ = find_families(patterns, places)
    shared: dict[str, Listing] = {}
    per_rank: dict[str, list[Listing]] = {}
    # A layout is a list of pieces, compressed into runs. Equal layouts are stored once, and referred to by number.
    layouts: dict[tuple[Run, ...], int] = {}
    for family in families:
        pieces_by_kind: dict[tuple[str, str, Sizes], list[Piece]] = {}
        for holder in family.holders:
            pieces_by_kind.setdefault((holder.tag, holder.dtype, holder.shape), []).append(holder.piece)

        for (tag, dtype, shape), pieces in pieces_by_kind.items():
            layout = tuple(find_runs(pieces))
            if layout not in layouts:
                layouts[layout] = len(layouts)
            listing = Listing(dtype, list(shape), layouts[layout])
            for name in family.names:
                # The ranks' own copies may differ in dtype or shape. A shared tensor can have only one listing.
                if tag == PER_RANK:
                    per_rank.setdefault(name, []).append(listing)
                elif shared.setdefault(name, listing) is not listing:
                    raise CheckpointError(f"{name} has a different dtype or shape on another rank")
    return Catalog(dict(sorted(shared.items())), dict(sorted(per_rank.items())), [list(runs) for runs in layouts])
