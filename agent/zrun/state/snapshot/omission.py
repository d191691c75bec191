"""Decides which frozen shards are omitted when a snapshot is written to disk, after the ranks have gone.

A checkpoint need not hold weights that training does not change, such as the base model under LoRA. It can list just a
shard's checksum, its *content id*, if that content is in the base model's files, or in the *store*, the folder in which
zrun keeps frozen weights once for all checkpoints.

Each rank has left a *note* with the `names` of its frozen tensors, the size and time of the base model's `files`, and
the content ids that it has `found` in them. The names only select candidates, whose ids are then computed from the
snapshot's own bytes. What the snapshot itself omits stays omitted.
"""

from collections.abc import Sequence
from pathlib import Path

import torch

from zrun.core.ipc.snapshots import FrozenNote
from zrun.core.storage.protocol import OpenFile, read_blocks
from zrun.restart.models.byte_view import dtype_of, view_of
from zrun.state.snapshot.contents import StoredShard
from zrun.state.tensors.frozen_sources import FrozenShard, ModelFiles, StoredShards, content_ids, stamp_files


class Omission:
    """Judges one snapshot's shards by the `notes` in the ranks' slots. Without any note, nothing is omitted."""

    def __init__(self, notes: Sequence[FrozenNote], store: Path | None) -> None:
        self._names = {name for note in notes for name in note["names"]}
        stamps = stamp_files({path for note in notes for path in note["files"]})
        self.files = ModelFiles(sorted(stamps))
        self._stored = StoredShards(store, rank=0)

        self._in_files: set[str] = set()
        """The content ids that a rank has found in files that have not changed since."""
        for note in notes:
            is_unchanged = all(stamps.get(path) == stamp for path, stamp in note["files"].items())
            if note["files"] and is_unchanged:
                self._in_files.update(note["found"])

    def applies_to(self, shard: StoredShard) -> bool:
        """Whether the shard is a candidate: it is frozen, its `local` shape is not a scalar's, and it has bytes."""
        return shard.name in self._names and bool(shard.local) and shard.end > shard.start

    def content_id(self, shard: StoredShard, source: OpenFile) -> str | None:
        """Return a candidate's id if it can be omitted, or None if it must be written.

        Raises OSError if `source` cannot be read.
        """
        try:
            frozen = _identify(shard, source)
            is_known = frozen.content_id in self._in_files or self._stored.locate(frozen) is not None
            # If neither a note nor the store has it, search the base model's files, which is slower.
            return frozen.content_id if is_known or self.files.read(frozen) is not None else None
        except (MemoryError, RuntimeError):
            # Identifying a shard takes a whole copy in memory. If that fails, it is written, which needs less.
            return None


def _identify(shard: StoredShard, source: OpenFile) -> FrozenShard:
    content = torch.empty(shard.local, dtype=dtype_of(shard.dtype, shard.name), device="cpu")
    view = view_of(content)
    for block in read_blocks(source, shard.start, shard.end):
        view[: len(block)] = block
        view = view[len(block) :]
    (content_id,) = content_ids([content])
    return FrozenShard(content_id, content.dtype, tuple(shard.shape), tuple(shard.offsets), tuple(shard.local))
