"""Plans a model directory for Transformers' `from_pretrained`.

That function initializes missing weights at random and raises nothing, so they are compared with the config first.
"""

import json
from collections import Counter
from pathlib import PurePath
from typing import Any

import torch

from zrun.convert.hugging_face.file_layout import to_file_layout
from zrun.convert.hugging_face.files import Files
from zrun.convert.lazy import equal
from zrun.core.errors import CheckpointError


def add_model(files: Files, folder: PurePath, state: dict[str, torch.Tensor], description: dict[str, Any]) -> None:
    """Add a model's config and weights to the plan. Raises CheckpointError.

    zrun.state.components.pretrained_info has saved the `description`.
    """
    config = description["config"] | _dtype_fields(state, description["config"])
    files.documents[folder / "config.json"] = config
    if "generation_config" in description:
        files.documents[folder / "generation_config.json"] = description["generation_config"]

    try:
        model = build_empty_model(config)
    except Exception as error:  # Transformers is not installed here, or the class is the user's own
        files.warnings.append(f"the weights were not compared with the config: {type(error).__name__}: {error}")
        files.add_weights(folder, state)
        return

    state = _select_saved_weights(state, model)
    try:
        state = to_file_layout(state, model, description.get("conversions"))
    except Exception as error:  # export the unconverted keys, which from_pretrained accepts too
        files.warnings.append(f"the keys may differ from those of save_pretrained: {type(error).__name__}: {error}")
    files.add_weights(folder, state)


def _dtype_fields(state: dict[str, torch.Tensor], config: dict[str, Any]) -> dict[str, str]:
    """Return the config's dtype fields, set to the dtype that most weights have.

    from_pretrained casts to the config's dtype, which `model.to()` does not update.
    """
    elements_by_dtype: Counter[str] = Counter()
    for tensor in state.values():
        # Integer buffers and quantized 8-bit weights do not show the dtype in which the model computes.
        if tensor.is_floating_point() and tensor.itemsize > 1:
            elements_by_dtype[str(tensor.dtype).removeprefix("torch.")] += tensor.numel()
    if not elements_by_dtype:
        return {}

    dtype, _ = elements_by_dtype.most_common(1)[0]
    if "torch_dtype" in config:  # the field's older name
        return {"dtype": dtype, "torch_dtype": dtype}
    return {"dtype": dtype}


def build_empty_model(config: dict[str, Any]) -> Any:
    class_name = config["architectures"][0]
    import transformers

    model_class = getattr(transformers, class_name)
    with torch.device("meta"):
        # The round trip gives Transformers a copy of the config, as it would read it from config.json.
        return model_class(model_class.config_class.from_dict(json.loads(json.dumps(config))))


def _select_saved_weights(state: dict[str, torch.Tensor], model: Any) -> dict[str, torch.Tensor]:
    """Return `state` without the tensors that loading ties or recomputes. Raises CheckpointError unless it fits."""
    refuse_misfits(find_misfits(state, model.state_dict(keep_vars=True)), type(model).__name__)

    # For example, {"lm_head.weight": "model.embed_tokens.weight"}, of which only the second is saved.
    tied = getattr(model, "all_tied_weights_keys", None) or {}
    unsaved = {key for key, source_key in tied.items() if source_key in state}
    unsaved.update(getattr(model, "_keys_to_ignore_on_save", None) or ())
    return {key: tensor for key, tensor in state.items() if key not in unsaved}


def find_misfits(state: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> list[str]:
    """Describe each way in which `state` differs from a model's `expected` keys, shapes and tied weights."""
    problems = [f"{key} is missing" for key in expected if key not in state]
    problems += [f"{key} is unexpected" for key in state if key not in expected]
    first_names: dict[int, str] = {}
    for key, tensor in expected.items():
        # Tied weights are one tensor under several keys. For any other weight, `first_name` is `key` itself.
        first_name = first_names.setdefault(id(tensor), key)
        if key in state and state[key].shape != tensor.shape:
            problems.append(f"{key} has shape {list(state[key].shape)}, not {list(tensor.shape)}")
        elif key in state and first_name in state and not equal(state[key], state[first_name]):
            problems.append(f"{key} differs from {first_name}, but the config ties them")
    return problems


def refuse_misfits(problems: list[str], subject: str) -> None:
    if problems:
        more = f"; and {len(problems) - 3} more" if len(problems) > 3 else ""
        raise CheckpointError(
            f"the weights do not fit {subject}: {'; '.join(problems[:3])}{more}",
            "pass the right --config, or use --format torch for a model that the script has modified",
        )
