"""Exports a checkpoint for `from_pretrained`, `load_state_dict` or `torch.distributed.checkpoint.load`.

A checkpoint consists of *components*, such as `model`, `optimizer` or `model:critic`. `StateDicts` rebuilds the state
dict of each. A pipelined model is saved as one component per stage. `StateDicts.models` lists those components, and
`StateDicts.stages` groups them under the whole model's name. Each tensor is read only when it is about to be written.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from zrun.convert.hugging_face.planning import plan_files
from zrun.convert.lazy import materialize
from zrun.convert.state_dicts import NotPortableError, StateDicts
from zrun.core.errors import CheckpointError, UsageError
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint import manifest as manifests
from zrun.formats.checkpoint.export import new_directory
from zrun.formats.checkpoint.verify import check_coverage
from zrun.state.components.optimizer import tensors_in
from zrun.state.tensors.reader import CheckpointReader


@dataclass(frozen=True, slots=True)
class Exported:
    """The report of an export. `files` has each file's size, and `left_out` the optimizers that have no state dict."""

    step: int
    folder: str
    files: dict[str, int]
    tensors: int
    left_out: list[str]
    warnings: list[str]


def export_checkpoint(
    folder: StoragePath,
    target: Path,
    kind: str,
    *,
    only_model: bool = False,
    component: str | None = None,
    config: str | None = None,
) -> Exported:
    """Write the new directory `target` in the format `kind`: hf, torch or dcp. Raises ZrunError or OSError."""
    manifest = manifests.read(folder)
    if problems := check_coverage(manifest):
        raise CheckpointError(f"{folder}: {problems[0]}")

    # Read as rank 0 of a world size that differs from the saved one. The reader then merges the values of all ranks.
    with CheckpointReader(folder, manifest, 0, manifest.world_size + 1) as source:
        saved = StateDicts(source)
        if kind == "hf":
            left_out = []
            tensor_count = _export_pretrained(saved, target, component, config)
        else:
            components = _select(saved, component, only_model=only_model)
            # DCP identifies an optimizer's parameters by name, and torch by number.
            states = _read(saved, components, by_name=kind == "dcp")
            # These warnings name the frozen tensors whose data could not be found.
            saved.warnings += saved.frozen_warnings
            left_out = [name for name in components if name not in states]
            # A single component in torch's format stays a single file, without a step.pt beside it.
            if kind == "dcp" or len(components) > 1:
                states["step"] = manifest.step
            tensor_count = _export_states(states, target, kind)

    paths = sorted(path for path in reads.walk(target) if reads.is_file(path))
    files = {str(path.relative_to(target)): path.stat().st_size for path in paths}
    return Exported(manifest.step, str(target.absolute()), files, tensor_count, left_out, saved.warnings)


def _export_pretrained(saved: StateDicts, target: Path, choice: str | None, config: str | None) -> int:
    """Write one model for `from_pretrained`.

    `choice` is COMPONENT or COMPONENT/MODULE. Return the number of tensors.
    """
    component, _, module = (choice or "").partition("/")
    components = _select(saved, component or None, only_model=True)
    if len(components) > 1 or not saved.is_model(components[0]):
        raise UsageError("--format hf exports one model", f"pass --component with one of {', '.join(saved.stages)}")

    files = plan_files(saved, components[0], module, config, target)
    saved.warnings += files.warnings
    sizes = [tensor.nbytes for tensors in files.weights.values() for tensor in tensors.values()]
    with new_directory(target, sum(sizes)) as unfinished:
        files.write(unfinished)
    return len(sizes)


def _export_states(states: dict[str, Any], target: Path, kind: str) -> int:
    """Write state dicts in the format `kind`, dcp or torch. Return the number of tensors."""
    # Tied weights are one tensor under several names, and count once.
    sizes = {id(tensor): tensor.nbytes for tensor in tensors_in(states)}
    with new_directory(target, sum(sizes.values())) as unfinished:
        if kind == "dcp":
            from zrun.convert import dcp

            dcp.write(unfinished, states, sum(sizes.values()))
        else:
            _write_torch(unfinished, states)
    return len(sizes)


def _select(saved: StateDicts, component: str | None, *, only_model: bool) -> list[str]:
    """Return the names of the components to export. Raises UsageError if there are none."""
    components = [*saved.stages, *saved.optimizers, *saved.other_components]
    if component is not None:
        # The user may also name a single stage of a pipelined model.
        chosen = [component] if component in components + saved.models else []
    else:
        chosen = [name for name in components if not only_model or name.partition(":")[0] == "model"]
    if not chosen:
        raise UsageError(
            f"the checkpoint has no {component or 'model'}", f"its components are: {', '.join(components)}"
        )
    return chosen


def _read(saved: StateDicts, components: list[str], *, by_name: bool) -> dict[str, Any]:
    """Return the state dicts. An optimizer that has none is left out with a warning, unless nothing else is wanted."""
    states: dict[str, Any] = {}
    for component in components:
        if component not in saved.optimizers:
            states[component] = (
                saved.model(component) if saved.is_model(component) else saved.decode_other_component(component)
            )
            continue
        try:
            states[component] = saved.optimizer(component, by_name=by_name)
        except NotPortableError as error:
            if len(components) == 1:
                raise
            saved.warnings.append(f"not exported: {error}")
    return states


def _write_torch(folder: Path, states: dict[str, Any]) -> None:
    for component, state in states.items():
        name = re.sub(r"[^\w.-]", "-", component)
        with (folder / f"{name}.pt").open("xb") as file:
            try:
                torch.save(materialize(state), file)
            except RuntimeError as error:  # torch's writer wraps I/O errors
                raise CheckpointError(f"{name}.pt could not be written: {error.__context__ or error}") from error
