"""Rebuilds a model with its PEFT adapters but without data, so that PEFT itself picks and names their tensors."""

from copy import deepcopy
from pathlib import Path
from typing import Any, Final

import torch

from zrun.convert.hugging_face.model import build_empty_model, find_misfits, refuse_misfits
from zrun.convert.lazy import has_data, materialize
from zrun.core.errors import CheckpointError
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list

HINT: Final = "use --format torch, and load that into the model as the script builds it"


def rebuild_model(description: dict[str, Any]) -> tuple[Any, dict[str, str]]:
    """Return the PeftModel without data, and a map from the base model's keys to the PeftModel's.

    For example, LoRA turns `q.weight` into `base_model.model.q.base_layer.weight`.

    The checkpoint's `description` has the configs of the base and the adapters, and where the base was loaded from.
    """
    import peft

    base = build_empty_model(description["config"])
    # PEFT reads the config at `name_or_path` to see whether the embeddings were resized, so give it no missing folder.
    source = description["base_source"]
    base.name_or_path = source if not is_missing_folder(source) else ""
    base_tensors = base.state_dict(keep_vars=True)

    model: Any = None
    for name, fields in description["adapters"].items():
        settings = without_initialization(fields) | {"base_model_name_or_path": base.name_or_path or None}
        config = peft.PeftConfig.from_peft_type(**deepcopy(settings))
        if model is None:
            model = peft.get_peft_model(base, config, adapter_name=name)
        else:
            model.add_adapter(name, config)

    # PEFT renames the base model's tensors but keeps the objects, so match them by identity. Tied ones match in order.
    wrapped_keys: dict[int, list[str]] = {}
    for key, tensor in model.state_dict(keep_vars=True).items():
        wrapped_keys.setdefault(id(tensor), []).append(key)
    return model, {key: wrapped_keys[id(tensor)].pop(0) for key, tensor in base_tensors.items()}


def extract_adapters(
    model: Any, state: dict[str, torch.Tensor], base_keys: set[str]
) -> dict[str, dict[str, torch.Tensor]]:
    """Return the tensors of each adapter's file. The base model's may be missing from `state`, or quantized."""
    import peft

    empty_state = model.state_dict()
    expected = {key: tensor for key, tensor in empty_state.items() if key not in base_keys}
    adapter_names = set(model.peft_config)
    # Also take unexpected keys that contain an adapter's name, so that the check reports them.
    saved = {key: tensor for key, tensor in state.items() if key in expected or adapter_names & set(key.split("."))}
    saved = {key: tensor for key, tensor in saved.items() if key not in base_keys}
    refuse_misfits(find_misfits(saved, expected), "the adapters' config")

    # Some methods, such as prompt tuning, compute what they save from the model.
    saved = materialize(saved)
    model.load_state_dict(saved, strict=False, assign=True)

    adapters = {}
    for name in model.peft_config:
        adapters[name] = peft.get_peft_model_state_dict(model, empty_state | state | saved, adapter_name=name)
        if lacking := [key for key, tensor in adapters[name].items() if not has_data(tensor)]:
            raise CheckpointError(f"the checkpoint lacks {format_list(lacking, 3)} of adapter {name}", HINT)
    return adapters


def without_initialization(config: dict[str, Any]) -> dict[str, Any]:
    """Turn off a named initialization. PiSSA, for one, reads and changes the base model whenever it is loaded."""
    if isinstance(config.get("init_lora_weights"), str):
        return config | {"init_lora_weights": True}
    return config


def is_missing_folder(source: str) -> bool:
    """Return whether `source` is a folder that does not exist. A relative name may be that of a model on the Hub."""
    return Path(source).is_absolute() and not reads.is_folder(Path(source))
