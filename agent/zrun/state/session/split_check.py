"""Checks that the sampler of the script's DataLoader splits the data by data-parallel rank."""

from collections.abc import Sequence
from typing import Any

from zrun.core.errors import UsageError
from zrun.watch.rank.context import RankContext


def check_split(context: RankContext, replicas: int, rank_digests: Sequence[Any]) -> None:
    """Ranks that hold parts of one model replica must read the same samples, and different replicas should not.

    `rank_digests` has three numbers for each rank: its replica, a digest of the indices of its next batch, and one of
    its current batch. A digest is None if the rank could not take it, and the first also at the end of the epoch.
    """
    known_indices = {(replica, indices) for replica, indices, _ in rank_digests if indices is not None}
    # A replica that contributes two pairs has ranks with different indices.
    if len(known_indices) > len({replica for replica, _ in known_indices}):
        raise UsageError(
            "the DataLoader gives different samples to ranks that hold parts of one model replica",
            "pass the data-parallel size and rank to the sampler: DistributedSampler(num_replicas=..., rank=...)",
        )

    # Equal indices alone prove nothing, because each rank may have a dataset of its own. So compare the batch too.
    first, *others = {(indices, content) for _, indices, content in rank_digests}
    if not others and None not in first and replicas > 1 and context.rank == 0:
        context.warn("all ranks train on the same batches; give the DataLoader a DistributedSampler")
