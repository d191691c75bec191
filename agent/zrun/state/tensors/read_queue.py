"""Reads stored bytes into tensors and verifies their digests, on several threads.

The threads touch only host memory. Copies to a device are issued by the calling thread, because the current stream is
per thread.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

import torch

from zrun.core.errors import CheckpointError, DamagedError
from zrun.core.host.syscalls import prefer_huge_pages
from zrun.core.storage.protocol import OpenFile
from zrun.formats.checkpoint import digest as digests
from zrun.restart.models.byte_view import aligned, view_of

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
    """A queued read. Each future reads one part, and feeds `check`. `then` is called once the digest is verified."""

    source: StoredRange
    check: digests.SplitCheck
    futures: list[Future[None]]
    then: Callable[[], object] | None

    def complete(self) -> None:
        for future in self.futures:
            future.result()
        if not self.check.passed():
            raise DamagedError(f"{self.source.what}: digest mismatch, the data is corrupt")
        if self.then is not None:
            self.then()


class ReadQueue:
    """Reads in the background. A target has its content only after `finish`. Call `close` before closing the files.

    Any method may raise the CheckpointError or OSError of an earlier read. The other reads are then abandoned.
    """

    def __init__(self, threads: int) -> None:
        self._threads = min(threads, MAX_THREADS)
        self._pool: ThreadPoolExecutor | None = None
        self._reads: list[_Read] = []
        self._claimed_storages: set[int] = set()
        """The memory that the queued reads will write."""
        self._staging: torch.Tensor | None = None
        """The buffer of `read_staged`. Queued reads occupy its first `_staged_bytes`."""
        self._staged_bytes = 0

    def read(self, source: StoredRange, target: torch.Tensor) -> None:
        """Queue a read into a contiguous CPU tensor of the same size."""
        self._claim(target)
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
                read.complete()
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
        self._reads = []
        self._claimed_storages = set()
        self._staged_bytes = 0

    def _claim(self, target: torch.Tensor) -> None:
        """Wait for the queued reads if one writes the same storage. Then note the storage as being written.

        Tensors that overlap, such as tied weights, must be written in order.
        """
        # A tensor on a device needs no claim: only the calling thread copies to it, in the order of the reads.
        if target.is_cpu:
            storage = target.untyped_storage().data_ptr()
            if storage in self._claimed_storages:
                self.finish()
            self._claimed_storages.add(storage)

    def _start(self, source: StoredRange, into: torch.Tensor, then: Callable[[], object] | None) -> None:
        try:
            check = _check_for(source)
            threaded = self._threads > 1 and into.nbytes > _INLINE_BYTES
            if threaded:
                self._pool = self._pool or ThreadPoolExecutor(self._threads, "zrun-read")
                futures = [self._pool.submit(_read_part, source, into, part) for part in check.parts]
            else:
                futures = []
                for part in check.parts:
                    _read_part(source, into, part)
        except BaseException:
            self.close()
            raise

        self._reads.append(_Read(source, check, futures, then))
        # This read is done, and no earlier one is pending. Finishing now lets the next read reuse the same part of the
        # staging buffer, while that is still in the CPU's cache.
        if not threaded and len(self._reads) == 1:
            self.finish()


def _check_for(source: StoredRange) -> digests.SplitCheck:
    try:
        return digests.SplitCheck(source.digest, source.end - source.start, source.file.preferred_read_size)
    except ValueError as error:
        raise CheckpointError(f"{source.what}: digest {source.digest[:40]!r} uses an unknown algorithm") from error


def _read_part(source: StoredRange, into: torch.Tensor, part: digests.Part) -> None:
    view = view_of(into)[: part.end]
    offset = part.start
    while offset < part.end:
        count = source.file.read_into(view[offset : offset + source.file.preferred_read_size], source.start + offset)
        if count == 0:
            raise CheckpointError(f"{source.what}: the file ends at byte {source.start + offset}")
        part.hasher.update(view[offset : offset + count])
        offset += count
