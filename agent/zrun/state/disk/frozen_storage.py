"""Writes frozen weights to disk once, so that checkpoints can refer to them instead of repeating them.

Most frozen shards are in the base model's files already. The rest, such as a randomly initialized head, go to the
*store*, a folder beside the checkpoints. Each is stored under its *content id*, which is its checksum.

A FileComparison finds out which shards those are. Its `shards` describes all frozen shards by key. Its thread works
through the keys in `uncompared_keys`, and adds those that the files lack to `not_in_files`. Since that may grow at any
moment, the code here iterates over copies of it.
"""

from collections.abc import Collection
from pathlib import Path
from typing import Final

import torch

from zrun.core.errors import CheckpointError
from zrun.core.storage.factory import get_storage
from zrun.state.components.train_state import TrainState
from zrun.state.disk.frozen_comparison import FileComparison
from zrun.state.disk.frozen_writer import FrozenWriter
from zrun.state.tensors.frozen_sources import FrozenShard, StoredShards

_FREE_SPACE_FACTOR: Final = 3
"""The disk must have this many times the needed bytes free, so that the script's own saves still fit."""
_LiveShards = list[tuple[FrozenShard, torch.Tensor]]
"""The description of each shard, and the script's tensor."""


class FrozenStorage:
    """Gives the writer a batch of shards after each step, until all are stored. Without a `store`, it is idle."""

    def __init__(self, train_state: TrainState, comparison: FileComparison, store: Path | None) -> None:
        self.writer: FrozenWriter | None = None
        """Writes in the background. It is None until `open`, and gives up once it has a `failure_reason`."""
        self._train_state = train_state
        self._comparison = comparison
        self._store = store
        self._changed: set[FrozenShard] = set()
        """The shards that the script has modified or unfrozen before they could be stored."""

    def open(self, rank: int) -> None:
        """Create the writer, and tell it which shards earlier attempts have stored."""
        if self._store is None:
            return
        self.writer = FrozenWriter(self._store, rank)
        earlier = StoredShards(self._store, rank)
        for key in list(self._comparison.not_in_files):
            if (path := earlier.locate(self._comparison.shards[key])) is not None:
                self.writer.paths_by_content_id[self._comparison.shards[key].content_id] = path

    def check_room(self, needed: int) -> bool:
        """Return whether `needed` bytes may be stored, and fail the writer if not."""
        if self.writer is None or self._store is None:
            return False
        free_bytes = get_storage(self._store).free_bytes(self._store)  # -1 if unknown
        if 0 <= free_bytes < _FREE_SPACE_FACTOR * needed:
            self.writer.failure_reason = "the disk has too little room"
        return not self.writer.failure_reason

    def unstored_keys(self) -> set[str]:
        """Return the keys of the shards that still have to be stored."""
        stored = self.writer.paths_by_content_id if self.writer is not None else {}
        shards = {key: self._comparison.shards[key] for key in list(self._comparison.not_in_files)}
        return {key for key, shard in shards.items() if shard.content_id not in stored and shard not in self._changed}

    def unstored_bytes(self) -> int:
        return sum(self._comparison.shards[key].bytes for key in self.unstored_keys())

    def changed_keys(self) -> set[str]:
        """The keys of the shards that were modified before they could be stored."""
        return {key for key, shard in self._comparison.shards.items() if shard in self._changed}

    def store_next_batch(self) -> None:
        """Start storing the next batch, if the previous one is written."""
        writer = self.writer
        if writer is None or not writer.is_idle:
            return
        keys = self.unstored_keys()
        if not keys:
            return

        try:
            still_frozen = self._pair_with_tensors(keys)
            unfrozen = {self._comparison.shards[key] for key in keys} - {shard for shard, _ in still_frozen}
            self._changed |= unfrozen
            # The writer takes as many as fit in a batch, and returns those that no longer match their checksums.
            modified = writer.write_batch(still_frozen)
            self._changed.update(modified)
        except (CheckpointError, MemoryError, RuntimeError) as error:
            writer.failure_reason = f"{type(error).__name__}: {error}"

    def store_rest(self) -> None:
        """Start storing all that is left. Training must have stopped."""
        if self.writer is None:
            return
        try:
            # Include the shards that the comparison has not reached, since the files may turn out to lack them too.
            candidates = self._pair_with_tensors(set(self._comparison.uncompared_keys) | self.unstored_keys())
            self.writer.write_rest(lambda: self._unstored_among(candidates))
        except (CheckpointError, RuntimeError) as error:
            self.writer.failure_reason = f"{type(error).__name__}: {error}"

    def _unstored_among(self, candidates: _LiveShards) -> _LiveShards:
        """Wait for the comparison to end, and return the candidates that need storing. Runs on the writer's thread."""
        self._comparison.thread.wait()
        wanted = {self._comparison.shards[key] for key in self.unstored_keys()}
        return [(shard, tensor) for shard, tensor in candidates if shard in wanted]

    def _pair_with_tensors(self, keys: Collection[str]) -> _LiveShards:
        """Return the description and the tensor for each key whose shard is still frozen."""
        return [
            (self._comparison.shards[shard.key], shard.local)
            for shard in self._train_state.frozen_shards()
            if shard.key in keys
        ]
