"""Finds out which ranks hold identical shards, before every snapshot and checkpoint.

A shard is stored once only if its checksum agrees across ranks. The full comparison (comparison.py) runs when the
layout or the result changes. Otherwise each rank sends one digest per replica group to confirm the previous result.

A *replica group* is a set of ranks that hold equal shards, such as all ranks under DDP. The *layout* is the list of a
rank's shards, with their names, dtypes, shapes and offsets.

The same checksums let a WeightWatch notice weights that differ between ranks although they should be equal.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from zrun.core.errors import CheckpointError
from zrun.restart.models.checksums import checksums, pack_checksums
from zrun.state.components.comparison import compare_parts
from zrun.state.components.merged_values import sha
from zrun.state.parts import Parts
from zrun.state.tensors.divergence import Divergence, WeightWatch
from zrun.state.tensors.families import ShardMetadata, describe_shard
from zrun.state.tensors.planner import Comparison, Ranks
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.consensus import Consensus

__all__ = ["Comparison", "Ranks", "Replicas", "sha"]


class _ReplicaGroup(NamedTuple):
    """The shards that this rank shares with one replica group."""

    keys_digest: str
    """A digest of the shards' keys, by which the ranks confirm that they speak of the same shards."""
    indices: list[int]
    """The shards' indices on this rank. They are sorted by key, so that all ranks hash them in the same order."""


class Replicas:
    """Keeps the result of the last full comparison, and confirms or renews it at each `compare`.

    Use it on the training thread. `on_divergence` is called on the lowest rank that holds diverged weights.
    `consensus` exchanges small messages between the ranks. `writers` are the ranks preferred for writing equal shards.
    """

    def __init__(
        self, consensus: Consensus, on_divergence: Callable[[list[Divergence]], None], writers: range | None = None
    ) -> None:
        self.consensus = consensus
        self._weight_watch = WeightWatch(on_divergence)
        self._writers = writers
        self._layout: list[Any] | None = None
        self._comparison = Comparison([], [], {}, [])
        """The result of the last full comparison. Say that shard i is equal on ranks 0 and 1, and differs on rank 2:

            equal_ranks[i]          {0, 1} on ranks 0 and 1, and {2} on rank 2
            holders_by_content[i]   [{0, 1}, {2}] on rank 0, its lowest holder, and [] on the others
        """
        self._own_groups: dict[str, _ReplicaGroup] = {}
        """The replica groups that this rank is in. Each key is a text that lists the group's ranks."""
        self._described: list[ShardMetadata] = []
        self._compare_calls = 0

    def compare(self, shards: Sequence[Shard], weights: Collection[str], problem: str | None = None) -> Comparison:
        """Return which ranks hold shards equal to this rank's, and who writes them. Collective.

        `weights` names the parameters. `problem` is an error that the caller has met on this rank. If any rank has one,
        all raise CheckpointError.
        """
        layout = [
            (shard.name, shard.local.dtype, shard.shape, shard.offsets, shard.local.shape, shard.copies)
            for shard in shards
        ]
        # Both ways to compare add the checksums that they compute here, by shard index. The WeightWatch reads them.
        shard_checksums: dict[int, str] = {}
        self._compare_calls += 1

        # After an error, `digests` is None. That forces the full comparison, which raises the error on every rank.
        digests, failure = _result_or_error(
            partial(self._group_digests, shards, weights, layout, shard_checksums, problem)
        )
        digests_of_ranks = self.consensus.gather_on_rank_zero(digests)
        is_confirmed = self.consensus.broadcast_from_rank_zero(
            self.consensus.rank == 0 and _consistent(digests_of_ranks)
        )
        if not is_confirmed:
            self._compare_fully(shards, shard_checksums, failure)
            self._layout = layout

        self._weight_watch.check(shards, weights, shard_checksums, self._comparison)
        return self._comparison

    def list_equal_ranks(self) -> list[tuple[ShardMetadata, Ranks]]:
        """Return each shard of the last comparison, with the ranks on which it was equal. Not collective."""
        return list(zip(self._described, self._comparison.equal_ranks, strict=True))

    def _group_digests(
        self,
        shards: Sequence[Shard],
        weights: Collection[str],
        layout: list[Any],
        shard_checksums: dict[int, str],
        problem: str | None,
    ) -> dict[str, str] | None:
        """Return a digest for each replica group, or None to ask for a full comparison."""
        if problem is not None:
            raise CheckpointError(problem)
        if layout != self._layout or self._may_have_converged():
            return None

        # The WeightWatch's next `check` needs separate checksums of some weights.
        shared = [index for group in self._own_groups.values() for index in group.indices]
        watched = [index for index in shared if self._weight_watch.needs_own_checksum(shards[index], weights)]
        _add_checksums(shard_checksums, shards, watched)

        # For the digests, checksums over packs of several tensors are enough.
        return {
            ranks: sha([group.keys_digest, pack_checksums([shards[index].local for index in group.indices])])[:32]
            for ranks, group in self._own_groups.items()
        }

    def _may_have_converged(self) -> bool:
        """Whether it is time to check if shards that differed between ranks have become equal.

        That is done in calls 1, 2, 4, 8 and so on. In between, they are stored for each rank, which is always safe.
        """
        return self._compare_calls.bit_count() == 1 and any(
            len(groups) > 1 for groups in self._comparison.holders_by_content
        )

    def _compare_fully(
        self, shards: Sequence[Shard], shard_checksums: dict[int, str], earlier_failure: str | None
    ) -> None:
        described, failure = _result_or_error(lambda: [describe_shard(shard) for shard in shards])
        self._raise_everywhere(earlier_failure or failure)

        # `compare_parts` asks for the checksums that it needs. It lets one process act for several ranks, so its
        # arguments and results are lists with an item per rank. Here each has one item.
        def checksums_of(indices: list[list[int]]) -> list[dict[int, str]]:
            _, checksum_failure = _result_or_error(lambda: _add_checksums(shard_checksums, shards, indices[0]))
            self._raise_everywhere(checksum_failure)
            return [shard_checksums]

        (self._comparison,) = compare_parts(Parts(self.consensus), [described], checksums_of, preferred=self._writers)
        self._described = described
        self._own_groups = _replica_groups(shards, self._comparison.equal_ranks)

    def _raise_everywhere(self, problem: str | None) -> None:
        if failed := self.consensus.gather_errors(problem):
            raise CheckpointError(
                "; ".join(f"rank {rank}: {text}" for rank, text in failed.items()), failed_ranks=failed
            )


def _result_or_error(compute: Callable[[], Any]) -> tuple[Any, str | None]:
    """Return (result, None) or (None, error text). Raising here would leave the other ranks waiting in a collective."""
    try:
        return compute(), None
    except (CheckpointError, RuntimeError, MemoryError) as error:
        return None, str(error) or type(error).__name__


def _add_checksums(shard_checksums: dict[int, str], shards: Sequence[Shard], indices: Sequence[int]) -> None:
    missing = [index for index in indices if index not in shard_checksums]
    shard_checksums.update(zip(missing, checksums([shards[index].local for index in missing]), strict=True))


def _replica_groups(shards: Sequence[Shard], equal: Sequence[Ranks]) -> dict[str, _ReplicaGroup]:
    """Group this rank's shards by the ranks on which they are `equal`. Shards without a replica are left out."""
    groups: dict[Ranks, list[int]] = {}
    for index in sorted(range(len(shards)), key=lambda index: shards[index].key):
        if len(equal[index]) > 1:
            groups.setdefault(equal[index], []).append(index)
    return {
        str(ranks.packed): _ReplicaGroup(sha([shards[index].key for index in group]), group)
        for ranks, group in groups.items()
    }


def _consistent(digests: Sequence[Mapping[str, str] | None]) -> bool:
    """Whether every rank sent digests, and the members of each group sent the same one."""
    first_digests: dict[str, str] = {}
    for rank_digests in digests:
        if rank_digests is None:
            return False
        for group, digest in rank_digests.items():
            if digest != first_digests.setdefault(group, digest):
                return False
    return True
