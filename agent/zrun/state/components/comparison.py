"""The exchanges in which ranks learn who holds equal shards, and in which rank 0 learns who stores what.

A rank sends and receives only what concerns its own shards. zrun.state.tensors.planner makes the decisions.

A *part* is what one rank holds (zrun.state.parts). A *unit* is a set of its shards that are distributed alike, and are
compared together to keep the messages small (zrun.state.tensors.families).
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial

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

    Rank 0's `Judge` leads three rounds. `parts.collect` sends to rank 0, and `parts.answer` returns its reply:

        each part sends                                 rank 0 replies with
        the names, shapes and offsets of its shards     each shard's unit, and the units that other parts hold too
        one digest for each of those shared units       the disputed units, whose digests differ between parts
        one digest for each shard of a disputed unit    verdicts: who holds equal content, and how it is stored

    In a running job, a rank has only its own part, so the outer lists have one item.
    """
    # Only rank 0 ever builds the judge, inside `parts.answer`.
    judge = cache(partial(Judge, *_collect(parts, shards)))
    # For each part, `units` has {unit: indices of its shards}, and `shared` the units that other parts hold too.
    units = [
        _members(part_shards, unit_numbers)
        for part_shards, unit_numbers in zip(shards, parts.answer(lambda: judge().units), strict=True)
    ]
    shared = parts.answer(lambda: judge().shared())
    digests = digests_of(
        [
            [index for unit in asked for index in part_units[unit]]
            for part_units, asked in zip(units, shared, strict=True)
        ]
    )

    def listed(asked: Sequence[list[int]]) -> list[dict[int, list[str]]]:
        """Return, for each part, the digests of the shards in each unit that rank 0 has `asked` for."""
        return [
            {unit: [sums[index] for index in part_units[unit]] for unit in sorted(chosen)}
            for part_units, sums, chosen in zip(units, digests, asked, strict=True)
        ]

    # First one digest for each unit, and then one for each shard of the units that differ.
    summaries = parts.collect([{unit: _summary(sums) for unit, sums in by_unit.items()} for by_unit in listed(shared)])
    details = parts.collect(listed(parts.answer(lambda: judge().disputed(summaries))))
    answers = parts.answer(lambda: judge().verdicts(details))

    comparisons = []
    for part, part_shards, members, answer in zip(parts.own, shards, units, answers, strict=True):
        # A unit has either one verdict for all its shards, or one for each.
        verdicts = {
            index: unit_verdicts[number % len(unit_verdicts)]
            for unit, unit_verdicts in answer.items()
            for number, index in enumerate(members[int(unit)])
        }
        comparisons.append(
            assign(part, part_shards, [verdicts[index] for index in range(len(part_shards))], most_writers, preferred)
        )
    return comparisons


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


def _members(shards: Sequence[ShardMetadata], units: Sequence[int]) -> dict[int, list[int]]:
    """The indices of each unit's shards, in the order of their names."""
    members: dict[int, list[int]] = {}
    for index in sorted(range(len(shards)), key=lambda index: shards[index].name):
        members.setdefault(units[index], []).append(index)
    return members


def _summary(digests: Sequence[str]) -> str:
    return hashlib.sha256(" ".join(digests).encode()).hexdigest()[:32]
