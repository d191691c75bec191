"""Chooses the Transformers model for `zrun ckpt export --format hf`, and plans the files to write.

A *component* is one object in a checkpoint, such as "model". It may be a Transformers model itself, or contain some, as
a LightningModule does. `--component model/encoder` selects the *module* "encoder" of the component "model".
"""

import json
from pathlib import Path, PurePath
from typing import Any

import torch

from zrun.convert.hugging_face.adapters import add_adapters
from zrun.convert.hugging_face.files import Files
from zrun.convert.hugging_face.model import add_model
from zrun.convert.state_dicts import StateDicts
from zrun.core.errors import CheckpointError, UsageError
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list


def plan_files(saved: StateDicts, component: str, module: str, config_path: str | None, target: Path) -> Files:
    """Return the files of the export, none of which is written yet.

    `module` is the user's choice of a part of the component, or "". Raises ZrunError.
    """
    component_description = saved.model_description(component)
    inner_models = component_description.get("inner_models", {})
    if inner_models and not module:
        module = _choose_module(component, inner_models)
    # The description was saved with the model. It has the Transformers "config", and for a PEFT model its "adapters".
    description = inner_models.get(module, {}) if module else component_description

    files = Files()
    state = _read_module(saved, component, module, files.warnings)
    if config_path:
        description = description | {"config": _read_config(Path(config_path))}
    if "config" not in description:
        name = f"{component}/{module}" if module else component
        raise UsageError(
            f"the checkpoint has no Transformers config for {name}, so from_pretrained could not load it",
            f"use --format torch; or pass --config, with --component {component}/NAME for a model inside another",
        )

    try:
        if "adapters" in description:
            add_adapters(files, state, description, target)
        else:
            add_model(files, PurePath(), state, description)
    except CheckpointError as error:
        # A checkpoint may omit frozen tensors. `frozen_warnings` names those that were not found elsewhere either,
        # which may be the cause of this error.
        if saved.frozen_warnings:
            raise CheckpointError(str(error), f"use --format torch. {saved.frozen_warnings[0]}") from error
        raise

    # An export of adapters does not need the frozen tensors, so only that of a whole model warns of them.
    if "adapters" not in description:
        files.warnings += saved.frozen_warnings
    return files


def _choose_module(component: str, inner_models: dict[str, dict[str, Any]]) -> str:
    """Return the only inner model that is trained, such as a student beside its frozen teacher. Raises UsageError."""
    trained = [name for name, description in inner_models.items() if description["trained"]]
    if len(trained) == 1:
        return trained[0]
    choices = ", ".join(f"{component}/{name}" for name in inner_models)
    raise UsageError(
        f"--format hf exports one trained Transformers model, and {component} contains {len(trained)}",
        f"pass --component with one of {choices}, or use --format torch",
    )


def _read_module(saved: StateDicts, component: str, module: str, warnings: list[str]) -> dict[str, torch.Tensor]:
    """Return the tensors below `module`, without that prefix. Any others are named in `warnings`."""
    whole = saved.model(component)
    prefix = f"{module}." if module else ""
    state = {key.removeprefix(prefix): value for key, value in whole.items() if key.startswith(prefix)}
    # A module without weights is probably misspelled, unless its weights may be among the missing frozen tensors.
    if not state and not saved.frozen_warnings:
        children = ", ".join(sorted({key.partition(".")[0] for key in whole}))
        raise UsageError(f"{component} has no weights below {module!r}", f"its parts are: {children}")
    for key, value in state.items():
        if not isinstance(value, torch.Tensor):
            raise CheckpointError(f"{key} is not a tensor, so safetensors cannot hold it", "use --format torch")

    if outside := [key for key in whole if not key.startswith(prefix)]:
        warnings.append(
            f"exported only {component}/{module}, without {format_list(outside, 3)}; --format torch exports everything"
        )
    return state


def _read_config(path: Path) -> dict[str, Any]:
    path = path / "config.json" if reads.is_folder(path) else path
    hint = "pass the model's config.json or its directory"
    try:
        config = json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        raise UsageError(f"--config: cannot read {path}: {error}", hint) from error
    if not isinstance(config, dict) or "model_type" not in config:
        raise UsageError(f"--config: {path} has no model_type", hint)
    return config
