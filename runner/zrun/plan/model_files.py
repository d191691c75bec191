"""Reads a model's size for `zrun plan`, from safetensors files, their index or the manifest of a zrun checkpoint.

Only headers are read, so torch is not needed. The result counts parameters, not bytes, because the training may use
other dtypes than these files.
"""

import json
import math
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from zrun.core.errors import CheckpointError, StoreError, UsageError
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint import manifest
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.safetensors import parse_header

_MODEL_PREFIX: Final = "model/"
"""The prefix of model tensor names in a checkpoint and in its exports."""
_INDEX: Final = ".safetensors.index.json"
_NUMBERED: Final = re.compile(r"^(.*?\.(\d+))\.")
"""Matches a tensor's name up to its first number, such as `model.layers.0`, and captures that number too."""
_INTEGER_DTYPES: Final = {"I64", "I32", "I16", "I8", "U64", "U32", "U16", "U8", "BOOL"}
"""Tensors of these dtypes, such as counters and masks, are not counted as parameters."""


@dataclass(frozen=True, slots=True)
class StoredModel:
    """A stored model's size, in parameters."""

    params: int
    unit_sizes: tuple[int, ...]
    """The size of each numbered module: `model.layers.0`, `model.layers.1` and so on. Empty if none is known."""
    source: str


def from_path(path: Path) -> StoredModel:
    """Read a file, an index or a directory; a path in a checkpoint yields the whole model. Raises UsageError."""
    try:
        if checkpoint := _checkpoint(path if path.is_dir() else path.parent):
            return checkpoint

        if path.is_dir():
            indexes = sorted(path.glob(f"*{_INDEX}"))
            files = sorted(path.glob("*.safetensors"))
            if not indexes and not files:
                raise UsageError(
                    f"{path} holds no safetensors file", "give --params, or a folder or file with the weights"
                )
            return _from_index(indexes[0]) if indexes else _count_parameters(_read_headers(files), str(path))

        if path.name.endswith(_INDEX):
            return _from_index(path)
        return _count_parameters(_read_headers([path]), str(path))
    except OSError as error:
        raise UsageError(
            f"{path}: {error.strerror or error}", "--model takes MODULE:CALLABLE or a safetensors path"
        ) from error


def _checkpoint(folder: Path) -> StoredModel | None:
    """Read the size from the folder's manifest, or return None if the folder is no zrun checkpoint.

    A checkpoint's shard files are unsuitable, because they hold partial tensors and optimizer state.
    """
    try:
        return _from_manifest(manifest.read_outline(folder), folder)
    except (OSError, CheckpointError, UnicodeDecodeError):
        return None


def _from_manifest(contents: manifest.Manifest, folder: StoragePath) -> StoredModel | None:
    tensors = {
        name: (tensor.dtype, tensor.shape)
        for name, tensor in contents.tensors.items()
        if name.startswith(_MODEL_PREFIX)
    }
    return _count_parameters(tensors, str(folder)) if tensors else None


def _from_index(path: Path) -> StoredModel:
    """Read the indexed files, or else `total_parameters`. The byte size gives no count, because dtypes vary."""
    try:
        index = json.loads(path.read_text())
        file_names = sorted(set(index["weight_map"].values()))
        total_parameters = index.get("metadata", {}).get("total_parameters")
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise UsageError(f"{path} is not a safetensors index: {error}") from error

    files = [path.parent / str(name) for name in file_names]
    if all(file.is_file() for file in files):
        return _count_parameters(_read_headers(files), str(path))
    if isinstance(total_parameters, int) and total_parameters > 0:
        return StoredModel(total_parameters, (), str(path))
    missing = next(file.name for file in files if not file.is_file())
    raise UsageError(
        f"{path} refers to the missing file {missing} and has no total_parameters",
        "the parameter count cannot be derived from the size in bytes: download the files, or give --params",
    )


def _read_headers(files: Sequence[Path]) -> dict[str, tuple[str, list[int]]]:
    """Return the (dtype, shape) of every tensor by name."""
    tensors: dict[str, tuple[str, list[int]]] = {}
    for path in files:
        try:
            tensors |= {name: (entry.dtype, entry.shape) for name, entry in parse_header(path).tensors.items()}
        except CheckpointError as error:
            raise UsageError(
                f"{path} is not a safetensors file", "--model takes MODULE:CALLABLE or a safetensors path"
            ) from error
    return tensors


def _count_parameters(tensors: Mapping[str, tuple[str, list[int]]], source: str) -> StoredModel:
    """Count the parameters, excluding any optimizer state that `zrun ckpt export` stored with them."""
    if any(name.startswith(_MODEL_PREFIX) for name in tensors):
        tensors = {
            name.removeprefix(_MODEL_PREFIX): tensor
            for name, tensor in tensors.items()
            if name.startswith(_MODEL_PREFIX)
        }

    sizes = {name: math.prod(shape) for name, (dtype, shape) in tensors.items() if dtype not in _INTEGER_DTYPES}
    by_unit: dict[tuple[str, int], int] = {}
    for name, size in sizes.items():
        if match := _NUMBERED.match(name):
            module, number = match.groups()
            key = (module.removesuffix(number), int(number))  # so that layer 10 is sorted after layer 9
            by_unit[key] = by_unit.get(key, 0) + size

    if not sizes or not sum(sizes.values()):
        raise UsageError(f"{source} holds no parameters")
    return StoredModel(sum(sizes.values()), tuple(by_unit[key] for key in sorted(by_unit)), source)


def from_latest_checkpoint(directory: StoragePath) -> StoredModel | None:
    """Read the newest complete checkpoint in `directory`. Return None if there is none or its store is unreachable."""
    try:
        checkpoints = scan(directory, tensors=False)
    except StoreError:
        checkpoints = []

    for checkpoint in checkpoints:
        # A running job may have pruned the checkpoint since the listing.
        with suppress(OSError, CheckpointError, UnicodeDecodeError, StoreError):
            path = checkpoint.path
            if checkpoint.state == "complete" and (model := _from_manifest(manifest.read_outline(path), path)):
                return model
    return None
