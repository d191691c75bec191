"""The exchanges in which ranks learn who holds equal shards, and in which rank 0 learns who stores what.

A rank sends and receives only what concerns its own shards. zrun.state.tensors.planner makes the decisions.

A *part* is what one rank holds (zrun.state.parts). A *unit* is a set of its shards that are distributed alike, and are
compared together to keep the messages small (zrun.state.tensors.families).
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
from zrun.state.tensors.planner import Comparison, assign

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

    `parts.collect` sends to rank 0, and `parts.answer` returns what its `Judge` replies. Their lists have an item for
    each part, and in a running job a rank has only one.
    """
    # Round 1: from the shards' names, shapes and offsets, the judge forms units, and says which ones others hold too.
    judge = cache(partial(Judge, *_collect(parts, shards)))  # only rank 0 calls this
    unit_numbers = parts.answer(lambda: judge().units)
    own = [_Part(part_shards, numbers) for part_shards, numbers in zip(shards, unit_numbers, strict=True)]
    shared = parts.answer(lambda: judge().shared())
    digests = digests_of([part.indices_in(units) for part, units in zip(own, shared, strict=True)])
    for part, part_digests in zip(own, digests, strict=True):
        part.digests = part_digests

    # Round 2: one digest for each shared unit shows the units that differ between parts.
    summaries = parts.collect([part.summaries(units) for part, units in zip(own, shared, strict=True)])
    disputed = parts.answer(lambda: judge().disputed(summaries))

    # Round 3: one digest for each shard of those units gives the verdicts, on who holds equal content.
    details = parts.collect([part.details(units) for part, units in zip(own, disputed, strict=True)])
    answers = parts.answer(lambda: judge().verdicts(details))
    return [
        assign(number, part.shards, part.verdicts_by_shard(answer), most_writers, preferred)
        for number, part, answer in zip(parts.own, own, answers, strict=True)
    ]


class _Part:
    """The shards of one part, grouped into units."""

    def __init__(self, shards: Sequence[ShardMetadata], unit_numbers: Sequence[int]) -> None:
        self.shards = shards
        self.digests: Mapping[int, str] = {}
        """By a shard's index."""
        self._members: dict[int, list[int]] = {}
        """The indices of each unit's shards, in the order of their names."""
        for index in sorted(range(len(shards)), key=lambda index: shards[index].name):
            self._members.setdefault(unit_numbers[index], []).append(index)

    def indices_in(self, units: list[int]) -> list[int]:
        return [index for unit in units for index in self._members[unit]]

    def details(self, units: list[int]) -> dict[int, list[str]]:
        return {unit: [self.digests[index] for index in self._members[unit]] for unit in sorted(units)}

    def summaries(self, units: list[int]) -> dict[int, str]:
        return {unit: _summary(digests) for unit, digests in self.details(units).items()}

    def verdicts_by_shard(self, answer: Mapping[str, list[Any]]) -> list[Any]:
        """The `answer` has for each unit either one verdict for all its shards, or one for each."""
        by_index: dict[int, Any] = {}
        for unit, verdicts in answer.items():
            by_index.update(zip(self._members[int(unit)], cycle(verdicts)))
        return [by_index[index] for index in range(len(self.shards))]


def stored_as(shard: ShardMetadata, name: str) -> ShardMetadata | None:
    """A shard that is written under `name`, as the catalog lists it. None for an empty part of a tensor."""
    if 0 in shard.local and 0 not in shard.shape:
        return None
    # A shard gets another name if it is stored separately for its rank.
    return shard._replace(tag="" if name == shard.name else PER_RANK)


def collect_catalog(parts: Parts, stored: Sequence[Sequence[ShardMetadata]]) -> Callable[[], Catalog]:
    """Send rank 0 the list of stored shards. Collective.

    On rank 0, call the result to build the catalog. That may raise CheckpointError.
    """
    return partial(build_catalog, *_collect(parts, [sorted(own) for own in stored]))


def _collect(parts: Parts, shards: Sequence[Sequence[ShardMetadata]]) -> tuple[list[object], list[object]]:
    """Send rank 0 the shards' metadata in two halves: names and whole shapes, and then each part's offsets."""
    condensed = [condense(own) for own in shards]
    return parts.collect([pattern for pattern, _ in condensed]), parts.collect([places for _, places in condensed])


def _summary(digests: Sequence[str]) -> str:
    return hashlib.sha256(" ".join(digests).encode()).hexdigest()[:32]
