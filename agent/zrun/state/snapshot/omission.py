"""Decides which frozen shards are omitted when a snapshot is written to disk, after the ranks have gone.

What the snapshot omits stays omitted. For the rest, the ranks only name the candidates. Each one's content id is
computed from the snapshot's own bytes, and the shard is omitted only if that content can be had now: from the store, or
from the base model's files. A rank's comparison with those files counts as long as they have not changed. Otherwise the
writer compares.

A *content id* is a shard's checksum. The *store* is the folder in which zrun keeps frozen weights once for all
checkpoints. Each rank has left a *note* with the `names` of its frozen tensors, the size and time of the base model's
`files`, and the content ids that it has `found` in them.
"""

from collections.abc import Sequence
from pathlib import Path

import torch

from zrun.core.ipc.snapshots import FrozenNote
from zrun.core.storage.protocol import OpenFile, read_blocks
from zrun.restart.models.byte_view import dtype_of, view_of
from zrun.state.snapshot.index import StoredShard
from zrun.state.tensors.frozen_sources import FrozenShard, ModelFiles, StoredShards, content_ids, stamp_files


class Omission:
    """Judges one snapshot's shards by the `notes` in the ranks' slots. Without any note, nothing is omitted."""

    def __init__(self, notes: Sequence[FrozenNote], store: Path | None) -> None:
        self._names = {name for note in notes for name in note["names"]}
        now = stamp_files({path for note in notes for path in note["files"]})
        self.files = ModelFiles(sorted(now))
        self._stored = StoredShards(store, 0)
        current = [note for note in notes if note["files"] and note["files"].items() <= now.items()]
        self._in_files = {content_id for note in current for content_id in note["found"]}

    def applies_to(self, shard: StoredShard) -> bool:
        """Whether the shard is a candidate."""
        return shard.name in self._names and bool(shard.local) and shard.end > shard.start

    def content_id(self, shard: StoredShard, source: OpenFile) -> str | None:
        """Return the id of a candidate that need not be written. Raises OSError if `source` cannot be read."""
        try:
            frozen = _identify(shard, source)
            is_known = frozen.content_id in self._in_files or self._stored.locate(frozen) is not None
            return frozen.content_id if is_known or self.files.read(frozen) is not None else None
        except (MemoryError, RuntimeError):  # writing it needs less memory
            return None


def _identify(shard: StoredShard, source: OpenFile) -> FrozenShard:
    content = torch.empty(shard.local, dtype=dtype_of(shard.dtype, shard.name), device="cpu")
    view = view_of(content)
    for block in read_blocks(source, shard.start, shard.end):
        view[: len(block)] = block
        view = view[len(block) :]
    (content_id,) = content_ids([content])
    return FrozenShard(content_id, content.dtype, tuple(shard.shape), tuple(shard.offsets), tuple(shard.local))
