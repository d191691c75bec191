"""Exports a checkpoint as ordinary safetensors files with unsharded tensors.

Shards are verified and streamed into place, so memory use does not depend on tensor size. Needs neither torch nor
NumPy.

`export` selects the tensors, creates the output files at their full size, and has threads copy each *chunk* (one stored
shard) to its place. A chunk need not be contiguous there. Columns 2 and 3 of a 2x4 matrix of bytes, for example, become
two *runs* of 2 bytes, at the offsets 2 and 6.

The first part of a tensor's name, such as `model`, is its *component*.
"""

import itertools
import math
import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.core.errors import CheckpointError, DamagedError, UsageError
from zrun.core.host.atomic_files import fsync_folder, write_json
from zrun.core.host.shared_files import FILE_MODE
from zrun.core.storage import moves, reads
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.core.storage.protocol import MAX_OPEN_FILES, OpenFile, OpenFolder, read_blocks
from zrun.formats.checkpoint import manifest as manifests
from zrun.formats.checkpoint.digest import Check
from zrun.formats.checkpoint.manifest import MANIFEST, Chunk, Manifest, TensorEntry, check_file_name, split_rank
from zrun.formats.checkpoint.safetensors import ITEM_BYTES, Entry, encode_header, sort_entries
from zrun.formats.checkpoint.verify import Advance, check_coverage, cores, serialize_callback

_UNSAFE_CHARACTERS: Final = re.compile(r"[^\w.-]")


@dataclass(frozen=True, slots=True)
class ExportResult:
    """The result of an export. `left_out` lists per-rank shards that do not form a complete tensor."""

    folder: Path
    step: int
    files: dict[str, int]
    """Name -> bytes."""
    tensors: int
    left_out: list[str]
    omitted: list[str] = field(default_factory=list)
    """The frozen tensors that were not exported, because the checkpoint has only their digests."""


@dataclass(frozen=True, slots=True)
class _ChunkCopy:
    """One chunk to copy. Its tensor starts at byte `tensor_start` of the output file."""

    name: str
    tensor: TensorEntry
    chunk: Chunk
    output_descriptor: int
    tensor_start: int


def export(
    folder: StoragePath,
    target: Path,
    *,
    consolidate: bool,
    only_model: bool,
    on_bytes: Callable[[int], None] | None = None,
) -> ExportResult:
    """Export to the new directory `target`: one file per component, or a single file with `consolidate`.

    The directory appears atomically. Raises CheckpointError, UsageError or OSError.
    """
    require_new(target)
    with ExitStack() as stack:
        try:
            open_folder = stack.enter_context(get_storage(folder).open_checkpoint(folder))
        except FileNotFoundError:
            raise CheckpointError(f"{folder} has no {MANIFEST}, so it is not a checkpoint") from None
        manifest = manifests.read(folder)
        # The stored chunks must make up whole tensors.
        problems = check_coverage(manifest)
        if problems:
            raise CheckpointError(f"{folder}: {problems[0]}")

        chosen, incomplete = _select_tensors(manifest, only_model=only_model)
        # Of an omitted chunk, which belongs to a frozen tensor, the checkpoint has only the digest.
        omitted = {name for name in chosen if any(chunk.is_omitted for chunk in manifest.tensors[name].chunks)}
        chosen = [name for name in chosen if name not in omitted]
        files = _assign_files(manifest, chosen, consolidate=consolidate)

        # Several threads report progress, so `serialize_callback` puts a lock around `on_bytes`.
        with new_directory(target, sum(_bytes(manifest.tensors[name]) for name in chosen)) as unfinished:
            file_sizes = _write_all(unfinished, open_folder, manifest, files, serialize_callback(on_bytes))
            if not only_model:
                write_json(unfinished / "values.json", _values(manifest), mode=FILE_MODE)
    return ExportResult(target, manifest.step, file_sizes, len(chosen), incomplete, sorted(omitted))


def require_new(target: Path) -> None:
    if os.path.lexists(target):
        raise UsageError(f"{target} already exists", "specify a new directory")


@contextmanager
def new_directory(target: Path, needed: int) -> Iterator[Path]:
    """Yield a temporary directory for `needed` bytes, which durably becomes `target` unless the block raises."""
    require_new(target)
    _check_space(target, needed)
    new_parents = [parent for parent in target.absolute().parents if not reads.exists(parent)]
    unfinished = target.with_name(f".{target.name}.{secrets.token_hex(4)}.tmp")
    unfinished.mkdir(parents=True)

    try:
        yield unfinished
        for path in (*reads.walk(unfinished), unfinished):
            if reads.is_folder(path):
                fsync_folder(path)
            else:
                with path.open("rb") as file:
                    os.fsync(file.fileno())
        _publish(unfinished, target)
        fsync_folder(target.parent)
    except BaseException:
        shutil.rmtree(unfinished, ignore_errors=True)
        with suppress(OSError):
            for parent in new_parents:
                parent.rmdir()
        raise


def _publish(unfinished: Path, target: Path) -> None:
    """Rename the finished directory to `target`, or move its files one by one where folders cannot be renamed."""
    if moves.try_rename(unfinished, target):
        return
    target.mkdir()  # proves that it is this export's to delete
    try:
        moves.move_files(unfinished, target)
    except BaseException:
        shutil.rmtree(target, ignore_errors=True)
        raise


def export_bytes(manifest: Manifest, *, only_model: bool) -> int:
    """Return the number of bytes that `export` will report to `on_bytes`. The manifest need not list its chunks."""
    names, _ = _select_tensors(manifest, only_model=only_model)
    total = sum(_bytes(manifest.tensors[name]) for name in names)
    return max(0, total - manifest.omitted.bytes) if manifest.omitted is not None else total


def _select_tensors(manifest: Manifest, *, only_model: bool) -> tuple[list[str], list[str]]:
    """Return the tensors to export and those that are incomplete."""
    names = [name for name in manifest.tensors if not only_model or re.match(r"model[:/]", name)]
    if not names:
        raise CheckpointError(f"the checkpoint of step {manifest.step} holds no {'model' if only_model else 'tensor'}")
    whole = [name for name in names if _stored_elements(manifest, name) == math.prod(manifest.tensors[name].shape)]
    return whole, sorted(set(names) - set(whole))


def _stored_elements(manifest: Manifest, name: str) -> int:
    """Count the elements that the checkpoint stores of a tensor.

    A manifest either lists the chunks, or has a catalog that describes them by rule (catalog.py). There, a tensor is
    either `shared` by all ranks, or is one rank's own copy, with a name like `running_mean#rank-3`. The catalog
    describes a shared tensor as several series, each of `length` shards with one shape.
    """
    if (catalog := manifest.catalog) is None:
        return sum(math.prod(chunk.shape) for chunk in manifest.tensors[name].chunks)
    if name in catalog.shared:
        return sum(series.length * math.prod(series.shape) for series in catalog.layouts[catalog.shared[name].layout])
    return sum(math.prod(piece.shape) for piece in catalog.own_copy_pieces(*split_rank(name)))


def _bytes(tensor: TensorEntry) -> int:
    return math.prod(tensor.shape) * ITEM_BYTES.get(tensor.dtype, 1)


def _assign_files(manifest: Manifest, names: Sequence[str], *, consolidate: bool) -> dict[str, list[Entry]]:
    """Assign the tensors to output files, by the first part of their names."""
    files: dict[str, list[Entry]] = {}
    for name in names:
        stem = "checkpoint" if consolidate else _UNSAFE_CHARACTERS.sub("-", name.partition("/")[0])
        tensor = manifest.tensors[name]
        files.setdefault(f"{stem}.safetensors", []).append(Entry(name, tensor.dtype, tensor.shape, _bytes(tensor)))
    return {file: sort_entries(entries) for file, entries in sorted(files.items())}


def _check_space(target: Path, needed: int) -> None:
    existing_parent = next(folder for folder in target.absolute().parents if reads.exists(folder))
    free = shutil.disk_usage(existing_parent).free
    if free < needed:
        raise CheckpointError(
            f"{needed} bytes needed in {existing_parent}, {free} bytes free", "free up space, or write to another disk"
        )


def _write_all(
    folder: Path, checkpoint: OpenFolder, manifest: Manifest, files: dict[str, list[Entry]], advance: Advance
) -> dict[str, int]:
    """Write the output files into `folder` from the open `checkpoint`, and return their sizes by name."""
    with ExitStack() as stack:
        # Raise for a name that would lead out of the checkpoint's folder.
        for shard in manifest.files:
            check_file_name(shard.path)

        # Create each file with its header and at its full size, so that the chunks can be written in any order.
        chunk_copies: list[_ChunkCopy] = []
        sizes: dict[str, int] = {}
        for file, entries in files.items():
            output = stack.enter_context((folder / file).open("xb", buffering=0))
            header = encode_header(entries, {"format": "pt", "step": str(manifest.step), "job": manifest.job})
            output.write(header)
            offset = len(header)
            for entry in entries:
                tensor = manifest.tensors[entry.name]
                chunk_copies += [
                    _ChunkCopy(entry.name, tensor, chunk, output.fileno(), offset) for chunk in tensor.chunks
                ]
                offset += entry.bytes
            output.truncate(offset)
            sizes[file] = offset

        # A checkpoint may have more files than a process can keep open, so they are read in groups.
        for start in range(0, len(manifest.files), MAX_OPEN_FILES):
            sources = {
                shard.path: checkpoint.open(shard.path) for shard in manifest.files[start : start + MAX_OPEN_FILES]
            }
            _copy_in_parallel([copy for copy in chunk_copies if copy.chunk.file in sources], sources, advance)
            checkpoint.close_files()
    return sizes


def _copy_in_parallel(chunk_copies: list[_ChunkCopy], sources: dict[str, OpenFile], advance: Advance) -> None:
    """Copy the chunks on all cores. The first error cancels the copies that have not begun, and is raised."""
    with ThreadPoolExecutor(cores(), "zrun-export") as pool:
        pending = [pool.submit(_copy_chunk, copy, sources[copy.chunk.file], advance) for copy in chunk_copies]
        done, rest = wait(pending, return_when=FIRST_EXCEPTION)
        for future in rest:
            future.cancel()
        for future in done:
            future.result()


def _copy_chunk(copy: _ChunkCopy, source: OpenFile, advance: Advance) -> None:
    """Copy and verify one chunk. It is contiguous in its source, but may be many runs in the whole tensor."""
    chunk = copy.chunk
    check = Check(chunk.digest)
    runs = _runs(copy.tensor, chunk)
    read_end = chunk.start
    run_offset = 0
    run_bytes_left = 0

    # The blocks that are read and the runs that are written have unrelated sizes, so either may span several others.
    for block in read_blocks(source, chunk.start, chunk.end):
        check.update(block)
        read_end += len(block)
        rest = block
        while len(rest):
            if not run_bytes_left:
                run_offset, run_bytes_left = next(runs)
            written = os.pwrite(copy.output_descriptor, rest[:run_bytes_left], copy.tensor_start + run_offset)
            rest = rest[written:]
            run_offset += written
            run_bytes_left -= written
        advance(len(block))

    if read_end < chunk.end:
        raise DamagedError(f"{chunk.file} ends at byte {read_end}")
    if not check.passed():
        raise DamagedError(f"{chunk.file}: {copy.name}: digest mismatch; nothing was exported")


def _runs(tensor: TensorEntry, chunk: Chunk) -> Iterator[tuple[int, int]]:
    """Yield (byte offset in the tensor, length) for each contiguous run of a chunk, in the chunk's order."""
    item_bytes = ITEM_BYTES.get(tensor.dtype, 1)
    # A run covers the innermost axes, up to and including the first on which the chunk is smaller than the tensor.
    axis = len(chunk.shape)
    run_bytes = item_bytes
    while axis:
        axis -= 1
        run_bytes *= chunk.shape[axis]
        if chunk.shape[axis] != tensor.shape[axis]:
            break

    strides = [item_bytes * math.prod(tensor.shape[after + 1 :]) for after in range(len(tensor.shape))]
    chunk_start = sum(offset * stride for offset, stride in zip(chunk.offsets, strides, strict=True))
    # There is one run for each combination of indices on the remaining, outer axes.
    for index in itertools.product(*(range(length) for length in chunk.shape[:axis])):
        yield chunk_start + sum(position * stride for position, stride in zip(index, strides, strict=False)), run_bytes


def _values(manifest: Manifest) -> dict[str, object]:
    """Return the non-tensor state, such as learning rates, counters and the data cursor."""
    metadata = {"step": manifest.step, "batch": manifest.batch, "job": manifest.job, "saved_at": manifest.saved_at}
    return metadata | {"cursor": manifest.cursor, "values": manifest.values}
