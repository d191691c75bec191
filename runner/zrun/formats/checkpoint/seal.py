"""Checksum files ("seals") for checkpoints that a framework wrote.

zrun writes the seal last, with the digest of every file. It is stored inside a checkpoint directory, or as a hidden
file next to a single-file checkpoint. A checkpoint without a seal may be an interrupted save.
"""

import hashlib
import json
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core.errors import CheckpointError
from zrun.core.host.atomic_files import fsync_folder, write_bytes
from zrun.core.host.shared_files import FILE_MODE
from zrun.core.storage import reads
from zrun.formats.checkpoint import digest as digests

FORMAT: Final = 1
_SEAL_NAME: Final = "zrun-seal.json"
_SIDECAR_SUFFIX: Final = ".zrun-seal"
_THREADS: Final = 4
_BLOCK: Final = 4 << 20


@dataclass(frozen=True, slots=True)
class SealedFile:
    """One file of a checkpoint. `digest` covers the whole file."""

    path: str
    bytes: int
    digest: str


@dataclass(frozen=True, slots=True)
class Seal:
    """The content of a checksum file. `facts` holds JSON values that the framework does not save."""

    job: str
    attempt: int
    step: int
    world_size: int
    files: list[SealedFile]
    facts: dict[str, Any] = field(default_factory=dict)
    format: int = FORMAT

    @property
    def bytes(self) -> int:
        return sum(file.bytes for file in self.files)


def seal_path(checkpoint: Path) -> Path:
    """Return the path of a checkpoint's seal."""
    if reads.is_folder(checkpoint):
        return checkpoint / _SEAL_NAME
    return checkpoint.with_name(f".{checkpoint.name}{_SIDECAR_SUFFIX}")


def seal_checkpoint(
    checkpoint: Path, *, job: str, attempt: int, step: int, world_size: int, facts: dict[str, Any] | None = None
) -> Seal:
    """Seal a finished checkpoint: make every file durable, digest it, and then write the seal. Raises OSError."""
    files = _files(checkpoint)
    with ThreadPoolExecutor(_THREADS) as pool:
        sealed = list(pool.map(partial(_seal_file, checkpoint), files))
    for folder in {file.parent for file in files}:
        fsync_folder(folder)

    seal = Seal(job, attempt, step, world_size, sealed, facts or {})
    # The outer digest reveals damage to the seal itself.
    data = json.dumps({"digest": _digest(asdict(seal)), "seal": asdict(seal)}).encode()
    write_bytes(seal_path(checkpoint), data, mode=FILE_MODE)
    return seal


def read(checkpoint: Path) -> Seal | None:
    """Read the seal, or return None if there is none. Raises OSError, or CheckpointError if it is invalid."""
    try:
        text = seal_path(checkpoint).read_text()
    except FileNotFoundError:
        return None

    try:
        stored = json.loads(text)
        content = stored["seal"]
        if stored["digest"] != _digest(content):
            raise CheckpointError("its checksum file was modified")
        if content["format"] != FORMAT:
            raise CheckpointError(f"checksum file of format {content['format']}; this version reads {FORMAT}")
        return Seal(**(content | {"files": [SealedFile(**file) for file in content["files"]]}))
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise CheckpointError(f"its checksum file is damaged: {type(error).__name__}: {error}") from error


def find_mismatch(checkpoint: Path, seal: Seal, *, deep: bool) -> str | None:
    """Describe the first mismatch with the seal, or return None. Compares sizes, and with `deep` also digests.

    Raises OSError if the storage fails.
    """
    try:
        for file in seal.files:
            path = checkpoint / file.path if reads.is_folder(checkpoint) else checkpoint
            try:
                size = path.stat().st_size
            except FileNotFoundError:
                return f"{file.path} is missing"
            if size != file.bytes:
                return f"{file.path} has {size} bytes, not {file.bytes}"

        if deep:
            paths = [checkpoint / file.path if reads.is_folder(checkpoint) else checkpoint for file in seal.files]
            with ThreadPoolExecutor(_THREADS) as pool:
                for file, is_intact in zip(seal.files, pool.map(_is_intact, paths, seal.files), strict=True):
                    if not is_intact:
                        return f"{file.path}: digest mismatch: the data is corrupt"
    except reads.ABSENT as error:
        # These errors say that a file does not exist. Any other OSError proves nothing about the checkpoint.
        return f"{error.filename or checkpoint}: {error.strerror or error}"
    except ValueError as error:  # unknown digest algorithm
        return f"its checksums cannot be verified: {error}"
    return None


def remove_orphans(folder: Path) -> None:
    """Remove seals of single files that are gone. Raises OSError."""
    for entry in reads.glob(folder, f".*{_SIDECAR_SUFFIX}"):
        # `.last.ckpt.zrun-seal` belongs to `last.ckpt`.
        if not reads.exists(folder / entry.name[1 : -len(_SIDECAR_SUFFIX)]):
            entry.unlink(missing_ok=True)


def _files(checkpoint: Path) -> list[Path]:
    if not reads.is_folder(checkpoint):
        return [checkpoint]
    return sorted(file for file in reads.walk(checkpoint) if reads.is_file(file) and file != seal_path(checkpoint))


def _seal_file(checkpoint: Path, file: Path) -> SealedFile:
    with file.open("rb") as opened:
        os.fsync(opened.fileno())
    size = file.stat().st_size
    algorithm = digests.choose_algorithm(size)
    hasher = digests.start(algorithm)
    _read(file, hasher.update)
    name = file.name if file == checkpoint else file.relative_to(checkpoint).as_posix()
    return SealedFile(name, size, f"{algorithm}:{hasher.hexdigest()}")


def _is_intact(path: Path, file: SealedFile) -> bool:
    """Verify a file with the algorithm named in its digest, which may be from an earlier version."""
    check = digests.Check(file.digest)
    _read(path, check.update)
    return check.passed()


def _read(file: Path, update: Callable[[memoryview], None]) -> None:
    """Pass the file's content to `update`, block by block."""
    buffer = memoryview(bytearray(_BLOCK))
    with file.open("rb", buffering=0) as handle:
        while count := handle.readinto(buffer):
            update(buffer[:count])


def _digest(content: dict[str, Any]) -> str:
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    return f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"
