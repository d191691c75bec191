"""Ranks as threads of this process."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.state.threads import Wires

from zrun.core.errors import CheckpointError
from zrun.state.checkpointer import Checkpointer
from zrun.watch.rank.consensus import Consensus


class Folder:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.warned: list[str] = []


class Threads:
    """Agreement between threads instead of processes."""

    def __init__(self, ranks: int) -> None:
        self.values: list[Any] = [None] * ranks
        self._wires = Wires()

    def consensus(self, rank: int, world_size: int) -> Consensus:
        return self._wires.consensus(rank, world_size)

    def run(self, folder: Folder, act: Callable[[int, Checkpointer], Any], attempt: int = 1) -> list[Any]:
        results: list[Any] = [None] * len(self.values)

        def one(rank: int) -> None:
            made = Checkpointer(
                folder.path,
                job="toy-1",
                name="toy",
                attempt=attempt,
                rank=rank,
                world_size=1,
                seed=3,
                warn=folder.warned.append,
            )
            made._consensus = made._saver.background_consensus = made._replicas.consensus = self.consensus(
                rank, len(self.values)
            )
            made._newest._consensus = made._consensus
            try:
                results[rank] = act(rank, made)
            except CheckpointError as error:
                results[rank] = error

        threads = [threading.Thread(target=one, args=(rank,)) for rank in range(len(self.values))]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        return results
