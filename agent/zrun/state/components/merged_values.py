"""Merges the values of all ranks. The first holder's value is shared, and differing ones are stored by rank.

*Values* are the JSON side of a state: all but its tensors. A *part* is what one rank holds, or held in a snapshot, and
has that rank's number. A process that writes other ranks' snapshots to disk handles several parts.

`parts.collect` sends one item for each part to rank 0. `parts.compute_and_scatter` runs a function on rank 0, and
returns to each part its item of the result.

Parts with the same keys form a group, such as the ranks of one pipeline stage. Only its first part sends all its
values; the others send those that differ.
"""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

from zrun.formats.checkpoint.manifest_encoding import HOLDERS
from zrun.state.parts import Parts
from zrun.state.tensors import placement
from zrun.state.tensors.rank_values import RANKS

Values = dict[str, Any]


def sha(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, separators=(",", ":")).encode()).hexdigest()


def collect_values(parts: Parts, values: Sequence[Values], strategy: str) -> Callable[[], Values]:
    """Send rank 0 the `values` of this rank's parts. Collective. On rank 0, call the result to merge them."""
    # Each part sends a digest of its keys, and one of its values.
    digests = parts.collect([[sha(sorted(part_values))[:32], sha(part_values)[:32]] for part_values in values])
    groups: dict[str, list[int]] = {}
    for part, (keys_digest, _) in enumerate(digests if parts.consensus.rank == 0 else ()):
        groups.setdefault(keys_digest, []).append(part)

    def firsts() -> list[int]:
        """Return, for each part, the first part of its group. Only rank 0 calls this."""
        return [groups[keys_digest][0] for keys_digest, _ in digests]

    # Each part learns whether it is the first of its group, and if so sends all its values.
    first_flags = parts.compute_and_scatter(lambda: [part == first for part, first in enumerate(firsts())])
    values_of_firsts = parts.collect(
        [part_values if is_first else None for part_values, is_first in zip(values, first_flags, strict=True)]
    )

    # A part that differs from its group's first gets the values of that one, and answers with the differences.
    baselines = parts.compute_and_scatter(
        lambda: [
            None if digests[part] == digests[first] else values_of_firsts[first] for part, first in enumerate(firsts())
        ]
    )
    changes = parts.collect(
        [
            _differing(part_values, baseline) if baseline else {}
            for part_values, baseline in zip(values, baselines, strict=True)
        ]
    )
    return lambda: merge([(values_of_firsts[group[0]], group) for group in groups.values()], strategy, changes)


def merge(groups: Sequence[tuple[Values, Sequence[int]]], strategy: str, changes: Sequence[Values] = ()) -> Values:
    """Return the values that a manifest stores for all ranks.

    `groups` pairs values with the ranks that have them, ordered by their lowest rank. `changes` has each rank's
    exceptions from its group's values. In the result, RANKS has what a rank does not share with the others, and HOLDERS
    has the ranks of each key that some ranks lack.

    For example, if rank 0 has {"a": 1} and rank 1 has {"a": 2, "b": 3}, the result is:

        {"a": 1, "b": 3, RANKS: {"1": {"a": 2}}, HOLDERS: {"b": [1]}}
    """
    shared: Values = {}
    exceptions_by_rank: dict[int, Values] = {}
    for values, ranks in groups:
        for key, value in values.items():
            shared.setdefault(key, value)
        differing = _differing(values, shared)
        for rank in ranks:
            exceptions = differing
            if changes and changes[rank]:
                exceptions = _differing(differing | changes[rank], shared)
            if exceptions:
                exceptions_by_rank[rank] = exceptions

    if exceptions_by_rank:
        shared[RANKS] = {str(rank): exceptions_by_rank[rank] for rank in sorted(exceptions_by_rank)}
    if holders := _holders(groups, strategy):
        shared[HOLDERS] = holders
    return shared


def _holders(groups: Sequence[tuple[Values, Sequence[int]]], strategy: str) -> dict[str, list[int]]:
    """Return, for each key that some ranks lack, the ranks that have it."""
    groups_by_key: dict[str, list[int]] = {}
    for number, (values, _) in enumerate(groups):
        for key in values:
            groups_by_key.setdefault(key, []).append(number)

    @cache  # many keys have the same holders
    def ranks_of(*numbers: int) -> list[int]:
        return sorted(rank for number in numbers for rank in groups[number][1])

    # These strategies spread one optimizer's state over the ranks. After a change of strategy, any rank may need any
    # of it, so no holders are recorded for the optimizer's keys. An unknown strategy ("") may be one of them.
    partitioned = ("optimizer", f"{placement.PREFIX}optimizer") if strategy in ("zero1", "fsdp1", "") else ()
    return {
        key: ranks_of(*numbers)
        for key, numbers in groups_by_key.items()
        if len(numbers) < len(groups) and not key.startswith(partitioned)
    }


def _differing(values: Mapping[str, Any], others: Mapping[str, Any]) -> Values:
    """Return the `values` that differ from the `others`.

    They are compared as text, because 1 and 1.0, or 0.0 and -0.0, are equal numbers but not the same value.
    """
    return {
        key: value
        for key, value in values.items()
        if value is not others[key] and json.dumps(value) != json.dumps(others[key])
    }
