"""Per-rank files that accompany a framework's checkpoint: inside a directory, or hidden beside a single file."""

import hashlib
import io
from pathlib import Path
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError
from zrun.core.host.atomic_files import write_bytes
from zrun.core.storage import reads

_NAME: Final = "zrun-rank-"


def write(checkpoint: Path, rank: int, value: Any) -> str:
    """Save `value` as this rank's file, and return its digest for the seal. Raises OSError."""
    buffer = io.BytesIO()
    torch.save(value, buffer)
    data = buffer.getvalue()
    write_bytes(_path(checkpoint, rank), data, mode=0o666)
    return hashlib.sha256(data).hexdigest()


def read(checkpoint: Path, rank: int, digest: str) -> Any:
    """Load the rank's file, which must have that digest. Raises OSError or CheckpointError."""
    path = _path(checkpoint, rank)
    data = path.read_bytes()
    if hashlib.sha256(data).hexdigest() != digest:
        raise CheckpointError(f"{path} does not match its digest")
    return torch.load(io.BytesIO(data), map_location="cpu", weights_only=True)


def remove_orphans(folder: Path) -> None:
    """Remove the files of checkpoints that the framework has deleted."""
    for path in reads.glob(folder, f".*.{_NAME}*"):
        checkpoint_name = path.name.removeprefix(".").rpartition(f".{_NAME}")[0]
        if not reads.exists(folder / checkpoint_name):
            path.unlink(missing_ok=True)


def _path(checkpoint: Path, rank: int) -> Path:
    name = f"{_NAME}{rank}"
    return checkpoint / name if reads.is_folder(checkpoint) else checkpoint.with_name(f".{checkpoint.name}.{name}")
