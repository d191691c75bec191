"""Writes one rank's frozen shards to the store, a batch at a time, while training continues.

The *store* is a folder beside the checkpoints. It holds frozen weights once, so that each checkpoint can omit them. A
shard is stored under its *content id*, which is its checksum. A *batch* here is a set of shards that make one file.
"""

import os
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import torch

from zrun.core.host.atomic_files import fsync_folder
from zrun.core.host.shared_files import make_shared_folder
from zrun.core.storage import reads
from zrun.core.storage.factory import get_storage
from zrun.formats.checkpoint.safetensors import Entry, encode_header
from zrun.state.disk.background import BackgroundTask
from zrun.state.tensors.frozen_sources import FrozenShard, content_ids, file_prefix

_FIRST_BATCH_BYTES: Final = 4 << 20
"""Small layers, such as a random head, are the likeliest to differ after a restart. They get a file of their own."""
_BATCH_BYTES: Final = 256 << 20


class FrozenWriter:
    """`write_batch` copies shards to the host on the training thread, and a background thread makes one file of them.

    So memory use is bounded, no other thread touches the device during training, and no tensor of the script is kept
    alive. A file gets its final name once it is durable, and only then do its shards enter `paths_by_content_id`.
    The first error sets `failure_reason`, after which nothing more is written.
    """

    def __init__(self, folder: Path, rank: int) -> None:
        self._folder = folder
        self._rank = rank
        self.paths_by_content_id: dict[str, Path] = {}
        self.failure_reason = ""
        self._batch_count = 0
        self._file_task = BackgroundTask("zrun-frozen")
        self._write_rest_task = BackgroundTask("zrun-frozen-rest")
        self._cancelled = threading.Event()
        self._copying = threading.Lock()
        """Held while the thread of `write_rest` reads tensors, so that `cancel` can wait for it."""

    @property
    def is_idle(self) -> bool:
        """Whether it can take another batch, which it never can after a failure or `cancel`."""
        return not (
            self._file_task.busy or self._write_rest_task.busy or self.failure_reason or self._cancelled.is_set()
        )

    def write_batch(self, shards: Sequence[tuple[FrozenShard, torch.Tensor]]) -> list[FrozenShard]:
        """Start writing the smallest of these shards, as many as fit in a batch, but at least one.

        Return those of the batch that no longer match their content id. They were not frozen, and are not written.
        """
        batch: list[tuple[FrozenShard, torch.Tensor]] = []
        room = _BATCH_BYTES if self._batch_count else _FIRST_BATCH_BYTES
        for shard, tensor in sorted(shards, key=lambda pair: pair[0].bytes):
            room -= shard.bytes
            if batch and room < 0:
                break
            batch.append((shard, tensor))

        changed: list[FrozenShard] = []
        copies: dict[str, bytearray] = {}
        for (shard, tensor), content_id in zip(batch, content_ids([tensor for _, tensor in batch]), strict=True):
            if content_id == shard.content_id:
                copies[content_id] = _copy_to_host(tensor)
            else:
                changed.append(shard)

        if copies:
            self._batch_count += 1
            self._file_task.start(lambda: self._write(copies))
        return changed

    def write_rest(self, shards: Callable[[], Sequence[tuple[FrozenShard, torch.Tensor]]]) -> None:
        """Start a thread that calls `shards` and writes them all. Training must have stopped: it reads the tensors."""

        def write_all() -> None:
            unwritten = shards()
            try:
                # Each round waits for the previous file, and starts the next. A shard that has changed is given up.
                while self._file_task.wait() and unwritten and not self.failure_reason:
                    with self._copying:
                        if self._cancelled.is_set():
                            return
                        unwritten = [pair for pair in unwritten if pair[0].content_id not in self.paths_by_content_id]
                        changed = self.write_batch(unwritten)
                        unwritten = [pair for pair in unwritten if pair[0] not in changed]
            except Exception as error:
                self.failure_reason = f"{type(error).__name__}: {error}"

        if not self._write_rest_task.busy:
            self._write_rest_task.start(write_all)

    def wait(self, within_s: float | None = None) -> bool:
        """Wait for the writes that were started, and return whether they have ended."""
        return self._write_rest_task.wait(within_s) and self._file_task.wait(within_s)

    def cancel(self) -> None:
        """Give up the file in progress, and start no other."""
        self._cancelled.set()
        with self._copying:  # a thread that is inside torch at exit aborts the rank
            self._remove_unfinished()

    def forget_deleted(self) -> None:
        """Drop the entries whose file is gone. zrun deletes the store if the script runs out of space."""
        deleted_files = {path for path in set(self.paths_by_content_id.values()) if not os.path.exists(path)}  # noqa: PTH110 - it never raises
        if deleted_files:
            self.failure_reason = self.failure_reason or f"files in {self._folder} were deleted"
            self.paths_by_content_id = {
                key: path for key, path in list(self.paths_by_content_id.items()) if path not in deleted_files
            }

    def _write(self, copies: Mapping[str, bytearray]) -> None:
        final = self._folder / f"{file_prefix(self._rank)}{secrets.token_hex(6)}.safetensors"
        unfinished = final.with_suffix(".tmp")
        header = encode_header([Entry(key, "U8", [len(data)], len(data)) for key, data in copies.items()], {})

        try:
            # Only the first batch creates the folder. If it is missing later, it was deleted to free space.
            if self._batch_count == 1:
                make_shared_folder(self._folder)
                fsync_folder(self._folder.parent)
                self._remove_unfinished()
            with get_storage(unfinished).new_file(unfinished, 0) as file:
                for data in (bytearray(header), *copies.values()):
                    if self._cancelled.is_set():
                        raise InterruptedError("the training has ended")
                    file.write(memoryview(data))
                file.finish()
            unfinished.rename(final)
            fsync_folder(self._folder)
        except OSError as error:
            self.failure_reason = error.strerror or str(error)
            self._remove_unfinished()
        else:
            self.paths_by_content_id.update(dict.fromkeys(copies, final))

    def _remove_unfinished(self) -> None:
        with suppress(OSError):
            for file in reads.glob(self._folder, f"{file_prefix(self._rank)}*.tmp"):
                file.unlink()


def _copy_to_host(tensor: torch.Tensor) -> bytearray:
    data = bytearray(tensor.nbytes)
    torch.frombuffer(data, dtype=torch.uint8).view(tensor.dtype).view(tensor.shape).copy_(tensor)
    return data
