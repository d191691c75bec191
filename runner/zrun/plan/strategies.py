"""The sharding strategies: what each one shards, and across how many ranks.

See docs/reference/plan.md for the method and its sources.
"""

from dataclasses import dataclass
from typing import Final

from zrun.core.errors import UsageError


@dataclass(frozen=True, slots=True)
class Strategy:
    """Which state a strategy shards between steps."""

    name: str
    shards_optimizer: bool
    shards_gradients: bool
    shards_parameters: bool
    shards_within_groups: bool = False
    gathers_by_unit: bool = False
    """Parameters are gathered for only one wrapped module at a time."""


# The last four are variants of zero3. `fsdp-noreshard` keeps the gathered parameters from forward to backward. `hsdp`
# and `mics` shard within groups, which are replicas of each other. `hpz` keeps a second sharded copy of the parameters
# within each node, from which backward gathers.
STRATEGIES: Final = {
    strategy.name: strategy
    for strategy in (
        Strategy("ddp", shards_optimizer=False, shards_gradients=False, shards_parameters=False),
        Strategy("zero1", shards_optimizer=True, shards_gradients=False, shards_parameters=False),
        Strategy("zero2", shards_optimizer=True, shards_gradients=True, shards_parameters=False),
        Strategy("zero3", shards_optimizer=True, shards_gradients=True, shards_parameters=True, gathers_by_unit=True),
        Strategy("fsdp-noreshard", shards_optimizer=True, shards_gradients=True, shards_parameters=True),
        Strategy(
            "hsdp",
            shards_optimizer=True,
            shards_gradients=True,
            shards_parameters=True,
            shards_within_groups=True,
            gathers_by_unit=True,
        ),
        Strategy("hpz", shards_optimizer=True, shards_gradients=True, shards_parameters=True, gathers_by_unit=True),
        Strategy(
            "mics",
            shards_optimizer=True,
            shards_gradients=True,
            shards_parameters=True,
            shards_within_groups=True,
            gathers_by_unit=True,
        ),
    )
}


@dataclass(frozen=True, slots=True)
class Layout:
    """The world size and the ranks per node. The ranks of a node are consecutive."""

    world_size: int
    per_node: int

    @property
    def nodes(self) -> int:
        return self.world_size // self.per_node


@dataclass(frozen=True, slots=True)
class Choice:
    """A strategy with the number of ranks that it shards across (1 if it does not); one row of the plan."""

    strategy: Strategy
    shard_group: int
    secondary_copy_ranks: int = 0
    """For hpz, the number of ranks that share a secondary copy of the parameters."""

    @property
    def label(self) -> str:
        """The row's name: `zero3`, `hsdp 8` for groups of 8, or `hpz /8` for a secondary copy over 8 ranks."""
        if self.secondary_copy_ranks:
            return f"{self.strategy.name} /{self.secondary_copy_ranks}"
        return f"{self.strategy.name} {self.shard_group}" if self.strategy.shards_within_groups else self.strategy.name


def build_layout(world: int, per_node: int) -> Layout:
    """Return the rank layout. Raises UsageError if a multi-node world does not fill its nodes."""
    if world <= per_node:
        return Layout(world, world)
    if world % per_node:
        raise UsageError(
            f"{world} ranks do not fill nodes of {per_node}",
            "give --ranks-per-node, or a world size that is a multiple of it",
        )
    return Layout(world, per_node)


def shard_groups(layout: Layout) -> list[int]:
    """Return the group sizes above 1 and below the world size that divide a node evenly or span whole nodes."""
    divisors = [size for size in range(2, layout.world_size) if layout.world_size % size == 0]
    return [size for size in divisors if layout.per_node % size == 0 or size % layout.per_node == 0]


def list_choices(layout: Layout) -> list[Choice]:
    """Return every strategy and group size to evaluate, in display order."""
    groups = shard_groups(layout)
    choices: list[Choice] = []
    for strategy in STRATEGIES.values():
        if strategy.shards_within_groups:
            choices += [Choice(strategy, size) for size in groups]
        elif strategy.name == "hpz":
            # The secondary copy is meant to avoid traffic between nodes, so its group must fit into one node.
            choices += [Choice(strategy, layout.world_size, size) for size in groups if size <= layout.per_node]
        else:
            # Only ddp leaves the optimizer whole. The others shard across all ranks.
            choices.append(Choice(strategy, layout.world_size if strategy.shards_optimizer else 1))
    return choices
