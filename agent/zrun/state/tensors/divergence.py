"""Notices weights that differ between ranks although they should be equal.

A weight should be equal if DDP synchronizes it (`Replication.EQUAL`), or if the script has kept it equal so far.
components/replicas.py supplies the checksums, in `sums` by shard index, and the names of the parameters, in `weights`.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from zrun.core.strings.formatting import format_list
from zrun.state.tensors.planner import Comparison, Ranks
from zrun.watch.objects.shards import Replication, Shard


@dataclass(frozen=True, slots=True)
class Divergence:
    """A replicated weight that is no longer equal on all ranks."""

    tensor: str
    groups: list[Ranks]
    """The sets of ranks that agree with each other, the largest first."""

    def __str__(self) -> str:
        outliers = sorted(rank for group in self.groups[1:] for rank in group)
        return f"{self.tensor} on {_listed(outliers)} differs from {_listed(self.groups[0])}"


class WeightWatch:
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
            groups = comparison.holders_by_content[index]
            # Only the lowest rank that holds a shard has its groups, so only that rank judges it.
            if shard.name not in weights or not groups:
                continue
            if len(groups) == 1:  # equal on all ranks that hold it
                # Equal at first may only mean an equal seed. Still equal after an update means synchronized.
                first_checksum = self._first_sums.setdefault(shard.name, checksum)
                if checksum != first_checksum:
                    self._synced_by_script.add(shard.name)
            elif shard.copies is Replication.EQUAL or shard.name in self._synced_by_script:
                diverged.append(Divergence(shard.name, sorted(groups, key=len, reverse=True)))
        if diverged:
            self._on_divergence(diverged)


def _listed(ranks: Sequence[int]) -> str:
    return f"rank{'s' if len(ranks) > 1 else ''} {format_list(ranks, 8)}"
