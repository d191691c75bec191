"""Converts another tool's checkpoint into one that `checkpoint.resume` accepts.

Names are stored as the source has them. zrun.state.components.imported matches them to the script at the restore.

A checkpoint of zrun's has `tensors`, in safetensors files, and JSON `values`, in its manifest:

    tensors["model/fc.weight"]     a weight
    values["model"]                the names of tied weights, of which an import has none
    values["optimizer"]            the settings and the parameters of each group
    values["optimizer/state/0"]    the state of parameter 0
    values["scheduler"]            any other component's state dict

`encode` turns a nested value into JSON, and moves the tensors in it to `tensors`.
"""

import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

import torch

from zrun.convert import components, lazy, sources
from zrun.convert.torch_files import reporting_parse_errors
from zrun.core.errors import CheckpointError, UsageError
from zrun.core.strings.formatting import current_timestamp
from zrun.formats.checkpoint.directory import folder_name
from zrun.formats.checkpoint.export import new_directory, require_new
from zrun.formats.checkpoint.manifest import MANIFEST, Chunk, Manifest, ShardFile, TensorEntry
from zrun.restart.models.byte_view import dtype_name
from zrun.state.components.imported import IMPORTED
from zrun.state.components.optimizer import encode_settings
from zrun.state.tensors import safetensors_file
from zrun.state.tensors.values import encode
from zrun.watch.objects.shards import is_sharded


@dataclass(frozen=True, slots=True)
class Imported:
    """The report of an import. `components` maps each to its key in the source, and `left_out` has the unused keys."""

    step: int
    path: str
    components: dict[str, str]
    tensors: int
    left_out: list[str]


def import_checkpoint(
    source: Path,
    target: Path,
    *,
    step: int | None = None,
    only_model: bool = False,
    mapping: Mapping[str, str] | None = None,
) -> Imported:
    """Write the new checkpoint directory `target`. Raises ZrunError or OSError, and then creates nothing."""
    require_new(target)
    contents = components.find(sources.read(source, only_model=only_model), mapping or {}, only_model=only_model)
    left_out = list(contents.left_out)
    has_training_state = any(component.startswith(("optimizer", "scheduler")) for component in contents.states)
    if step is None and has_training_state:
        step = _completed_step(contents)
    elif step is None:  # weights alone start a new run, so the source's step counters go unused
        step = 0
        left_out.extend(contents.steps)

    tensors: dict[str, torch.Tensor] = {}
    # `progress` is zrun's own state of a job, which is empty for an import.
    values: dict[str, Any] = {"progress": {"run_state": {}, "quarantined": []}}
    with reporting_parse_errors(source):
        for component, state in contents.states.items():
            kind = components.classify(state)
            if kind == "model":
                _add_model(component, state, tensors, values)
            elif kind == "optimizer" and component.startswith("optimizer"):
                _add_optimizer(component, state, tensors, values)
            else:
                values[component] = encode(state, component, tensors)

    for name, tensor in tensors.items():
        if is_sharded(tensor) or tensor.layout != torch.strided or not lazy.has_data(tensor):
            raise CheckpointError(f"{name} is sharded, sparse or without data", "import a full state dict, or use DCP")
    with new_directory(target, sum(tensor.nbytes for tensor in tensors.values())) as unfinished:
        _write(unfinished / folder_name(step), step, tensors, values)
    return Imported(step, str(target.absolute() / folder_name(step)), contents.keys, len(tensors), left_out)


def _completed_step(contents: components.Components) -> int:
    """Return the step on which the source's counters agree. Raises UsageError."""
    steps = set(contents.steps.values())
    if len(steps) != 1 or min(steps) < 0:
        raise UsageError(
            "the source has training state, but does not say clearly how many steps were completed",
            "pass --step N to continue that run, or --model to start a new one from its weights",
        )
    return steps.pop()


def _add_model(
    component: str, state: Mapping[Any, Any], tensors: dict[str, torch.Tensor], values: dict[str, Any]
) -> None:
    """Add a model's state dict to the `tensors` and `values` of the new checkpoint."""
    values[component] = {"aliases": {}}
    for key, value in state.items():
        # zrun stores a module's extra state as `MODULE._extra_state`, and the root module's name is empty.
        name = f"{component}/{'._extra_state' if key == '_extra_state' else key}"
        if name.endswith("._extra_state"):
            values[name] = encode(value, name, tensors)
        else:
            tensors[name] = value


def _add_optimizer(
    component: str, state: Mapping[str, Any], tensors: dict[str, torch.Tensor], values: dict[str, Any]
) -> None:
    """Add an optimizer's state dict. Its parameters keep the numbers or names that the source has for them."""
    groups = [{key: value for key, value in group.items() if key != "param_names"} for group in state["param_groups"]]
    parameters_by_group = [encode(list(group["params"]), component) for group in groups]
    settings = encode_settings(component, groups, tensors)
    values[component] = {
        "kind": "",  # the optimizer's class, which a state dict does not name; the restore fills it in
        "groups": [
            {"settings": group_settings, "names": group_names}
            for group_settings, group_names in zip(settings, parameters_by_group, strict=True)
        ],
    }

    unclaimed_states = dict(state.get("state", {}))
    for key in chain.from_iterable(parameters_by_group):
        if key in unclaimed_states:
            name = f"{component}/state/{key}"
            values[name] = encode(unclaimed_states.pop(key), name, tensors)
    if unknown := [*unclaimed_states, *state.keys() - {"state", "param_groups"}]:
        raise CheckpointError(
            f"{component} has state that belongs to none of its parameters: {unknown[0]}",
            "pass --model to import only the weights",
        )


def _write(folder: Path, step: int, tensors: dict[str, torch.Tensor], values: dict[str, Any]) -> None:
    """Write the checkpoint as if rank 0 of a one-rank job had saved it, with each tensor whole in one chunk."""
    folder.mkdir()
    files: list[ShardFile] = []
    entries: dict[str, TensorEntry] = {}
    for number, group in enumerate(lazy.split_into_files(tensors)):
        file = f"part-{number}.safetensors"
        written = safetensors_file.write(folder / file, lazy.materialize(group), {"format": "pt", "step": str(step)})
        files.append(ShardFile(file, written.bytes, written.digest, rank=0))
        for name, tensor in group.items():
            span = written.spans[name]
            shape = list(tensor.shape)
            chunk = Chunk(file, span.start, span.end, offsets=[0] * len(shape), shape=shape, digest=span.digest)
            entries[name] = TensorEntry(dtype_name(tensor.dtype, name), shape, [chunk])

    manifest = Manifest(
        job=f"{IMPORTED}-{secrets.token_hex(3)}",
        name=IMPORTED,
        attempt=1,
        step=step,
        batch=None,
        world_size=1,
        strategy=IMPORTED,
        saved_at=current_timestamp(),
        files=files,
        tensors=entries,
        values=values,
    )
    (folder / MANIFEST).write_text(manifest.to_json())
