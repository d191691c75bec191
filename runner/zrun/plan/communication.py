"""Estimates a step's collectives, their intra-node and inter-node bytes and their minimum time, assuming rings.

See docs/reference/plan.md for the method and its sources.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from zrun.plan.model import Model
from zrun.plan.recipe import Recipe
from zrun.plan.strategies import Choice, Layout

DDP_BUCKET_BYTES: Final = 25 * 2**20
"""torch's default bucket_cap_mb."""
ROUNDS: Final = {"all_gather": 1, "reduce_scatter": 1, "all_reduce": 2, "broadcast": 1}
"""How often a ring carries (n - 1) / n of the bytes past each rank (Thakur et al. 2005; Patarasuk and Yuan 2009)."""


@dataclass(frozen=True, slots=True)
class Ring:
    """A group with `ranks_per_node` ranks on each of `nodes` nodes. `groups_per_node` groups share a node's network.

    With 8 ranks per node, a group of 4 is `Ring(4, 1, 2)`, and a group of 16 is `Ring(8, 2, 1)`.
    """

    ranks_per_node: int
    nodes: int
    groups_per_node: int

    @property
    def size(self) -> int:
        return self.ranks_per_node * self.nodes


@dataclass(frozen=True, slots=True)
class Collective:
    """All calls of one kind of collective in a step. `bytes` is their total unsharded size."""

    op: str
    what: str
    bytes: float
    calls: int
    ring: Ring


@dataclass(frozen=True, slots=True)
class Links:
    """Bandwidths in bytes per second, per rank within a node and per node between nodes; None if unknown."""

    intra_node_bandwidth: float | None = None
    inter_node_bandwidth: float | None = None
    latency_intra_s: float = 0.0
    latency_inter_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Cost:
    """The mean bytes sent per rank and the minimum time, for one collective or a whole step."""

    intra_node_bytes: float
    inter_node_bytes: float
    seconds: float | None
    inter_s: float
    """The part of `seconds` that is bound by inter-node links."""


def group_ring(size: int, layout: Layout) -> Ring:
    """Return the ring of `size` consecutive ranks, which spans part of a node or whole nodes."""
    ranks_per_node = min(size, layout.per_node)
    return Ring(ranks_per_node, max(1, size // layout.per_node), layout.per_node // ranks_per_node)


def replica_ring(group: int, layout: Layout) -> Ring:
    """Return the ring of the ranks that hold the same shard in different groups.

    With 2 nodes of 8 ranks and groups of 4, these are ranks 0, 4, 8 and 12, which make `Ring(2, 2, 4)`.
    """
    replicas = layout.world_size // group
    ranks_per_node = min(max(1, layout.per_node // group), replicas)
    return Ring(ranks_per_node, replicas // ranks_per_node, layout.per_node // ranks_per_node)


def list_collectives(
    choice: Choice, model: Model, recipe: Recipe, layout: Layout, accumulate: int, sync: str
) -> list[Collective]:
    """List one optimizer step's collectives.

    `choice` is a sharding strategy with its group size, and `recipe` gives the bytes per element. A step has
    `accumulate` backward passes. `sync` says after which of them sharded gradients are reduced: "every" or "last".
    """
    parameter_bytes = model.params * recipe.gather_bytes
    gradient_bytes = model.trainable_params * recipe.reduce_bytes
    strategy = choice.strategy
    world_ring = group_ring(layout.world_size, layout)
    buckets = max(1, -int(-gradient_bytes // DDP_BUCKET_BYTES))  # rounded up

    # The cases are DDP, then ZeRO-1 and ZeRO-2, and then the strategies that shard the parameters too.
    if not strategy.shards_optimizer:
        collectives = [Collective("all_reduce", "gradients", gradient_bytes, buckets, world_ring)]
    elif not strategy.shards_parameters:
        reductions = accumulate if strategy.shards_gradients and sync == "every" else 1
        collectives = [
            Collective("reduce_scatter", "gradients", reductions * gradient_bytes, reductions * buckets, world_ring),
            Collective("all_gather", "parameters", model.trainable_params * recipe.parameter_bytes, 1, world_ring),
        ]
    else:
        collectives = _sharded(choice, model, (parameter_bytes, gradient_bytes), layout, accumulate, sync)
    return [collective for collective in collectives if collective.ring.size > 1 and collective.bytes > 0]


def _sharded(
    choice: Choice, model: Model, sizes: tuple[float, float], layout: Layout, accumulate: int, sync: str
) -> list[Collective]:
    """List FSDP's collectives: all-gather for forward, again for backward if resharded, then reduce-scatter.

    Each collective is called once per *unit*, which is a module that FSDP wraps. The *root* has the other parameters.
    `sizes` are the bytes of all parameters and of all gradients.
    """
    parameter_bytes, gradient_bytes = sizes
    strategy = choice.strategy
    group = choice.shard_group
    units = len(model.wrap_units) + 1  # with the root
    ring = group_ring(group, layout)
    reductions = accumulate if sync == "every" else 1

    collectives = [
        Collective("all_gather", "parameters, forward", accumulate * parameter_bytes, accumulate * units, ring)
    ]
    if strategy.gathers_by_unit:
        # ZeRO++ (hpZ) gathers from a secondary copy of the parameters, which is sharded within the node.
        backward_ring = group_ring(choice.secondary_copy_ranks, layout) if choice.secondary_copy_ranks else ring
        # Backward gathers only the units again, because the root stays gathered from its forward on.
        unit_share = 1 - model.root_unit.params / model.params if model.wrap_units else 1.0
        calls = accumulate * max(1, units - 1)
        collectives.append(
            Collective(
                "all_gather", "parameters, backward", accumulate * parameter_bytes * unit_share, calls, backward_ring
            )
        )

    collectives.append(Collective("reduce_scatter", "gradients", reductions * gradient_bytes, reductions * units, ring))
    if strategy.shards_within_groups:  # each group holds a replica of the model
        # FSDP2 sums over replicas after each backward, MiCS once a step (its 2-hop gradient synchronisation).
        replica_sums = 1 if strategy.name == "mics" else reductions
        replicas = replica_ring(group, layout)
        collectives.append(
            Collective(
                "all_reduce", "gradient shards", replica_sums * gradient_bytes / group, replica_sums * units, replicas
            )
        )
    return collectives


def estimate_cost(collective: Collective, links: Links, routing: str) -> Cost:
    """Estimate the traffic and time of a collective.

    In a flat ring, 1 / `ranks_per_node` of the traffic leaves the node. Hierarchical routing communicates between
    nodes and then within each, so it differs only with several nodes of several ranks each.
    """
    if routing == "hierarchical" and collective.ring.ranks_per_node > 1 and collective.ring.nodes > 1:
        return _hierarchical_cost(collective, links)
    return _flat_cost(collective, links)


def _hierarchical_cost(collective: Collective, links: Links) -> Cost:
    """Return the cost of two rings that run in turn, so that their times add up."""
    ring = collective.ring
    rounds = ROUNDS[collective.op]
    intra = rounds * collective.bytes * (ring.ranks_per_node - 1) / ring.ranks_per_node
    inter = rounds * collective.bytes * (ring.nodes - 1) / ring.size

    intra_s = _intra_node_s(collective, links, intra, hops=rounds * (ring.ranks_per_node - 1))
    inter_s = _inter_node_s(collective, links, inter * ring.ranks_per_node, hops=rounds * (ring.nodes - 1))
    seconds = None if intra_s is None or inter_s is None else intra_s + inter_s
    return Cost(intra, inter, seconds, inter_s or 0.0)


def _flat_cost(collective: Collective, links: Links) -> Cost:
    """Return the cost of one ring through all ranks, whose slowest link sets the time."""
    ring = collective.ring
    rounds = ROUNDS[collective.op]
    spans_nodes = ring.nodes > 1
    rank_bytes = rounds * collective.bytes * (ring.size - 1) / ring.size
    # Only one of a node's ranks sends to the next node, and the result is the mean over all of them.
    inter = rank_bytes / ring.ranks_per_node if spans_nodes else 0.0
    intra = rank_bytes - inter

    # If the ring spans nodes, each of its hops waits for a link between two of them.
    hops = rounds * (ring.size - 1)
    intra_hops = 0 if spans_nodes else hops
    intra_s = _intra_node_s(collective, links, rank_bytes, intra_hops) if ring.ranks_per_node > 1 else 0.0
    inter_s = _inter_node_s(collective, links, rank_bytes, hops) if spans_nodes else 0.0
    if intra_s is None or inter_s is None:
        return Cost(intra, inter, seconds=None, inter_s=0.0)
    return Cost(intra, inter, seconds=max(intra_s, inter_s), inter_s=inter_s if inter_s >= intra_s else 0.0)


def _intra_node_s(collective: Collective, links: Links, rank_bytes: float, hops: int) -> float | None:
    """Return the time in which one rank sends these bytes within its node, or None if the bandwidth is unknown."""
    if not rank_bytes:
        return 0.0
    if links.intra_node_bandwidth is None:
        return None
    return rank_bytes / links.intra_node_bandwidth + collective.calls * hops * links.latency_intra_s


def _inter_node_s(collective: Collective, links: Links, group_bytes: float, hops: int) -> float | None:
    """Return the time in which all of a node's groups each send these bytes, or None if the bandwidth is unknown."""
    if not group_bytes:
        return 0.0
    if links.inter_node_bandwidth is None:
        return None
    node_bytes = group_bytes * collective.ring.groups_per_node
    return node_bytes / links.inter_node_bandwidth + collective.calls * hops * links.latency_inter_s


def total_cost(collectives: Sequence[Collective], links: Links, routing: str) -> Cost:
    """Return the cost of a whole step, with its collectives run in sequence."""
    costs = [estimate_cost(collective, links, routing) for collective in collectives]
    known_times_s = [cost.seconds for cost in costs if cost.seconds is not None]
    return Cost(
        sum(cost.intra_node_bytes for cost in costs),
        sum(cost.inter_node_bytes for cost in costs),
        sum(known_times_s) if len(known_times_s) == len(costs) else None,
        sum(cost.inter_s for cost in costs),
    )


def to_json(collective: Collective, links: Links, routing: str) -> dict[str, Any]:
    cost = estimate_cost(collective, links, routing)
    return {
        "op": collective.op,
        "what": collective.what,
        "calls": collective.calls,
        "group": collective.ring.size,
        "wire_bytes": {"intra": round(cost.intra_node_bytes), "inter": round(cost.inter_node_bytes)},
        "seconds": cost.seconds,
    }
