"""Finds out which ranks hold identical shards, before every snapshot and checkpoint.

A shard is stored once only if its checksum agrees across ranks. Full checksum lists are exchanged when the layout or
the result changes. Otherwise each rank sends one digest per replica group to confirm the previous result.
"""

import hashlib
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from typing import Any, Final

from zrun.core.errors import CheckpointError
from zrun.state.consensus import Consensus
from zrun.state.tensors.byte_view import dtype_name
from zrun.state.tensors.checksums import checksums
from zrun.state.tensors.planner import ShardMetadata, assign
from zrun.state.tensors.shards import Replication, Shard

_FAILED: Final = -1
_LISTED: Final = 8
Ranks = tuple[int, ...]


def sha(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, separators=(",", ":")).encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class Divergence:
    """A replicated weight that is no longer equal. `groups`: ranks that agree with each other, largest group first."""

    tensor: str
    groups: list[Ranks]

    def __str__(self) -> str:
        outliers = sorted(rank for group in self.groups[1:] for rank in group)
        return f"{self.tensor} on {_listed(outliers)} differs from {_listed(self.groups[0])}"


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result for one rank, by index into its shards."""

    groups: list[list[Ranks]]
    """All ranks that hold the shard, grouped by content."""
    equal: list[Ranks]
    """The ranks whose shard was verified to equal this rank's, including this rank."""
    writes: dict[int, str]
    """The shards that this rank writes to a checkpoint, and under which name."""
    writers: list[Ranks]
    """Those of the `equal` ranks that write the shard to a checkpoint."""


class Replicas:
    """Used on the training thread. `on_divergence` is called on the lowest rank that holds the diverged weights."""

    def __init__(self, consensus: Consensus, on_divergence: Callable[[list[Divergence]], None]) -> None:
        self.consensus = consensus
        self._on_divergence = on_divergence
        self._layout: list[Any] | None = None
        self._comparison = Comparison([], [], {}, [])
        self._count = 0
        self._first_sums: dict[str, str] = {}
        self._lockstep: set[str] = set()
        """Weights that were seen to change and stay equal: the script synchronizes them itself."""

    def compare(self, shards: Sequence[Shard], weights: Collection[str], problem: str | None = None) -> Comparison:
        """Collective. `weights` names the parameters. Raises CheckpointError on every rank if any has a `problem`."""
        layout = [(b.name, b.local.dtype, b.shape, b.offsets, b.local.shape, b.copies) for b in shards]
        sums: dict[int, str] = {}
        self._count += 1

        def group_digests() -> dict[str, str] | None:
            if problem is not None:
                raise CheckpointError(problem)
            if layout != self._layout or self._may_have_converged():
                return None
            equal = self._comparison.equal
            _add_checksums(sums, shards, [index for index, ranks in enumerate(equal) if len(ranks) > 1])
            by_group: dict[Ranks, list[str]] = {}
            for index, checksum in sums.items():
                by_group.setdefault(equal[index], []).append(shards[index].name + checksum)
            return {sha(ranks)[:16]: sha(sorted(members))[:32] for ranks, members in by_group.items()}

        if not _consistent(self._exchange(group_digests)):
            self._comparison, self._layout = self._compare_all(shards, sums), layout
        self._check_weights(shards, weights, sums)
        return self._comparison

    def _may_have_converged(self) -> bool:
        """Shards that differed stay per rank, which is always safe. They are compared again at doubling intervals."""
        return self._count.bit_count() == 1 and any(len(groups) > 1 for groups in self._comparison.groups)

    def _compare_all(self, shards: Sequence[Shard], sums: dict[int, str]) -> Comparison:
        rank = self.consensus.rank
        layouts = self._exchange(lambda: [astuple(_describe(shard)) for shard in shards])
        everyone = [[ShardMetadata(*fields) for fields in layout] for layout in layouts]
        shared = [index for index, groups in enumerate(_groups(everyone, rank)) if len(groups[0]) > 1]

        def own_checksums() -> list[str]:
            _add_checksums(sums, shards, shared)
            return [sums.get(index, "") for index in range(len(shards))]

        everyone = [
            [
                replace(shard, digest=digest) if digest else shard
                for shard, digest in zip(metadata, digests, strict=True)
            ]
            for metadata, digests in zip(everyone, self._exchange(own_checksums), strict=True)
        ]
        groups = _groups(everyone, rank)
        equal = [next(ranks for ranks in holders if rank in ranks) for holders in groups]
        plan = assign(everyone)
        written: dict[tuple[str, str], list[int]] = {}
        for writer in set().union(*set(equal)):
            for shard in map(everyone[writer].__getitem__, plan[writer]):
                written.setdefault((shard.name, shard.place), []).append(writer)
        writers = [
            tuple(sorted({*written.get((shard.name, shard.place), ())}.intersection(ranks)))
            for shard, ranks in zip(everyone[rank], equal, strict=True)
        ]
        return Comparison(groups, equal, plan[rank], writers)

    def _exchange(self, compute: Callable[[], Any]) -> list[Any]:
        """Every rank's result. It costs one number per rank if all are the same."""
        value, problem = None, None
        try:
            value = compute()
        except (CheckpointError, RuntimeError, MemoryError) as error:  # the other ranks are waiting
            problem = str(error)
        numbers = self.consensus.numbers(int(sha(value)[:15], 16) if problem is None else _FAILED)
        if _FAILED in numbers:
            failed = self.consensus.problems(problem)
            raise CheckpointError(
                "; ".join(f"rank {rank}: {text}" for rank, text in failed.items()), failed_ranks=failed
            )
        return [value] * len(numbers) if len(set(numbers)) == 1 else self.consensus.gather(value)

    def _check_weights(self, shards: Sequence[Shard], weights: Collection[str], sums: Mapping[int, str]) -> None:
        diverged: list[Divergence] = []
        for index, checksum in sums.items():
            shard, groups = shards[index], self._comparison.groups[index]
            if shard.name not in weights or groups[0][0] != self.consensus.rank:
                continue
            if len(groups) == 1:
                if self._first_sums.setdefault(shard.name, checksum) != checksum:
                    self._lockstep.add(shard.name)
            elif shard.copies is Replication.EQUAL or shard.name in self._lockstep:
                diverged.append(Divergence(shard.name, sorted(groups, key=len, reverse=True)))
        if diverged:
            self._on_divergence(diverged)


def _listed(ranks: Sequence[int]) -> str:
    more = f" and {len(ranks) - _LISTED} more" if len(ranks) > _LISTED else ""
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks[:_LISTED]))}{more}"


def _add_checksums(sums: dict[int, str], shards: Sequence[Shard], indices: Sequence[int]) -> None:
    missing = [index for index in indices if index not in sums]
    sums.update(zip(missing, checksums([shards[index].local for index in missing]), strict=True))


def _consistent(digests: Sequence[Mapping[str, str] | None]) -> bool:
    """Whether every rank sent digests, and the members of each group sent the same one."""
    seen: dict[str, str] = {}
    return all(
        own is not None and all(seen.setdefault(group, digest) == digest for group, digest in own.items())
        for own in digests
    )


def _groups(everyone: Sequence[Sequence[ShardMetadata]], rank: int) -> list[list[Ranks]]:
    """For each shard of `rank`, its holders grouped by digest. Buffers that DDP broadcasts are not compared."""
    holders: dict[tuple[str, str, str], dict[str, list[int]]] = {(h.name, h.whole, h.place): {} for h in everyone[rank]}
    for other, shards in enumerate(everyone):
        for shard in shards:
            found = holders.get((shard.name, shard.whole, shard.place))
            if found is not None and (shard.copies != Replication.FIRST or other == rank):
                found.setdefault(shard.digest, []).append(other)
    return [[tuple(ranks) for ranks in by_digest.values()] for by_digest in holders.values()]


def _describe(shard: Shard) -> ShardMetadata:
    return ShardMetadata(
        shard.name,
        f"{dtype_name(shard.local.dtype, shard.name)}{list(shard.shape)}",
        f"{list(shard.offsets)}:{list(shard.local.shape)}",
        shard.bytes,
        shard.copies.value,
    )
