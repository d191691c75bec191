"""Plans which rank writes each shard, so that replicas are stored once and the load is balanced. Pure.

Rank 0 has compared the shards (judge.py), and has sent each rank a *verdict* on each of that rank's shards. It says
which ranks have equal content, and whether the shard is stored once for all (Role.COMMON), per rank (Role.OWN) or not
at all. Ranks with equal shards then all compute the same split of the writing, without a further message.

In messages, ranks are *packed* as [start, stop, step] ranges, so [[0, 7, 2]] stands for the ranks 0, 2, 4 and 6.
"""

import heapq
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from zrun.core.compat import Self
from zrun.formats.checkpoint.catalog import unpack_ranks
from zrun.formats.checkpoint.manifest import per_rank_name
from zrun.state.tensors.families import ShardMetadata
from zrun.state.tensors.judge import PackedRanks, Role, ShardVerdict

FEW_WRITERS: Final = 8
_BYTES_PER_WRITER: Final = 64 << 20
"""More than a few replicas write only if each gets this much, because a restore opens the file of every writer."""


class Ranks(tuple[int, ...]):  # noqa: SLOT001 - a tuple's subclass can have no slots
    """A group of ranks that thousands of shards refer to. Unlike a plain tuple, it computes its hash only once."""

    packed: PackedRanks
    _hash: int

    def __new__(cls, packed: PackedRanks) -> Self:
        ranks = super().__new__(cls, unpack_ranks(packed))
        ranks.packed = packed
        ranks._hash = tuple.__hash__(ranks)
        return ranks

    def __hash__(self) -> int:
        return self._hash


@dataclass(frozen=True, slots=True)
class Comparison:
    """One rank's plan. Every field is indexed by the position of a shard in that rank's list of shards.

    Say that ranks 0 and 1 have one shard, `bias`, with equal content, and that rank 0 is chosen to write it:

                  holders_by_content   equal_ranks   shards_to_write   writer_ranks
        rank 0    [[(0, 1)]]           [(0, 1)]      {0: "bias"}       [(0,)]
        rank 1    [[]]                 [(0, 1)]      {}                [(0,)]
    """

    holders_by_content: list[list[Ranks]]
    """On the lowest rank that holds the shard, all its holders grouped by content. Empty on the others."""
    equal_ranks: list[Ranks]
    """The ranks whose shard was verified to equal this rank's, including this rank."""
    shards_to_write: dict[int, str]
    """The shards that this rank writes to a checkpoint, and under which name."""
    writer_ranks: list[tuple[int, ...]]
    """Those of the `equal_ranks` that write the shard to a checkpoint."""


def assign_writers(
    rank: int,
    shards: Sequence[ShardMetadata],
    verdicts: Sequence[ShardVerdict],
    most_writers: int | None = None,
    preferred: range | None = None,
) -> Comparison:
    """Plan for `rank`, given its shards' verdicts.

    If a group of equal ranks has `preferred` ones, only those write, as when only the first node has the directory.
    """
    equal_ranks, holders_by_content = _unpack(verdicts)
    writer_ranks: list[tuple[int, ...]] = [()] * len(shards)
    shards_to_write: dict[int, str] = {}
    common_shards_by_group: dict[Ranks, list[int]] = {}
    for index, (role, _, _) in enumerate(verdicts):
        if role == Role.OWN:
            # Every rank stores its own copy, even if some other ranks have an equal one.
            writer_ranks[index] = equal_ranks[index]
            shards_to_write[index] = per_rank_name(shards[index].name, rank)
        elif role == Role.COMMON:
            common_shards_by_group.setdefault(equal_ranks[index], []).append(index)

    for group, indices in common_shards_by_group.items():
        sizes = {index: shards[index].bytes for index in indices}
        chosen_ranks = _choose_writers(group, sum(sizes.values()), most_writers, preferred)
        # The largest shard goes to the least loaded writer, which is at the top of this heap of (bytes, rank).
        loads = [(0, writer) for writer in chosen_ranks]
        for index in sorted(indices, key=lambda index: (-sizes[index], _tie_breaker(shards[index]))):
            load, writer = loads[0]
            heapq.heapreplace(loads, (load + sizes[index], writer))
            writer_ranks[index] = (writer,)
            if writer == rank:
                shards_to_write[index] = shards[index].name
    return Comparison(holders_by_content, equal_ranks, shards_to_write, writer_ranks)


def _unpack(verdicts: Sequence[ShardVerdict]) -> tuple[list[Ranks], list[list[Ranks]]]:
    """Return `equal_ranks` and `holders_by_content`. Many shards share a verdict, so nothing is unpacked twice."""
    unpacked: dict[str, Ranks] = {}

    def ranks_of(packed: PackedRanks) -> Ranks:
        text = str(packed)
        if text not in unpacked:
            unpacked[text] = Ranks(packed)
        return unpacked[text]

    distinct = {id(verdict): verdict for verdict in verdicts}
    equal_ranks = {}
    holders = {}
    for verdict_id, (_, packed_equal, packed_holders) in distinct.items():
        equal_ranks[verdict_id] = ranks_of(packed_equal)
        holders[verdict_id] = [ranks_of(packed) for packed in packed_holders]
    return [equal_ranks[id(verdict)] for verdict in verdicts], [holders[id(verdict)] for verdict in verdicts]


def _choose_writers(group: Ranks, size: int, most_writers: int | None, preferred: range | None) -> list[int]:
    """Return the ranks that share the writing of `size` bytes. They are evenly spaced, to use many nodes."""
    preferred_members = [rank for rank in preferred or () if rank in group]
    candidates = preferred_members or group
    limit = most_writers or max(FEW_WRITERS, size // _BYTES_PER_WRITER)
    count = min(len(candidates), limit)
    return [candidates[number * len(candidates) // count] for number in range(count)]


def _tie_breaker(shard: ShardMetadata) -> tuple[Any, ...]:
    """Return the fields that are the same on all ranks with an equal shard."""
    return shard.name, shard.dtype, shard.shape, shard.offsets, shard.local
