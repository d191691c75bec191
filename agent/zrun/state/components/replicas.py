"""Finds out which ranks hold identical shards, before every snapshot and checkpoint.

A shard is stored once only if its checksum agrees across ranks. The full comparison (comparison.py) runs when the
layout or the result changes. Otherwise each rank sends one digest per replica group to confirm the previous result.

A *replica group* is a set of ranks that hold equal shards, such as all ranks under DDP. The *layout* is the list of a
rank's shards, with their names, dtypes, shapes and offsets.

The same checksums reveal weights that have diverged: they differ between ranks although DDP should keep them equal
(`Replication.EQUAL`), or although the script has kept them equal so far.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from zrun.core.errors import CheckpointError
from zrun.core.strings.formatting import format_list
from zrun.restart.models.checksums import checksums, pack_checksums
from zrun.state.components.comparison import compare_parts
from zrun.state.components.merged_values import sha
from zrun.state.parts import Parts
from zrun.state.tensors.families import describe_shard
from zrun.state.tensors.planner import Comparison, Ranks
from zrun.watch.objects.shards import Replication, Shard
from zrun.watch.rank.consensus import Consensus

__all__ = ["Comparison", "Divergence", "Ranks", "Replicas", "sha"]


@dataclass(frozen=True, slots=True)
class Divergence:
    """A replicated weight that is no longer equal on all ranks."""

    tensor: str
    groups: list[Ranks]
    """The sets of ranks that agree with each other, the largest first."""

    def __str__(self) -> str:
        outliers = sorted(rank for group in self.groups[1:] for rank in group)
        return f"{self.tensor} on {_listed(outliers)} differs from {_listed(self.groups[0])}"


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
        self._weight_watch = _WeightWatch(on_divergence)
        self._writers = writers
        self._layout: list[Any] | None = None
        self._comparison = Comparison([], [], {}, [])
        """The result of the last full comparison. Say that shard i is equal on ranks 0 and 1, and differs on rank 2:

            equal[i]    {0, 1} on ranks 0 and 1, and {2} on rank 2
            groups[i]   [{0, 1}, {2}] on rank 0, its lowest holder, and [] on the others
        """
        self._own_groups: dict[str, _ReplicaGroup] = {}
        """The replica groups that this rank is in. Each key is a text that lists the group's ranks."""
        self._compare_calls = 0
        """The number of calls of `compare`."""

    def compare(self, shards: Sequence[Shard], weights: Collection[str], problem: str | None = None) -> Comparison:
        """Return which ranks hold shards equal to this rank's, and who writes them. Collective.

        `weights` names the parameters. `problem` is an error that the caller has met on this rank. If any rank has one,
        all raise CheckpointError.
        """
        layout = [
            (shard.name, shard.local.dtype, shard.shape, shard.offsets, shard.local.shape, shard.copies)
            for shard in shards
        ]
        sums: dict[int, str] = {}  # the checksums computed so far, by shard index
        self._compare_calls += 1

        # After an error, `digests` is None. That forces the full comparison, which raises the error on every rank.
        digests, failure = _result_or_error(partial(self._group_digests, shards, weights, layout, sums, problem))
        digests_of_ranks = self.consensus.gather_on_rank_zero(digests)
        is_confirmed = self.consensus.broadcast_from_rank_zero(
            self.consensus.rank == 0 and _consistent(digests_of_ranks)
        )
        if not is_confirmed:
            self._compare_fully(shards, sums, failure)
            self._layout = layout

        self._weight_watch.check(shards, weights, sums, self._comparison)
        return self._comparison

    def _group_digests(
        self,
        shards: Sequence[Shard],
        weights: Collection[str],
        layout: list[Any],
        sums: dict[int, str],
        problem: str | None,
    ) -> dict[str, str] | None:
        """Return a digest for each replica group, or None to ask for a full comparison."""
        if problem is not None:
            raise CheckpointError(problem)
        if layout != self._layout or self._may_have_converged():
            return None

        # The watch for divergence needs separate checksums of some weights. Add them to `sums` for its next `check`.
        shared = [index for group in self._own_groups.values() for index in group.indices]
        watched = [index for index in shared if self._weight_watch.needs_own_checksum(shards[index], weights)]
        _add_checksums(sums, shards, watched)

        # For the digests, checksums over packs of several tensors are enough.
        return {
            ranks: sha([group.keys_digest, pack_checksums([shards[index].local for index in group.indices])])[:32]
            for ranks, group in self._own_groups.items()
        }

    def _compare_fully(self, shards: Sequence[Shard], sums: dict[int, str], earlier_failure: str | None) -> None:
        described, failure = _result_or_error(lambda: [describe_shard(shard) for shard in shards])
        self._raise_everywhere(earlier_failure or failure)

        # `compare_parts` asks for the checksums that it needs. It lets one process act for several ranks, so its
        # arguments and results are lists with an item per rank. Here each has one item.
        def checksums_of(indices: list[list[int]]) -> list[dict[int, str]]:
            _, checksum_failure = _result_or_error(lambda: _add_checksums(sums, shards, indices[0]))
            self._raise_everywhere(checksum_failure)
            return [sums]

        (self._comparison,) = compare_parts(Parts(self.consensus), [described], checksums_of, preferred=self._writers)
        self._own_groups = _replica_groups(shards, self._comparison.equal)

    def _may_have_converged(self) -> bool:
        """Whether it is time to check if shards that differed between ranks have become equal.

        That is done in calls 1, 2, 4, 8 and so on. In between, they are stored for each rank, which is always safe.
        """
        return self._compare_calls.bit_count() == 1 and any(len(groups) > 1 for groups in self._comparison.groups)

    def _raise_everywhere(self, problem: str | None) -> None:
        if failed := self.consensus.problems(problem):
            raise CheckpointError(
                "; ".join(f"rank {rank}: {text}" for rank, text in failed.items()), failed_ranks=failed
            )


class _WeightWatch:
    """Learns which weights the script keeps equal on all ranks, and notices when they, or DDP's, no longer are."""

    def __init__(self, on_divergence: Callable[[list[Divergence]], None]) -> None:
        self._on_divergence = on_divergence
        self._first_sums: dict[str, str] = {}
        """The checksum that each weight had when it was first found equal on all its holders."""
        self._synced_by_script: set[str] = set()
        """Weights that were seen to change and stay equal: the script synchronizes them itself."""

    def needs_own_checksum(self, shard: Shard, weights: Collection[str]) -> bool:
        """Whether it is a weight that needs a checksum of its own, to find out if the script synchronizes it."""
        return (
            shard.copies is not Replication.EQUAL and shard.name in weights and shard.name not in self._synced_by_script
        )

    def check(
        self, shards: Sequence[Shard], weights: Collection[str], sums: Mapping[int, str], comparison: Comparison
    ) -> None:
        """Report weights that differ although DDP or the script has kept them equal so far."""
        diverged: list[Divergence] = []
        for index, checksum in sums.items():
            shard = shards[index]
            groups = comparison.groups[index]
            # Only the lowest rank that holds a shard has its groups, so only that rank judges it.
            if shard.name not in weights or not groups:
                continue
            if len(groups) == 1:  # equal on all ranks that hold it
                first_checksum = self._first_sums.setdefault(shard.name, checksum)
                if checksum != first_checksum:
                    self._synced_by_script.add(shard.name)
            elif shard.copies is Replication.EQUAL or shard.name in self._synced_by_script:
                diverged.append(Divergence(shard.name, sorted(groups, key=len, reverse=True)))
        if diverged:
            self._on_divergence(diverged)


def _result_or_error(compute: Callable[[], Any]) -> tuple[Any, str | None]:
    """Return (result, None) or (None, error text). Raising here would leave the other ranks waiting in a collective."""
    try:
        return compute(), None
    except (CheckpointError, RuntimeError, MemoryError) as error:
        return None, str(error) or type(error).__name__


def _listed(ranks: Sequence[int]) -> str:
    return f"rank{'s' if len(ranks) > 1 else ''} {format_list(ranks, 8)}"


def _add_checksums(sums: dict[int, str], shards: Sequence[Shard], indices: Sequence[int]) -> None:
    missing = [index for index in indices if index not in sums]
    sums.update(zip(missing, checksums([shards[index].local for index in missing]), strict=True))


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
