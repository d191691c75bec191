"""Plans the files of a model with PEFT adapters. PEFT itself picks and names the tensors, on a model without data.

An adapter names its base model. If no files hold that base as it was trained, the export includes it.

The checkpoint has a `description` of the model, from zrun.state.components.pretrained_info:

    config         the base model's Transformers config
    adapters       each adapter's PEFT config, by its name
    base_source    the name or folder from which the script loaded the base model, or ""
    injected       whether the adapters were added in place, so that the keys lack a PeftModel's prefix
    also_trained   the keys of trained parameters that belong to no adapter
"""

from copy import deepcopy
from pathlib import Path, PurePath
from typing import Any, Final

import torch

from zrun.convert.hugging_face.files import Files
from zrun.convert.hugging_face.model import add_model, build_empty_model, find_misfits, refuse_misfits
from zrun.convert.lazy import has_data, materialize
from zrun.core.errors import CheckpointError, ZrunError
from zrun.core.strings.formatting import format_list

_BASE_FOLDER: Final = "base_model"
_WRAPPER_PREFIX: Final = "base_model.model."
_DEFAULT_ADAPTER: Final = "default"
_HINT: Final = "use --format torch, and load that into the model as the script builds it"


def add_adapters(files: Files, state: dict[str, torch.Tensor], description: dict[str, Any], target: Path) -> None:
    """Add the files of each adapter to the plan, and those of the base model if it is needed.

    `target` is the export's folder. Raises ZrunError.
    """
    prefix = _WRAPPER_PREFIX if description["injected"] else ""
    state = {prefix + key: tensor for key, tensor in state.items()}
    try:
        model, base_keys = _rebuild(description)
        adapters = _extract(model, state, set(base_keys.values()))
    except ZrunError:
        raise
    except Exception as error:  # PEFT is not installed here, or the class is the user's own
        raise CheckpointError(f"cannot rebuild the adapters: {type(error).__name__}: {error}", _HINT) from error

    exported = {id(tensor) for tensors in adapters.values() for tensor in tensors.values()}
    trained_outside_adapters = [
        key for key in description["also_trained"] if id(state.get(prefix + key)) not in exported
    ]
    if unknown_keys := [key for key in trained_outside_adapters if prefix + key not in base_keys.values()]:
        raise CheckpointError(f"neither the base model nor an adapter has {format_list(unknown_keys, 3)}", _HINT)

    # The base model is exported only if there is a `reason`, which also goes into the warning.
    source = description["base_source"]
    reason = _find_reason_for_base(source, trained_outside_adapters)
    if not reason and _is_resized(model.get_base_model().config, source):
        if "quantization_config" in description["config"]:  # such a base cannot be exported
            files.warnings.append("resize the base model's embeddings as the script does, before you load the adapter")
        else:
            reason = "the script has resized its embeddings"
    if reason:
        base_state = {key: state[wrapped] for key, wrapped in base_keys.items() if wrapped in state}
        try:
            add_model(files, PurePath(_BASE_FOLDER), base_state, description)
        except CheckpointError as error:
            raise CheckpointError(f"the export needs the base model, because {reason}, but {error}", _HINT) from error
        source = str(target.absolute() / _BASE_FOLDER)
        files.warnings.append(f"the export includes the base model, because {reason}. The adapter names it as {source}")

    for name, tensors in adapters.items():
        config = description["adapters"][name] | {"base_model_name_or_path": source, "inference_mode": True}
        if reason:
            config = _without_initialization(config)
        if config.get("task_type") is None:  # AutoPeftModel has no other way to find the class
            base_class = type(model.get_base_model())
            config["auto_mapping"] = {"base_model_class": base_class.__name__, "parent_library": base_class.__module__}
        folder = _folder_of(name, len(adapters))
        files.documents[folder / "adapter_config.json"] = config
        files.weights[folder / "adapter_model.safetensors"] = tensors


def _rebuild(description: dict[str, Any]) -> tuple[Any, dict[str, str]]:
    """Return the PeftModel without data, and for each key of the base model the key that it has there."""
    import peft

    base = build_empty_model(description["config"])
    # PEFT reads the config at `name_or_path`, to see whether the embeddings were resized.
    source = description["base_source"]
    base.name_or_path = source if not _is_gone(source) else ""
    base_tensors = base.state_dict(keep_vars=True)

    model: Any = None
    for name, fields in description["adapters"].items():
        settings = _without_initialization(fields) | {"base_model_name_or_path": base.name_or_path or None}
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


def _extract(model: Any, state: dict[str, torch.Tensor], base_keys: set[str]) -> dict[str, dict[str, torch.Tensor]]:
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
            raise CheckpointError(f"the checkpoint lacks {format_list(lacking, 3)} of adapter {name}", _HINT)
    return adapters


def _without_initialization(config: dict[str, Any]) -> dict[str, Any]:
    """Turn off a named initialization. PiSSA, for one, reads and changes the base model whenever it is loaded."""
    if isinstance(config.get("init_lora_weights"), str):
        return config | {"init_lora_weights": True}
    return config


def _find_reason_for_base(source: str, left_out: list[str]) -> str:
    """Return why the export must include the base model, or "" if these facts give no reason."""
    if left_out:
        return f"the script also trains {format_list(left_out, 3)}"
    if not source:
        return "the script did not load it with from_pretrained"
    if _is_gone(source):
        return f"{source} does not exist"
    return ""


def _is_resized(config: Any, source: str) -> bool:
    try:
        original = type(config).from_pretrained(source, local_files_only=True)
        return bool(original.get_text_config().vocab_size != config.get_text_config().vocab_size)
    except (OSError, ValueError, AttributeError):  # the files are not here, or the model has no vocabulary
        return False


def _is_gone(source: str) -> bool:
    """Return whether `source` is a folder that does not exist. A relative name may be that of a model on the Hub."""
    return Path(source).is_absolute() and not Path(source).is_dir()


def _folder_of(name: str, adapter_count: int) -> PurePath:
    if name == _DEFAULT_ADAPTER or adapter_count == 1:
        return PurePath()
    if "/" in name or name in {"", "..", _BASE_FOLDER}:
        raise CheckpointError(f"the adapter {name!r} cannot have a folder of its name", _HINT)
    return PurePath(name)
