"""Writes a model directory for Transformers' `from_pretrained`.

That function initializes missing weights at random and raises nothing, so they are compared with the config first.
"""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import torch

from zrun.convert.lazy import equal, materialize, split_into_files
from zrun.core.errors import CheckpointError, UsageError
from zrun.core.host.atomic_files import json_bytes
from zrun.state.tensors import safetensors_file


def write(folder: Path, state: dict[str, Any], info: dict[str, Any], config_path: str | None) -> list[str]:
    """Write the weights and configuration, and return warnings. `info`: see zrun.state.components.export_info."""
    for key, value in state.items():
        if not isinstance(value, torch.Tensor):
            raise CheckpointError(f"{key} is not a tensor, so safetensors cannot hold it", "use --format torch")
    config = _read_config(Path(config_path)) if config_path else info.get("config")
    warnings = []
    if config is None:
        warnings.append(
            "wrote no config.json, because the checkpoint has no Transformers config; "
            "for from_pretrained, export again with --config"
        )
    else:
        config = config | _dtype_fields(state, config)
        try:
            model = _build_empty_model(config)
        except Exception as error:  # Transformers is not installed here, or the class is the user's own
            warnings.append(f"the weights were not compared with the config: {type(error).__name__}: {error}")
        else:
            state = _match(state, model)
        (folder / "config.json").write_bytes(json_bytes(config))
        if "generation_config" in info:
            (folder / "generation_config.json").write_bytes(json_bytes(info["generation_config"]))
    _write_weights(folder, state)
    return warnings


def _read_config(path: Path) -> dict[str, Any]:
    path = path / "config.json" if path.is_dir() else path
    hint = "pass the model's config.json or its directory"
    try:
        config = json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        raise UsageError(f"--config: cannot read {path}: {error}", hint) from error
    if not isinstance(config, dict) or "model_type" not in config:
        raise UsageError(f"--config: {path} has no model_type", hint)
    return config


def _dtype_fields(state: dict[str, torch.Tensor], config: dict[str, Any]) -> dict[str, str]:
    """from_pretrained casts to the config's dtype, which `model.to()` does not update."""
    sizes: Counter[str] = Counter()
    for tensor in state.values():
        if tensor.is_floating_point() and tensor.itemsize > 1:
            sizes[str(tensor.dtype).removeprefix("torch.")] += tensor.numel()
    return {key: dtype for dtype, _ in sizes.most_common(1) for key in ("dtype", *config.keys() & {"torch_dtype"})}


def _build_empty_model(config: dict[str, Any]) -> Any:
    import transformers

    kind = getattr(transformers, config["architectures"][0])
    with torch.device("meta"):
        return kind(kind.config_class.from_dict(json.loads(json.dumps(config))))


def _match(state: dict[str, torch.Tensor], model: Any) -> dict[str, torch.Tensor]:
    """Return `state` without the copies that loading ties again. Raises CheckpointError if it is another model."""
    expected = model.state_dict(keep_vars=True)
    problems = [f"{key} is missing" for key in expected if key not in state]
    problems += [f"{key} is unexpected" for key in state if key not in expected]
    first_names: dict[int, str] = {}
    for key, tensor in expected.items():
        first = first_names.setdefault(id(tensor), key)
        if key in state and state[key].shape != tensor.shape:
            problems.append(f"{key} has shape {list(state[key].shape)}, not {list(tensor.shape)}")
        elif key in state and first in state and not equal(state[key], state[first]):
            problems.append(f"{key} differs from {first}, but the config ties them")
    if problems:
        more = f"; and {len(problems) - 3} more" if len(problems) > 3 else ""
        raise CheckpointError(
            f"the weights do not fit {type(model).__name__}: {'; '.join(problems[:3])}{more}",
            "pass the right --config; for a wrapped or modified model, such as one with adapters, use --format torch",
        )
    tied = getattr(model, "all_tied_weights_keys", None) or {}
    return {key: tensor for key, tensor in state.items() if key not in tied or tied[key] not in state}


def _write_weights(folder: Path, state: dict[str, torch.Tensor]) -> None:
    files = split_into_files(state)
    weight_map: dict[str, str] = {}
    for number, tensors in enumerate(files, 1):
        name = f"model-{number:05d}-of-{len(files):05d}.safetensors" if len(files) > 1 else "model.safetensors"
        safetensors_file.write(folder / name, materialize(tensors), {"format": "pt"})
        weight_map |= dict.fromkeys(tensors, name)
    if len(files) > 1:
        index = {"metadata": {"total_size": sum(tensor.nbytes for tensor in state.values())}, "weight_map": weight_map}
        (folder / "model.safetensors.index.json").write_bytes(json_bytes(index))
