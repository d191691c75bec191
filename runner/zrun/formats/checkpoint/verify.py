"""Verifies every byte of a checkpoint against its manifest, for `zrun ckpt verify`.

Works offline, without torch or pickle. Hashing releases the GIL and runs on all cores.

Each rank's file (a ShardFile) consists of a header, *chunks* and an *index*. A chunk is one shard of a tensor. The
index has the byte range and digest of each chunk, and the manifest has the digests of the header and the index. (In
older checkpoints, the manifest lists the chunks itself.) An *omitted* chunk is a frozen tensor that is stored
elsewhere.

`verify` therefore reads the manifest, then the indexes, checks that the chunks make up whole tensors, and last hashes
all three parts of each file. It collects the problems as messages, and does not stop at the first.
"""

import math
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from zrun.core.errors import CheckpointError, StoreError
from zrun.core.storage import reads
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.core.storage.protocol import MAX_OPEN_FILES, OpenFile, OpenFolder, read_blocks
from zrun.formats.checkpoint import manifest as manifests
from zrun.formats.checkpoint.digest import Check
from zrun.formats.checkpoint.file_index import INDEX, FileIndex
from zrun.formats.checkpoint.manifest import MANIFEST, Chunk, Manifest, ShardFile, TensorEntry, without_rank
from zrun.formats.checkpoint.safetensors import ITEM_BYTES

_BATCH_BYTES: Final = 16 << 20
"""Small tensors are verified in batches of about this many bytes."""

Advance = Callable[[int], None]
"""A progress callback, which gets the number of bytes that were just read."""


class _NamedChunk(NamedTuple):
    """A chunk, with the name of its tensor."""

    name: str
    chunk: Chunk


class _ReadProblem(str):
    """A message about a failed read. Its type tells `VerifyResult.damage` that it proves no damage."""

    __slots__ = ()


def _describe(name: str, error: Exception) -> str:
    """Turn an error into a message. A missing file counts as damage, and any other OSError as a _ReadProblem."""
    text = f"{name}: {error}"
    return _ReadProblem(text) if isinstance(error, OSError) and not isinstance(error, reads.ABSENT) else text


@dataclass(frozen=True, slots=True)
class VerifyResult:
    """The result of `verify`. The checkpoint is intact if `problems` is empty."""

    path: StoragePath
    manifest: Manifest | None
    bytes: int
    problems: list[str] = field(default_factory=list)

    @property
    def ok(self) -> bool:
        return not self.problems

    @property
    def damage(self) -> list[str]:
        """The problems that prove the checkpoint corrupt."""
        return [problem for problem in self.problems if not isinstance(problem, _ReadProblem)]


def cores() -> int:
    """Cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def verify(folder: StoragePath, on_bytes: Advance | None = None, threads: int | None = None) -> VerifyResult:
    """Verify one checkpoint. `on_bytes` is called from worker threads with each increment of bytes read.

    Raises StoreError if an object store fails, since that does not imply damage.
    """
    with ExitStack() as stack:
        try:
            open_folder = stack.enter_context(get_storage(folder).open_checkpoint(folder))
            manifest = manifests.read_outline(folder)
        except FileNotFoundError:
            return VerifyResult(folder, None, 0, [f"{folder.name}: no {MANIFEST}, so it is not a checkpoint"])
        except StoreError:
            # A StoreError is both an OSError and a CheckpointError, so each handler in this file lets it pass first.
            raise
        except (OSError, CheckpointError, UnicodeDecodeError) as error:
            return VerifyResult(folder, None, 0, [_describe(MANIFEST, error)])

        pool = stack.enter_context(ThreadPoolExecutor(threads or cores(), "zrun-verify"))
        advance = serialize_callback(on_bytes)
        index_problems: dict[str, str] = {}
        read_index = partial(_read_index, open_folder, index_problems)
        try:
            # This calls `_read_index` for each file, which fills `index_problems`.
            manifest = manifest.with_chunks(read_index)
        except StoreError:
            raise
        except CheckpointError as error:
            return VerifyResult(folder, manifest, manifest.bytes, [str(error)])
        # Without all indexes, the coverage would only report their chunks as missing.
        problems = list(index_problems.values()) or check_coverage(manifest)

        chunks_by_file = _chunks_of(manifest)
        if manifest.left_early:
            for shard in manifest.files:
                _add_unlisted(chunks_by_file[shard.path], shard, read_index(shard) or {})
        files = [shard for shard in manifest.files if shard.path not in index_problems]
        # A checkpoint may have more files than a process can keep open, so they are verified in groups.
        for start in range(0, len(files), MAX_OPEN_FILES):
            open_folder.close_files()
            file_group = files[start : start + MAX_OPEN_FILES]
            collectors = [
                _start_file(pool, open_folder, shard, chunks_by_file[shard.path], advance) for shard in file_group
            ]
            problems += [message for collect in collectors for message in collect()]
    return VerifyResult(folder, manifest, manifest.bytes, problems)


def _read_index(open_folder: OpenFolder, problems: dict[str, str], shard: ShardFile) -> FileIndex | None:
    """Return a file's index, or add to `problems` why it cannot be read."""
    # Close the previous file, since there may be more than a process can keep open.
    open_folder.close_files()
    file, problem = _open_file(open_folder, shard)
    try:
        if file is not None and not problem:
            return shard.read_index(file)
    except StoreError:
        raise
    except CheckpointError as error:
        problem = str(error)
    except OSError as error:
        problem = _describe(shard.path, error)
    problems[shard.path] = problem
    return None


def _start_file(
    pool: ThreadPoolExecutor, open_folder: OpenFolder, shard: ShardFile, chunks: list[_NamedChunk], advance: Advance
) -> Callable[[], list[str]]:
    """Start verifying a file, and return a function that waits for its problems."""
    handle, problem = _open_file(open_folder, shard)
    if handle is None or problem:
        return lambda: [problem]
    futures = [pool.submit(_verify_chunks, handle, shard, batch, advance) for batch in _batch_chunks(chunks)]
    header_check = pool.submit(_verify_header, handle, shard, chunks, advance)

    def collect() -> list[str]:
        chunk_problems = [message for future in futures for message in future.result()]
        header_problems = header_check.result()  # always awaited, because the file is closed next
        # A damaged tensor is the more specific message, so the header is reported only if there is none.
        return chunk_problems or header_problems

    return collect


def serialize_callback(on_bytes: Advance | None) -> Advance:
    """Return a function that several threads may call, and that calls `on_bytes` under a lock."""
    if on_bytes is None:
        return lambda _: None
    lock = threading.Lock()

    def advance(count: int) -> None:
        with lock:
            on_bytes(count)

    return advance


def _chunks_of(manifest: Manifest) -> dict[str, list[_NamedChunk]]:
    """Group the chunks by file, sorted by offset."""
    chunks: dict[str, list[_NamedChunk]] = {shard.path: [] for shard in manifest.files}
    for name, tensor in manifest.tensors.items():
        for chunk in tensor.chunks:
            if not chunk.is_omitted:
                # A chunk of an unknown file is dropped here. `check_coverage` reports it.
                chunks.get(chunk.file, []).append(_NamedChunk(name, chunk))
    for shard in manifest.files:
        if shard.index_digest:
            # The index is verified like one more chunk, which has neither offsets nor a shape.
            index = Chunk(shard.path, shard.index_start, shard.bytes, [], [], shard.index_digest)
            chunks[shard.path].append(_NamedChunk(INDEX, index))
    for file_chunks in chunks.values():
        file_chunks.sort(key=lambda named_chunk: (named_chunk.chunk.start, named_chunk.chunk.end))
    return chunks


def _add_unlisted(chunks: list[_NamedChunk], shard: ShardFile, index: FileIndex) -> None:
    """Add the shards that only the file's index lists. Ranks that write without a word to each other repeat some."""
    spans = {(chunk.start, chunk.end) for _, chunk in chunks}
    for name, entries in index.items():
        for entry in entries:
            chunk = Chunk(shard.path, *entry)
            if (chunk.start, chunk.end) not in spans:
                spans.add((chunk.start, chunk.end))
                chunks.append(_NamedChunk(name, chunk))
    chunks.sort(key=lambda named_chunk: (named_chunk.chunk.start, named_chunk.chunk.end))


def _open_file(open_folder: OpenFolder, shard: ShardFile) -> tuple[OpenFile | None, str]:
    """Open a file and check its size. Return (file, problem)."""
    if Path(shard.path).name != shard.path:
        return None, f"the manifest names a file outside its folder: {shard.path!r}"
    try:
        file = open_folder.open(shard.path)
    except FileNotFoundError:
        return None, f"{shard.path} is missing"
    except StoreError:
        raise
    except OSError as error:
        return None, _describe(shard.path, error)
    if file.bytes != shard.bytes:
        return file, f"{shard.path} has {file.bytes} bytes, not {shard.bytes}"
    return file, ""


def _batch_chunks(chunks: list[_NamedChunk]) -> Iterator[list[_NamedChunk]]:
    batch: list[_NamedChunk] = []
    size = 0
    for named_chunk in chunks:
        batch.append(named_chunk)
        size += named_chunk.chunk.end - named_chunk.chunk.start
        if size >= _BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    yield batch


def _verify_header(file: OpenFile, shard: ShardFile, chunks: list[_NamedChunk], advance: Advance) -> list[str]:
    """Verify the header, and that the tensors cover the rest of the file."""
    header_end = chunks[0].chunk.start if chunks else shard.bytes
    # Without gaps or overlaps, each part of the file ends where the next one begins.
    ends = [header_end, *(chunk.end for _, chunk in chunks)]
    begins = [*(chunk.start for _, chunk in chunks), shard.bytes]
    try:
        if ends == begins and digest(file, 0, header_end, shard.digest, advance):
            return []
    except StoreError:
        raise
    except (OSError, ValueError) as error:
        return [_describe(shard.path, error)]
    return [f"{shard.path}: digest mismatch outside its tensors"]


def _verify_chunks(file: OpenFile, shard: ShardFile, batch: list[_NamedChunk], advance: Advance) -> list[str]:
    problems: list[str] = []
    for name, chunk in batch:
        try:
            is_intact = digest(file, chunk.start, chunk.end, chunk.digest, advance)
        except StoreError:
            raise
        except (OSError, ValueError) as error:
            return [*problems, _describe(f"{shard.path}: {name}", error)]
        if not is_intact:
            problems.append(f"{shard.path}: {name}: digest mismatch in bytes {chunk.start} to {chunk.end}")
    return problems


def digest(file: OpenFile, start: int, end: int, wanted: str, advance: Advance | None = None) -> bool:
    """Whether bytes [start, end) have the wanted digest. Raises OSError, or ValueError for an unknown algorithm."""
    check = Check(wanted)
    for block in read_blocks(file, start, end):
        check.update(block)
        if advance is not None:
            advance(len(block))
    return check.passed()


def check_coverage(manifest: Manifest) -> list[str]:
    """List inconsistencies in the manifest: chunks that are missing, out of bounds or in an unknown file."""
    files = {shard.path: shard.bytes for shard in manifest.files}
    problems: list[str] = []
    for name, tensor in manifest.tensors.items():
        for chunk in tensor.chunks:
            if chunk.file not in files:
                problems.append(f"{name}: its file {chunk.file!r} is not among the files of the manifest")
            elif not _fits(tensor, chunk, files[chunk.file]):
                problems.append(f"{name}: a chunk of {chunk.file} does not fit the tensor's shape")
        # A name like `x#rank-3` is one rank's own copy, which may be a single shard. Any other tensor must be whole.
        elements = sum(math.prod(chunk.shape) for chunk in tensor.chunks)
        if without_rank(name) == name and elements != math.prod(tensor.shape):
            problems.append(f"{name}: its chunks do not make up the whole tensor")
    return problems


def _fits(tensor: TensorEntry, chunk: Chunk, file_bytes: int) -> bool:
    """Whether the chunk lies within its tensor and its file, and has as many bytes as its shape needs."""
    inside = len(chunk.offsets) == len(chunk.shape) == len(tensor.shape) and all(
        offset >= 0 and size >= 0 and offset + size <= whole
        for offset, size, whole in zip(chunk.offsets, chunk.shape, tensor.shape, strict=False)
    )
    length = 0 if chunk.is_omitted else math.prod(chunk.shape) * ITEM_BYTES.get(tensor.dtype, 1)
    return inside and chunk.start >= 0 and chunk.end <= file_bytes and chunk.end - chunk.start == length
