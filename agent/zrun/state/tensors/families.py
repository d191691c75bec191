"""Condenses the shards of all ranks, so that planning costs little more for thousands of tensors than for one. Pure.

A model has many tensors of few shapes, and a rank holds the same part of all those of one shape. It therefore describes
its shards as a *pattern*, which sorts the names into classes and is the same on most ranks, and one *place* per class.
Tensors that share a class in every pattern form a *family*. They have the same holders, so one plan serves them all.

A *unit* is one rank's shards of one family and class. Ranks compare their shards a unit at a time.

For example, two ranks each hold half of `q` and `k`, both of shape [8, 4], and half of `bias`, of shape [8]:

    pattern, on both ranks    q and k are in class 0, and bias is in class 1
    places of rank 1          class 0 has offsets (4, 0) and size (4, 4); class 1 has offsets (4,) and size (4,)
    families                  {k, q} and {bias}, each with two holders
    units of rank 1           its halves of k and q; its half of bias

The *catalog* is the table in a checkpoint that says which rank stores which piece of each tensor.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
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
    """Tagged with its replication. Raises CheckpointError for a dtype that cannot be stored."""
    dtype = dtype_name(shard.local.dtype, shard.name)
    return ShardMetadata(shard.name, dtype, shard.shape, shard.offsets, tuple(shard.local.shape), shard.copies.value)


def condense(shards: Sequence[ShardMetadata]) -> tuple[Any, Any]:
    """Return one rank's pattern and places, as JSON.

    The pattern is [the shards' names, the class of each, the (dtype, shape, tag) of each class]. A place is the
    (offsets, local shape) of a class.
    """
    classes: dict[tuple[Any, ...], int] = {}
    # Shards are in one class if they agree in every field but the name.
    class_numbers = [classes.setdefault(shard[1:], len(classes)) for shard in shards]
    kinds = [(dtype, shape, tag) for dtype, shape, _, _, tag in classes]
    return [[shard.name for shard in shards], class_numbers, kinds], [
        (offsets, local) for _, _, offsets, local, _ in classes
    ]


def find_families(patterns: Sequence[Any], places: Sequence[Any]) -> tuple[list[Family], list[list[int]]]:
    """Return the families, and for each rank the unit of each of its shards.

    Both arguments have one result of `condense` per rank. Patterns are grouped by identity, so equal ones should be one
    object. Ranks differ in their patterns if they hold different tensors, as two pipeline stages do:

        tensor    in pattern 0    in pattern 1    signature, the flattened (pattern, class) pairs
        q, k      class 0         absent          [0, 0]
        embed     class 1         class 0         [0, 1, 1, 0]

    Equal signatures make a family. So the first stage has the units {k, q} and {embed}, and the second only {embed}.
    """
    ranks_by_pattern: dict[int, list[int]] = {}
    for rank, pattern in enumerate(patterns):
        ranks_by_pattern.setdefault(id(pattern), []).append(rank)
    rank_groups = list(ranks_by_pattern.values())

    signatures: dict[str, list[int]] = {}
    for pattern_number, group in enumerate(rank_groups):
        shard_names, shard_classes, _ = patterns[group[0]]
        for name, class_number in zip(shard_names, shard_classes, strict=True):
            signatures.setdefault(name, []).extend((pattern_number, class_number))
    names_by_signature: dict[tuple[int, ...], list[str]] = {}
    for name in sorted(signatures):
        names_by_signature.setdefault(tuple(signatures[name]), []).append(name)

    # Each pair in a signature makes all ranks with that pattern holders of the family.
    families: list[Family] = []
    # For each pattern, the number of each unit, by (family number, class number).
    units: list[dict[tuple[int, int], int]] = [{} for _ in rank_groups]
    for signature, members in names_by_signature.items():
        holders: list[Holder] = []
        for pattern_number, class_number in zip(signature[::2], signature[1::2], strict=True):
            unit = units[pattern_number].setdefault((len(families), class_number), len(units[pattern_number]))
            _, _, kinds = patterns[rank_groups[pattern_number][0]]
            holders += _holders(rank_groups[pattern_number], kinds[class_number], places, class_number, unit)
        families.append(Family(members, sorted(holders, key=lambda holder: holder.piece.rank)))

    # Look up each shard's unit, once for all ranks with the same pattern.
    family_of = {name: index for index, family in enumerate(families) for name in family.names}
    by_pattern: dict[int, list[int]] = {}
    for (pattern_id, group), pattern_units in zip(ranks_by_pattern.items(), units, strict=True):
        shard_names, shard_classes, _ = patterns[group[0]]
        by_pattern[pattern_id] = [
            pattern_units[family_of[name], class_number]
            for name, class_number in zip(shard_names, shard_classes, strict=True)
        ]
    return families, [by_pattern[id(pattern)] for pattern in patterns]


def _holders(ranks: list[int], kind: Any, places: Sequence[Any], index: int, unit: int) -> Iterator[Holder]:
    """Yield each rank as a holder of the class `index`, whose `kind` is (dtype, whole shape, tag)."""
    dtype, sizes, tag = kind
    shape = tuple(sizes)
    for rank in ranks:
        offsets, local = places[rank][index]
        yield Holder(Piece(rank, tuple(offsets), tuple(local)), dtype, shape, tag, unit)


def build_catalog(patterns: Sequence[Any], places: Sequence[Any]) -> Catalog:
    """The catalog of the shards that the ranks store. Raises CheckpointError if they contradict each other."""
    shared: dict[str, Listing] = {}
    per_rank: dict[str, list[Listing]] = {}
    # A layout is a list of pieces, compressed into runs. Equal layouts are stored once, and referred to by number.
    layouts: dict[tuple[Run, ...], int] = {}
    for family in find_families(patterns, places)[0]:
        pieces_by_kind: dict[tuple[str, str, Sizes], list[Piece]] = {}
        for holder in family.holders:
            pieces_by_kind.setdefault((holder.tag, holder.dtype, holder.shape), []).append(holder.piece)
        for (tag, dtype, shape), pieces in pieces_by_kind.items():
            listing = Listing(dtype, list(shape), layouts.setdefault(tuple(find_runs(pieces)), len(layouts)))
            for name in family.names:
                if tag == PER_RANK:
                    per_rank.setdefault(name, []).append(listing)
                elif shared.setdefault(name, listing) is not listing:
                    raise CheckpointError(f"{name} has a different dtype or shape on another rank")
    return Catalog(dict(sorted(shared.items())), dict(sorted(per_rank.items())), [list(runs) for runs in layouts])
