"""Reads stored bytes into tensors and verifies their digests, on several threads.

A large tensor on a GPU is filled through pinned buffers (upload.py), so that reading, checking and copying overlap. Any
other copy to a device is issued by the calling thread.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import torch

from zrun.core.errors import CheckpointError, DamagedError
from zrun.core.host.syscalls import prefer_huge_pages
from zrun.core.storage.protocol import OpenFile
from zrun.formats.checkpoint import digest as digests
from zrun.restart.models.byte_view import aligned, view_of
from zrun.state.tensors.device_digests import (
    bytes_of,
    computes_checksums,
    device_digests,
    gets_device_digest,
    is_device_digest,
)
from zrun.state.tensors.upload import BUFFER_BYTES, Uploader
from zrun.watch.objects.devices import has_streams

MAX_THREADS: Final = 8
_INLINE_BYTES: Final = 256 << 10
"""Up to this size, a read is cheaper than handing it to a thread."""
_STAGING_BYTES: Final = 128 << 20


@dataclass(frozen=True, slots=True)
class StoredRange:
    """Bytes [start, end) of a file. `what` names them in error messages."""

    file: OpenFile
    start: int
    end: int
    digest: str
    what: str


@dataclass(frozen=True, slots=True)
class _Read:
    """A queued read. Each future reads one part, and feeds `check`. `then` is called once the digest is verified.

    A device digest has no `check`, and is computed from `into` afterwards.
    """

    source: StoredRange
    into: torch.Tensor
    check: digests.SplitCheck | None
    futures: list[Future[None]]
    then: Callable[[], object] | None

    def wait(self) -> None:
        for future in self.futures:
            future.result()

    def complete(self, device_digest: str | None) -> None:
        is_intact = self.check.passed() if self.check is not None else device_digest == self.source.digest
        if not is_intact:
            raise DamagedError(f"{self.source.what}: digest mismatch, the data is corrupt")
        if self.then is not None:
            self.then()


def takes_raw_bytes(tensor: torch.Tensor) -> bool:
    """Whether `ReadQueue.read` can fill the tensor's memory directly with the saved bytes."""
    if not tensor.is_contiguous() or tensor.is_conj() or tensor.is_neg():
        return False
    if not gets_device_digest(tensor):
        return tensor.is_cpu
    # Another thread may not write an inference tensor.
    return has_streams(tensor.device.type) and not tensor.is_inference() and computes_checksums(tensor.device)


class ReadQueue:
    """Reads in the background. A target has its content only after `finish`. Call `close` before closing the files.

    Any method may raise the CheckpointError or OSError of an earlier read. The other reads are then abandoned.
    """

    def __init__(self, threads: int) -> None:
        self._threads = max(1, min(threads, MAX_THREADS))
        self._pool: ThreadPoolExecutor | None = None
        self._reads: list[_Read] = []
        self._claimed_storages: set[int] = set()
        """The memory that the queued reads will write."""
        self._staging: torch.Tensor | None = None
        """The buffer of `read_staged`. Queued reads occupy its first `_staged_bytes`."""
        self._staged_bytes = 0
        self._uploaders: dict[torch.device, Uploader] = {}

    def read(self, source: StoredRange, target: torch.Tensor) -> None:
        """Queue a read into a tensor of the same size, for which `takes_raw_bytes` holds."""
        self._claim(target)
        if target.is_cpu:
            prefer_huge_pages(target.data_ptr(), target.nbytes)
        self._start(source, target, None)

    def read_staged(self, source: StoredRange, target: torch.Tensor, copy: Callable[[torch.Tensor], object]) -> None:
        """Queue a read into a reused buffer. `copy` gets the verified bytes, and must store them in `target`.

        The buffer is overwritten once `copy` returns, so a copy to a device must block.
        """
        self._claim(target)
        size = source.end - source.start
        if self._staging is None or self._staged_bytes + size > len(self._staging):
            # Finishing empties the buffer. It also drops all claims, so the target is claimed again.
            self.finish()
            self._claim(target)
            if self._staging is None or size > len(self._staging):
                self._staging = None  # free the old buffer first, so that the two never exist together
                self._staging = torch.empty(max(size, _STAGING_BYTES), dtype=torch.uint8, device="cpu")

        staged = self._staging[self._staged_bytes : self._staged_bytes + size]
        self._staged_bytes += aligned(size)
        self._start(source, staged, lambda: copy(staged))

    def finish(self) -> None:
        """Wait for all queued reads, and verify them."""
        try:
            for read in self._reads:
                read.wait()
            # Together, since each transfer of checksums waits for the device.
            computed_digests = device_digests(
                {index: read.into for index, read in enumerate(self._reads) if read.check is None}
            )
            for index, read in enumerate(self._reads):
                read.complete(computed_digests.get(index))
        except BaseException:
            self.close()
            raise
        self._reads = []
        self._claimed_storages = set()
        self._staged_bytes = 0

    def close(self) -> None:
        """Abandon the queued reads. No target is written after this returns."""
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)
        self._pool = self._staging = None
        self._uploaders = {}
        self._reads = []
        self._claimed_storages = set()
        self._staged_bytes = 0

    def _claim(self, target: torch.Tensor) -> None:
        """Wait for the queued reads if one writes the same storage. Then note the storage as being written.

        Tensors that overlap, such as tied weights, must be written in order.
        """
        if target.is_cpu or has_streams(target.device.type):  # other devices may have no addresses
            storage = target.untyped_storage().data_ptr()
            if storage in self._claimed_storages:
                self.finish()
            self._claimed_storages.add(storage)

    def _start(self, source: StoredRange, into: torch.Tensor, then: Callable[[], object] | None) -> None:
        try:
            part_bytes = source.file.preferred_read_size if into.is_cpu else BUFFER_BYTES
            check, parts = _split(source, part_bytes)
            if into.is_cpu:
                read_part = partial(_read_part, source, into)
            else:
                read_part = partial(_upload_part, source, bytes_of(into), self._uploader_for(into.device))

            threaded = not into.is_cpu or (self._threads > 1 and into.nbytes > _INLINE_BYTES)
            if threaded:
                self._pool = self._pool or ThreadPoolExecutor(self._threads, "zrun-read")
                futures = [self._pool.submit(read_part, part) for part in parts]
            else:
                futures = []
                for part in parts:
                    read_part(part)
        except BaseException:
            self.close()
            raise

        self._reads.append(_Read(source, into, check, futures, then))
        # This read is done, and no earlier one is pending. Finishing now lets the next read reuse the same part of the
        # staging buffer, while that is still in the CPU's cache.
        if not threaded and len(self._reads) == 1:
            self.finish()

    def _uploader_for(self, device: torch.device) -> Uploader:
        if device not in self._uploaders:
            self._uploaders[device] = Uploader(device, self._threads)
        return self._uploaders[device]


class _ReadPart(NamedTuple):
    """The bytes [start, end) of a read, and the hasher that must be given them, if any."""

    start: int
    end: int
    hasher: digests.Hasher | None


def _split(source: StoredRange, part_bytes: int) -> tuple[digests.SplitCheck | None, list[_ReadPart]]:
    """Return the check of a read, or None for a device digest, and the parts that threads may read at once."""
    size = source.end - source.start
    if is_device_digest(source.digest):
        return None, [_ReadPart(start, min(start + part_bytes, size), None) for start in range(0, size, part_bytes)]
    try:
        check = digests.SplitCheck(source.digest, size, part_bytes)
    except ValueError as error:
        raise CheckpointError(f"{source.what}: digest {source.digest[:40]!r} uses an unknown algorithm") from error
    return check, [_ReadPart(*part) for part in check.parts]


def _read_part(source: StoredRange, into: torch.Tensor, part: _ReadPart) -> None:
    view = view_of(into)[: part.end]
    for start in range(part.start, part.end, source.file.preferred_read_size):
        _read_block(source, part, start, view[start : start + source.file.preferred_read_size])


def _upload_part(source: StoredRange, into: torch.Tensor, uploader: Uploader, part: _ReadPart) -> None:
    for start in range(part.start, part.end, BUFFER_BYTES):
        with uploader.buffer_for(into[start : min(start + BUFFER_BYTES, part.end)]) as buffer:
            _read_block(source, part, start, buffer)


def _read_block(source: StoredRange, part: _ReadPart, start: int, block: memoryview) -> None:
    fill_from(source.file, source.start + start, block, source.what)
    if part.hasher is not None:
        part.hasher.update(block)


def fill_from(file: OpenFile, start: int, view: memoryview, what: str) -> None:
    """Fill `view` with the file's bytes from `start` on. Raises OSError, or a CheckpointError that names `what`."""
    filled = 0
    while filled < len(view):
        count = file.read_into(view[filled:], start + filled)
        if count == 0:
            raise CheckpointError(f"{what}: the file ends at byte {start + filled}")
        filled += count
