"""Plans the files of a model with PEFT adapters.

An adapter names its base model. If no files hold that base as it was trained, the export includes it.

The checkpoint has a `description` of the model, from zrun.state.components.pretrained_info:

    config         the base model's Transformers config
    adapters       each adapter's PEFT config, by its name
    base_source    the name or folder from which the script loaded the base model, or ""
    injected       whether the adapters were added in place, so that the keys lack a PeftModel's prefix
    also_trained   the keys of trained parameters that belong to no adapter
"""

from pathlib import Path, PurePath
from typing import Any, Final

import torch

from zrun.convert.hugging_face.files import Files
from zrun.convert.hugging_face.model import add_model
from zrun.convert.hugging_face.peft_model import (
    HINT,
    extract_adapters,
    is_missing_folder,
    rebuild_model,
    without_initialization,
)
from zrun.core.errors import CheckpointError, ZrunError
from zrun.core.strings.formatting import format_list

_BASE_FOLDER: Final = "base_model"
_WRAPPER_PREFIX: Final = "base_model.model."
_DEFAULT_ADAPTER: Final = "default"


def add_adapters(files: Files, state: dict[str, torch.Tensor], description: dict[str, Any], target: Path) -> None:
    """Add the files of each adapter to the plan, and those of the base model if it is needed.

    `target` is the export's folder. Raises ZrunError.
    """
    prefix = _WRAPPER_PREFIX if description["injected"] else ""
    state = {prefix + key: tensor for key, tensor in state.items()}
    try:
        # `base_keys` gives each key of the base model its key in the PeftModel, and `adapters` each adapter's tensors.
        model, base_keys = rebuild_model(description)
        adapters = extract_adapters(model, state, set(base_keys.values()))
    except ZrunError:
        raise
    except Exception as error:  # PEFT is not installed here, or the class is the user's own
        raise CheckpointError(f"cannot rebuild the adapters: {type(error).__name__}: {error}", HINT) from error

    exported = {id(tensor) for tensors in adapters.values() for tensor in tensors.values()}
    trained_outside_adapters = [
        key for key in description["also_trained"] if id(state.get(prefix + key)) not in exported
    ]
    if unknown_keys := [key for key in trained_outside_adapters if prefix + key not in base_keys.values()]:
        raise CheckpointError(f"neither the base model nor an adapter has {format_list(unknown_keys, 3)}", HINT)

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
        source = _add_base(files, base_state, description, target, reason)

    for name, tensors in adapters.items():
        config = description["adapters"][name] | {"base_model_name_or_path": source, "inference_mode": True}
        if reason:
            # An initialization such as PiSSA changes the base model at every load, and ours is changed already.
            config = without_initialization(config)
        if config.get("task_type") is None:  # AutoPeftModel has no other way to find the class
            base_class = type(model.get_base_model())
            config["auto_mapping"] = {"base_model_class": base_class.__name__, "parent_library": base_class.__module__}
        folder = _folder_of(name, len(adapters))
        files.documents[folder / "adapter_config.json"] = config
        files.weights[folder / "adapter_model.safetensors"] = tensors


def _add_base(
    files: Files, base_state: dict[str, torch.Tensor], description: dict[str, Any], target: Path, reason: str
) -> str:
    """Add the base model to the plan, and return the folder that it will have."""
    try:
        add_model(files, PurePath(_BASE_FOLDER), base_state, description)
    except CheckpointError as error:
        raise CheckpointError(f"the export needs the base model, because {reason}, but {error}", HINT) from error
    source = str(target.absolute() / _BASE_FOLDER)
    files.warnings.append(f"the export includes the base model, because {reason}. The adapter names it as {source}")
    return source


def _find_reason_for_base(source: str, trained_outside_adapters: list[str]) -> str:
    """Return why the export must include the base model, or "" if these facts give no reason."""
    if trained_outside_adapters:
        return f"the script also trains {format_list(trained_outside_adapters, 3)}"
    if not source:
        return "the script did not load it with from_pretrained"
    if is_missing_folder(source):
        return f"{source} does not exist"
    return ""


def _is_resized(config: Any, source: str) -> bool:
    """Whether the vocabulary's size differs from that in `source`, as after `resize_token_embeddings`."""
    try:
        original = type(config).from_pretrained(source, local_files_only=True)
        return bool(original.get_text_config().vocab_size != config.get_text_config().vocab_size)
    except (OSError, ValueError, AttributeError):  # the files are not here, or the model has no vocabulary
        return False


def _folder_of(name: str, adapter_count: int) -> PurePath:
    """Return an adapter's folder in the export: the top for the default or only adapter, and otherwise its name."""
    if name == _DEFAULT_ADAPTER or adapter_count == 1:
        return PurePath()
    if "/" in name or name in {"", "..", _BASE_FOLDER}:
        raise CheckpointError(f"the adapter {name!r} cannot have a folder of its name", HINT)
    return PurePath(name)
