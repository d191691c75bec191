"""Reads and writes the directories of torch.distributed.checkpoint (DCP).

DCP's own reader unpickles `.metadata` and all non-tensor values without restriction, so it is not used.

Here each object in `.metadata` becomes a `_Record`, whose `state` holds its fields. The outermost has these:

    state_dict_metadata   by flat key: a tensor's `size`, its `properties` (the dtype first) and its `chunks`
    storage_data          by flat key (`fqn`) and chunk offset: the file and byte range of that chunk's `torch.save`
    planner_data          by flat key: its path in the nested state dict

A *chunk* is DCP's word for one shard of a tensor.
A *placeholder* is a meta tensor that reads its data on demand (lazy.py), so a checkpoint need not fit in memory.
"""

import math
import pickle
import warnings
from collections import OrderedDict
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from torch.distributed.checkpoint._nested_dict import unflatten_state_dict
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.filesystem import FileSystemWriter
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.state_dict_saver import save

from zrun.convert import lazy, torch_files
from zrun.core.errors import CheckpointError

_RECORD_MODULES: Final = {
    "torch.distributed.checkpoint.metadata",
    "torch.distributed.checkpoint.filesystem",
    "torch.distributed._shard.sharded_tensor.metadata",
    "torch.serialization",
    "pathlib",
    "pathlib._local",
}


class _LazyPlanner(DefaultSavePlanner):
    """Reads each placeholder's data only when DCP is about to write it."""

    def lookup_object(self, index: MetadataIndex) -> Any:
        return lazy.materialize(super().lookup_object(index))


def write(folder: Path, state: dict[str, Any], size: int) -> None:
    """Write a nested state dict, whose tensors have `size` bytes in all."""
    # The writer keeps all tensors of a file in memory, so a large state gets one file for each tensor.
    writer = FileSystemWriter(folder, single_file_per_rank=size <= lazy.FILE_BYTES, per_thread_copy_ahead=0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # it warns that there is no process group
        try:
            save(state, storage_writer=writer, planner=_LazyPlanner())
        except CheckpointException as error:
            # `failures` has an exception and its traceback for each rank, and this process is the only rank.
            raise error.failures[0][0] from None


class _Record:
    """An inert stand-in for every class in `.metadata`. It only keeps the pickled state."""

    state: Any = None

    def __init__(self, *_: object) -> None:
        pass

    def __setstate__(self, state: Any) -> None:
        self.state = state


class _MetadataUnpickler(pickle.Unpickler):
    path: Path

    def find_class(self, module: str, name: str) -> Any:
        if module in _RECORD_MODULES:
            return _Record
        if module == "torch" and (name == "Size" or isinstance(vars(torch).get(name), torch.dtype)):
            return vars(torch)[name]
        if (module, name) == ("collections", "OrderedDict"):
            return OrderedDict
        if (module, name) == ("builtins", "getattr"):  # early Python 3.11 releases pickle enum members with it
            return _Record
        raise torch_files.make_unsafe_error(self.path, f"{module}.{name}")


def read(folder: Path) -> Any:
    """Return the nested state dict, with placeholders for its tensors. Raises CheckpointError or OSError."""
    path = folder / ".metadata"
    # `reporting_parse_errors` reports an error in this block, such as a missing field, as damage to the file.
    with path.open("rb") as file, torch_files.reporting_parse_errors(path):
        unpickler = _MetadataUnpickler(file)
        unpickler.path = path
        metadata = unpickler.load().state

        locations = {
            (index.state["fqn"], tuple(index.state.get("offset") or ())): location.state
            for index, location in metadata["storage_data"].items()
        }
        flat: dict[str, Any] = {}
        for key, entry in metadata["state_dict_metadata"].items():
            if entry.state:
                flat[key] = _defer_tensor(folder, key, entry.state, locations)
            else:  # only a tensor's entry has fields
                flat[key] = _read_item(folder, locations[key, ()])

        # A checkpoint that was saved without flattening has no such paths, and keeps its keys as they are.
        paths = metadata.get("planner_data")
        return _restore_integer_keys(unflatten_state_dict(flat, paths)) if paths else flat


def _defer_tensor(folder: Path, key: str, fields: dict[str, Any], locations: dict[Any, Any]) -> torch.Tensor:
    """Return the placeholder of a tensor, given its `fields` in the metadata. Raises ValueError."""
    shape = fields["size"]
    dtype = fields["properties"].state[0]
    shards = [chunk.state for chunk in fields["chunks"]]
    # A shard with a dimension of size 0 holds no data, and is left out.
    sizes_by_offset = {tuple(shard["offsets"]): shard["sizes"] for shard in shards if all(shard["sizes"])}
    if sum(map(math.prod, sizes_by_offset.values())) != math.prod(shape):
        raise ValueError(f"the shards of {key} do not make up the whole tensor")

    chunks = [(offsets, sizes, locations[key, offsets]) for offsets, sizes in sizes_by_offset.items()]
    return lazy.defer(shape, dtype, partial(_read_tensor, folder, shape, dtype, chunks))


def _restore_integer_keys(value: Any) -> Any:
    """DCP turns all keys into strings, including parameter numbers and MultiStepLR's milestones."""
    if isinstance(value, list):
        return [_restore_integer_keys(item) for item in value]
    if not isinstance(value, dict):
        return value
    # A dict's keys are converted only if all of them could have been integers: "7" could, but "07" could not.
    numbered = all(str(key).isdecimal() and str(int(key)) == key for key in value)
    return {int(key) if numbered else key: _restore_integer_keys(item) for key, item in value.items()}


def _read_item(folder: Path, location: dict[str, Any]) -> Any:
    """Load one chunk of a tensor, or one other value. `location` has the fields of its entry in `storage_data`."""
    path = folder / location["relative_path"]
    if path.parent != folder:
        raise CheckpointError(f"{folder} names a file outside itself: {location['relative_path']!r}")
    if location.get("transform_descriptors"):
        raise CheckpointError(f"{folder} was written with a stream extension", "save it again without compression")
    with path.open("rb") as file:
        file.seek(location["offset"])
        return torch_files.load(path, file.read(location["length"]))


def _read_tensor(folder: Path, shape: torch.Size, dtype: torch.dtype, chunks: list[Any]) -> torch.Tensor:
    with torch_files.reporting_parse_errors(folder):
        whole = torch.zeros(shape, dtype=dtype)
        for offsets, sizes, location in chunks:
            target = whole[tuple(slice(offset, offset + size) for offset, size in zip(offsets, sizes, strict=True))]
            shard = _read_item(folder, location)
            if (shard.shape, shard.dtype) != (target.shape, dtype):
                raise ValueError("a shard does not match the metadata")
            target.copy_(shard.detach())
    return whole
