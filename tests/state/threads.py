"""Ranks as threads: the real Consensus, with queues in place of sockets."""

import queue
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from zrun.watch.rank.consensus import Consensus


class Wires:
    """`received` counts each rank's bytes."""

    def __init__(self) -> None:
        self._queues: dict[tuple[int, int], queue.SimpleQueue[bytes]] = {}
        self.received: Counter[int] = Counter()

    def between(self, sender: int, receiver: int) -> queue.SimpleQueue[bytes]:
        return self._queues.setdefault((sender, receiver), queue.SimpleQueue())

    def consensus(self, rank: int, world_size: int) -> Consensus:
        return Consensus(rank, world_size, channel=_End(self, rank))

    def run(self, world_size: int, act: Callable[[Consensus], Any]) -> list[Any]:
        with ThreadPoolExecutor(world_size) as pool:
            return list(pool.map(act, [self.consensus(rank, world_size) for rank in range(world_size)]))


@dataclass
class _End:
    wires: Wires
    rank: int

    def send(self, peer: int, message: bytes) -> None:
        self.wires.between(self.rank, peer).put(message)

    def receive(self, peer: int) -> bytes:
        message = self.wires.between(peer, self.rank).get(timeout=60)
        self.wires.received[self.rank] += len(message)
        return message
