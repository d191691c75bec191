"""Finds the shards that are equal on several ranks, so that a save stores each of them only once.

Each rank sends rank 0 what it knows of its own shards. There a `Judge` (zrun.state.tensors.planner) compares them, and
each rank gets back only what concerns it.

A *part* is the state of one rank. In a running job, each process holds one part, so all the lists "for each part"
below have one item. `Parts` carries the messages to and from rank 0.

A *unit* is a set of a part's shards that are distributed alike, such as the weights that DDP replicates. They are
compared together to keep the messages small.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from itertools import cycle
from typing import Any

from zrun.formats.checkpoint.catalog import Catalog
from zrun.state.parts import Parts
from zrun.state.tensors.families import PER_RANK, ShardMetadata, build_catalog, condense
from zrun.state.tensors.judge import Judge
from zrun.state.tensors.planner import Comparison, assign_writers

Digests = Callable[[list[list[int]]], Sequence[Mapping[int, str]]]
"""Given the indices of each part's shards that others hold too, returns their digests. Called on all ranks."""


def compare_parts(
    parts: Parts,
    shards: Sequence[Sequence[ShardMetadata]],
    digests_of: Digests,
    most_writers: int | None = None,
    preferred: range | None = None,
) -> list[Comparison]:
    """Return, for each of this rank's parts, who holds equal shards and who writes them. Collective.

    The shards' tags say how they are replicated. `most_writers` limits how many ranks share the writing of equal
    shards, and `preferred` has the ranks to choose for that if possible.
    """
    # Round 1: from the shards' names, shapes and offsets, the judge forms units, and says which ones others hold too.
    patterns, places = _collect_metadata(parts, shards)
    # The Judge is created lazily, inside `compute_and_scatter`, so that all ranks get an error that it raises.
    judge = cache(partial(Judge, patterns, places))
    unit_numbers = parts.compute_and_scatter(lambda: judge().units)
    own_parts = [_Part(part_shards, numbers) for part_shards, numbers in zip(shards, unit_numbers, strict=True)]
    shared_units = parts.compute_and_scatter(lambda: judge().find_shared_units())
    digests = digests_of([part.indices_in(units) for part, units in zip(own_parts, shared_units, strict=True)])
    for part, part_digests in zip(own_parts, digests, strict=True):
        part.digests = part_digests

    # Round 2: one digest for each shared unit shows the units that differ between parts.
    unit_digests = parts.collect(
        [part.unit_digests(units) for part, units in zip(own_parts, shared_units, strict=True)]
    )
    differing_units = parts.compute_and_scatter(lambda: judge().find_differing_units(unit_digests))

    # Round 3: one digest for each shard of those units. A shard's *verdict* then says which parts hold equal content.
    shard_digests = parts.collect(
        [part.shard_digests(units) for part, units in zip(own_parts, differing_units, strict=True)]
    )
    answers = parts.compute_and_scatter(lambda: judge().verdicts(shard_digests))
    return [
        assign_writers(number, part.shards, part.verdicts_by_shard(answer), most_writers, preferred)
        for number, part, answer in zip(parts.own_parts, own_parts, answers, strict=True)
    ]


class _Part:
    """The shards of one part, grouped into units."""

    def __init__(self, shards: Sequence[ShardMetadata], unit_numbers: Sequence[int]) -> None:
        self.shards = shards
        self.digests: Mapping[int, str] = {}
        """By a shard's index."""
        self._indices_by_unit: dict[int, list[int]] = {}
        """The indices of each unit's shards, in the order of their names."""
        for index in sorted(range(len(shards)), key=lambda index: shards[index].name):
            self._indices_by_unit.setdefault(unit_numbers[index], []).append(index)

    def indices_in(self, units: list[int]) -> list[int]:
        return [index for unit in units for index in self._indices_by_unit[unit]]

    def shard_digests(self, units: list[int]) -> dict[int, list[str]]:
        return {unit: [self.digests[index] for index in self._indices_by_unit[unit]] for unit in sorted(units)}

    def unit_digests(self, units: list[int]) -> dict[int, str]:
        return {unit: _combine_digests(digests) for unit, digests in self.shard_digests(units).items()}

    def verdicts_by_shard(self, answer: Mapping[str, list[Any]]) -> list[Any]:
        """Turn the judge's verdicts by unit into a list with one for each shard."""
        by_index: dict[int, Any] = {}
        for unit, verdicts in answer.items():
            # A unit has a verdict for each of its shards, or a single one, which `cycle` repeats for all.
            by_index.update(zip(self._indices_by_unit[int(unit)], cycle(verdicts)))
        return [by_index[index] for index in range(len(self.shards))]


def stored_as(shard: ShardMetadata, name: str) -> ShardMetadata | None:
    """Return the catalog's entry for a shard that is written under `name`, or None if it has nothing to store."""
    # A tensor of 2 rows on 4 ranks leaves two of them with nothing to store. A tensor that is empty as a whole is kept.
    if 0 in shard.local and 0 not in shard.shape:
        return None
    # `name` differs if the shard is stored separately for its rank, as in `running_mean#rank-3`.
    return shard._replace(tag="" if name == shard.name else PER_RANK)


def collect_catalog(parts: Parts, stored: Sequence[Sequence[ShardMetadata]]) -> Callable[[], Catalog]:
    """Send rank 0 the stored shards, for the checkpoint's *catalog* of which rank stores what. Collective.

    On rank 0, call the result to build the catalog. That may raise CheckpointError.
    """
    return partial(build_catalog, *_collect_metadata(parts, [sorted(part_shards) for part_shards in stored]))


def _collect_metadata(parts: Parts, shards: Sequence[Sequence[ShardMetadata]]) -> tuple[list[object], list[object]]:
    """Send rank 0 each part's *pattern* (names, dtypes and whole shapes) and *places* (offsets and local shapes)."""
    condensed = [condense(part_shards) for part_shards in shards]
    return parts.collect([pattern for pattern, _ in condensed]), parts.collect([places for _, places in condensed])


def _combine_digests(digests: Sequence[str]) -> str:
    return hashlib.sha256(" ".join(digests).encode()).hexdigest()[:32]
