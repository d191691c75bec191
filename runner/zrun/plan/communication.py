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
    """A group with `local` ranks on each of `nodes` nodes. `side_by_side` such groups share a node's adapters."""

    local: int
    nodes: int
    side_by_side: int

    @property
    def size(self) -> int:
        return self.local * self.nodes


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

    intra: float | None = None
    inter: float | None = None
    latency_intra_s: float = 0.0
    latency_inter_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Cost:
    """The mean bytes sent per rank and the minimum time, for one collective or a whole step."""

    intra: float
    inter: float
    seconds: float | None
    inter_s: float
    """The part of `seconds` that is bound by inter-node links."""


def group_ring(size: int, layout: Layout) -> Ring:
    """Return the ring of `size` consecutive ranks, which spans part of a node or whole nodes."""
    local = min(size, layout.per_node)
    return Ring(local, max(1, size // layout.per_node), layout.per_node // local)


def replica_ring(group: int, layout: Layout) -> Ring:
    """Return the ring of the ranks that hold the same shard in different groups."""
    replicas = layout.world // group
    local = min(max(1, layout.per_node // group), replicas)
    return Ring(local, replicas // local, layout.per_node // local)


def list_collectives(
    choice: Choice, model: Model, recipe: Recipe, layout: Layout, accumulate: int, sync: str
) -> list[Collective]:
    """List one optimizer step's collectives. Sharded gradients are reduced in every backward unless `sync` is last."""
    parameters = model.params * recipe.gather_bytes
    gradients = model.trainable * recipe.reduce_bytes
    strategy = choice.strategy
    world_ring = group_ring(layout.world, layout)
    buckets = max(1, -int(-gradients // DDP_BUCKET_BYTES))  # rounded up

    if not strategy.optimizer:
        collectives = [Collective("all_reduce", "gradients", gradients, buckets, world_ring)]
    elif not strategy.parameters:
        reduces = accumulate if strategy.gradients and sync == "every" else 1
        collectives = [
            Collective("reduce_scatter", "gradients", reduces * gradients, reduces * buckets, world_ring),
            Collective("all_gather", "parameters", model.trainable * recipe.parameter_bytes, 1, world_ring),
        ]
    else:
        collectives = _sharded(choice, model, (parameters, gradients), layout, accumulate, sync)
    return [collective for collective in collectives if collective.ring.size > 1 and collective.bytes > 0]


def _sharded(
    choice: Choice, model: Model, sizes: tuple[float, float], layout: Layout, accumulate: int, sync: str
) -> list[Collective]:
    """List FSDP's collectives: all-gather for forward, again for backward if resharded, then reduce-scatter."""
    parameters, gradients = sizes
    strategy = choice.strategy
    group = choice.shard_group
    units = len(model.units) + 1  # with the root
    ring = group_ring(group, layout)
    reduces = accumulate if sync == "every" else 1

    collectives = [Collective("all_gather", "parameters, forward", accumulate * parameters, accumulate * units, ring)]
    if strategy.gathers_by_unit:
        backward_ring = group_ring(choice.secondary, layout) if choice.secondary else ring
        # The root stays gathered from its forward on.
        share = 1 - model.root.params / model.params if model.units else 1.0
        calls = accumulate * max(1, units - 1)
        collectives.append(
            Collective("all_gather", "parameters, backward", accumulate * parameters * share, calls, backward_ring)
        )

    collectives.append(Collective("reduce_scatter", "gradients", reduces * gradients, reduces * units, ring))
    if strategy.grouped:
        # FSDP2 sums over replicas after each backward, MiCS once a step (its 2-hop gradient synchronisation).
        sums = 1 if strategy.name == "mics" else reduces
        replicas = replica_ring(group, layout)
        collectives.append(
            Collective("all_reduce", "gradient shards", sums * gradients / group, sums * units, replicas)
        )
    return collectives


def estimate_cost(collective: Collective, links: Links, routing: str) -> Cost:
    """Estimate the traffic and time of a collective.

    In a flat ring, 1 / `local` of the traffic leaves the node. Hierarchical routing communicates between nodes and then
    within each.
    """
    ring = collective.ring
    rounds = ROUNDS[collective.op]
    if routing == "hierarchical" and ring.local > 1 and ring.nodes > 1:
        intra = rounds * collective.bytes * (ring.local - 1) / ring.local
        inter = rounds * collective.bytes * (ring.nodes - 1) / ring.size
        hops = (rounds * (ring.local - 1), rounds * (ring.nodes - 1))
        in_s, out_s = _seconds(collective, links, intra, inter * ring.local, hops)
        return Cost(intra, inter, None if in_s is None or out_s is None else in_s + out_s, out_s or 0.0)
    total = rounds * collective.bytes * (ring.size - 1) / ring.size
    inter = total / ring.local if ring.nodes > 1 else 0.0
    intra = total - inter
    steps = rounds * (ring.size - 1)
    hops = (0, steps) if ring.nodes > 1 else (steps, 0)
    in_s, out_s = _seconds(collective, links, total if ring.local > 1 else 0.0, total if ring.nodes > 1 else 0.0, hops)
    seconds = None if in_s is None or out_s is None else max(in_s, out_s)
    return Cost(intra, inter, seconds, out_s if out_s is not None and seconds == out_s else 0.0)


def _seconds(
    collective: Collective, links: Links, past_rank: float, past_node: float, hops: tuple[int, int]
) -> tuple[float | None, float | None]:
    """Return (intra-node, inter-node) seconds. `past_node` is one group's bytes on the node's shared adapters."""
    inside: float | None = 0.0
    between: float | None = 0.0
    if past_rank:
        inside = (
            None
            if links.intra is None
            else past_rank / links.intra + collective.calls * hops[0] * links.latency_intra_s
        )
    if past_node:
        shared = past_node * collective.ring.side_by_side
        between = (
            None if links.inter is None else shared / links.inter + collective.calls * hops[1] * links.latency_inter_s
        )
    return inside, between


def total_cost(collectives: Sequence[Collective], links: Links, routing: str) -> Cost:
    """Return the cost of a whole step, with its collectives run in sequence."""
    costs = [estimate_cost(collective, links, routing) for collective in collectives]
    known_times_s = [cost.seconds for cost in costs if cost.seconds is not None]
    return Cost(
        sum(cost.intra for cost in costs),
        sum(cost.inter for cost in costs),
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
        "wire_bytes": {"intra": round(cost.intra), "inter": round(cost.inter)},
        "seconds": cost.seconds,
    }
