"""Recognizes a checkpoint of another tool, and reads it as one nested value."""

import json
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch

from zrun.convert import torch_files
from zrun.convert.lazy import defer
from zrun.core.errors import CheckpointError, DamagedError, NotFoundError, UsageError
from zrun.core.storage import reads
from zrun.formats.checkpoint.directory import CONTROL
from zrun.formats.checkpoint.manifest import MANIFEST
from zrun.formats.checkpoint.safetensors import HeaderEntry
from zrun.restart.models.byte_view import dtype_of, view_of
from zrun.state.tensors.safetensors_file import read_header

_WEIGHT_FILES: Final = (
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
    "model.pt",
)
_BESIDE_WEIGHTS: Final = ("optimizer.pt", "optimizer.bin", "scheduler.pt", "scheduler.bin", "scaler.pt", "step.pt")
"""Files of Trainer, Accelerate and `zrun ckpt export --format torch`."""


def read(path: Path, *, only_model: bool) -> Any:
    """Read a file, a directory of torch.distributed.checkpoint (DCP) or one of weights. Raises ZrunError or OSError."""
    if reads.is_file(path):
        return _read_file(path)
    if not reads.is_folder(path):
        raise NotFoundError(f"no such file or directory: {path}")
    if reads.is_file(path / ".metadata"):
        from zrun.convert import dcp

        return dcp.read(path)

    weights = next((path / name for name in _WEIGHT_FILES if reads.is_file(path / name)), None)
    if weights is None:
        if reads.exists(path / MANIFEST) or reads.exists(path / CONTROL):
            raise UsageError(f"{path} is already in zrun's format", "set checkpoint.resume to it")
        raise UsageError(
            f"{path} has neither DCP's .metadata nor one of {', '.join(_WEIGHT_FILES)}",
            "pass the directory of one complete checkpoint, or a file",
        )

    contents = {"model": _read_file(weights)}
    if not only_model:
        files = [path / name for name in _BESIDE_WEIGHTS if reads.is_file(path / name)]
        files += [
            file for kind in ("optimizer", "scheduler", "extra") for file in sorted(reads.glob(path, f"{kind}-*.pt"))
        ]
        # An export has written the component `optimizer:critic` as optimizer-critic.pt.
        contents |= {file.stem.replace("-", ":", 1): _read_file(file) for file in files}
        if reads.is_file(trainer_state := path / "trainer_state.json"):
            with torch_files.reporting_parse_errors(trainer_state):
                contents["step"] = json.loads(trainer_state.read_bytes())["global_step"]
    return contents


def _read_file(path: Path) -> Any:
    if path.name.endswith(".index.json"):
        return _read_shards(path)

    with path.open("rb") as file:
        start = file.read(10)
    # A safetensors file begins with eight bytes of length, and then its header in JSON.
    is_safetensors = path.suffix == ".safetensors" or start[8:] == b'{"'
    if not is_safetensors:
        return torch_files.load(path)

    try:
        entries = read_header(path).tensors
    except CheckpointError as error:
        raise DamagedError(f"{path} is damaged ({error})", "copy or download it again") from error
    with torch_files.reporting_parse_errors(path):
        # `defer` returns a tensor without data, which calls `_read_tensor` only when its data is needed.
        return {
            name: defer(entry.shape, dtype_of(entry.dtype, name), partial(_read_tensor, path, name, entry))
            for name, entry in entries.items()
        }


def _read_tensor(path: Path, name: str, entry: HeaderEntry) -> torch.Tensor:
    tensor = torch.empty(entry.shape, dtype=dtype_of(entry.dtype, name))
    with path.open("rb") as file:
        file.seek(entry.start)
        if tensor.nbytes and file.readinto(view_of(tensor)) != tensor.nbytes:
            raise DamagedError(f"{path} was truncated while it was being read")
    return tensor


def _read_shards(index: Path) -> dict[str, Any]:
    """Read weights that are split over several files. The index's `weight_map` names the file of each tensor."""
    with torch_files.reporting_parse_errors(index):
        weight_map = json.loads(index.read_bytes())["weight_map"]
        for name in weight_map.values():
            # A path could lead out of the checkpoint, and another index could lead back to this one.
            if Path(name).name != name or name.endswith(".json"):
                raise ValueError(f"{name!r} is not a weight file in this directory")
        files = {name: _read_file(index.parent / name) for name in sorted(set(weight_map.values()))}
        return {key: files[name][key] for key, name in weight_map.items()}
