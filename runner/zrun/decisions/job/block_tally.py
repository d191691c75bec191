"""Combines what the nodes of an attempt report of their ranks' blocks (wire/blocks.py)."""

from collections import Counter
from dataclasses import dataclass, field

from zrun.wire.blocks import NO_BLOCKS, BlockStatus


@dataclass(slots=True)
class BlockTally:
    """Each node's latest status. Equal ones are counted, so that a report costs the same in a job of any size."""

    by_node: dict[str, BlockStatus] = field(default_factory=dict)
    counts: Counter[BlockStatus] = field(default_factory=Counter)

    def update(self, node: str, status: BlockStatus) -> None:
        if (previous := self.by_node.pop(node, None)) is not None:
            self.counts -= Counter([previous])
        if status != NO_BLOCKS:
            self.by_node[node] = status
            self.counts[status] += 1

    def combined(self, node_count: int) -> BlockStatus:
        statuses = list(self.counts)
        return BlockStatus(
            in_block=any(status.in_block for status in statuses),
            all_in_blocks=len(self.by_node) == node_count and all(status.all_in_blocks for status in statuses),
            proceeds=any(status.proceeds for status in statuses),
            works=any(status.works for status in statuses),
            saves=any(status.saves for status in statuses),
            exits=any(status.exits for status in statuses),
        )
