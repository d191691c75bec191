"""Estimates the host memory that the script's own saves need on this node. zrun leaves that much free."""

from collections.abc import Collection, Container, Sequence
from dataclasses import dataclass

from zrun.watch.objects.shards import Shard


@dataclass(frozen=True, slots=True)
class StateSizes:
    """Bytes of a training's state. `total_bytes` and `weight_bytes` are those of the job, without replicas."""

    total_bytes: int
    weight_bytes: int
    rank_bytes: int


def measure(
    shards: Sequence[Shard], replica_counts: Sequence[int], parameters: Container[str], world_size: int
) -> StateSizes:
    """Estimate the sizes from one rank's shards. The ranks' shares are about equal."""
    whole = 0.0
    weights = 0.0
    for shard, replica_count in zip(shards, replica_counts, strict=True):
        size = shard.bytes * world_size / replica_count
        whole += size
        if shard.name in parameters:
            weights += size
    return StateSizes(int(whole), int(weights), sum(shard.bytes for shard in shards))


def reserve_bytes(
    sizes: StateSizes, node_ranks: Collection[int], node_memory: int, *, saves_shards: bool, is_streamed: bool = False
) -> int:
    """Return the room for one save.

    `saves_shards`: the framework is known not to gather the optimizer's state. `is_streamed`: it is known to pass that
    state to `torch.save` as it is, which copies one tensor at a time to the host.
    """
    if is_streamed and sizes.rank_bytes >= sizes.total_bytes:  # nothing is sharded, so nothing is gathered
        return min(sizes.total_bytes, 2 * sizes.weight_bytes)  # safetensors may copy all weights, and then their bytes

    # A sharded save may copy each rank's part to its host.
    node_share = min(sizes.total_bytes, sizes.rank_bytes * len(node_ranks))
    if 0 not in node_ranks:  # torch, Accelerate, DeepSpeed and Lightning all gather on rank 0
        return node_share
    # A state that exceeds the node's memory cannot be gathered there, so the script must be saving it in shards.
    if saves_shards or sizes.total_bytes > node_memory:
        return max(node_share, sizes.weight_bytes)  # the final model may still be saved whole
    return sizes.total_bytes
