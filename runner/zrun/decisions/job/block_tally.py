"""Combines what the nodes of an attempt report of their ranks' blocks (wire/blocks.py)."""

from dataclasses import dataclass, field

from msgspec import structs

from zrun.wire.blocks import NO_BLOCKS, BlockStatus


@dataclass(slots=True)
class BlockTally:
    """Each node's latest status. Their fields are counted, so that a report costs the same in a job of any size."""

    by_node: dict[str, BlockStatus] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)
    """For each field of a status, the number of nodes on which it is true. The job's saved state has it as JSON."""

    def update(self, node: str, status: BlockStatus) -> None:
        self._count(self.by_node.pop(node, NO_BLOCKS), -1)
        if status != NO_BLOCKS:
            self.by_node[node] = status
            self._count(status, 1)

    def _count(self, status: BlockStatus, change: int) -> None:
        for name, is_true in structs.asdict(status).items():
            if is_true:
                self.counts[name] = self.counts.get(name, 0) + change

    def combined(self, node_count: int) -> BlockStatus:
        on_any_node = {name: count > 0 for name, count in self.counts.items()}
        return BlockStatus(**on_any_node | {"all_in_blocks": self.counts.get("all_in_blocks", 0) == node_count})
