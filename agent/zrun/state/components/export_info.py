"""What an export needs to know about a model besides its tensors. A restore does not use it."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

from torch import nn

from zrun.restart.models.module import ModuleIndex, index_module
from zrun.state.components.pretrained_info import describe_pretrained


def info_key(component: str) -> str:
    return f"export/{component}"


def describe_models(models: Mapping[str, nn.Module]) -> dict[str, Any]:
    """Return a description of each model, to be stored in the checkpoint under its `info_key`.

    A description has those of these keys that apply:

        "shared"         {"decoder": "encoder"}, if these two names refer to one module
        "prefix"         "module.", if a wrapper puts that before the names of all tensors
        "config", ...    the keys from `describe_pretrained`, if the model itself is a Transformers model
        "inner_models"   {"backbone": {"config": ...}}, for the Transformers models inside it
    """
    values = {}
    for component, model in models.items():
        info: dict[str, Any] = {}
        # A config that cannot be serialized must not stop training. The description then lacks the remaining keys.
        with suppress(Exception):
            index = index_module(model)
            if shared := shared_modules(index):
                info["shared"] = shared

            # The index lists the modules by name, and the root's name is "". If the root is a training engine, as
            # under DeepSpeed without ZeRO, the user's model is its child `module`.
            root = index.modules[""]
            if "" in index.adapters and index.adapters[""].engine is root and "module" in index.modules:
                info["prefix"] = "module."

            prefix = info.get("prefix", "")
            for name, description in describe_pretrained(index).items():
                if name == prefix.rstrip("."):  # the user's model itself
                    info |= description
                else:
                    info.setdefault("inner_models", {})[name.removeprefix(prefix)] = description
        if info:
            values[info_key(component)] = info
    return values


def shared_modules(model: ModuleIndex) -> dict[str, str]:
    """Map each repeated child of a module to its first name. The index lists it once, state_dict() every time."""
    shared = {}
    for name, module in model.modules.items():
        first_names: dict[int, str] = {}
        for child_name, child in module._modules.items():  # noqa: SLF001 - named_children() omits repetitions
            if child is None:
                continue
            full_name = f"{name}.{child_name}" if name else child_name
            first_name = first_names.setdefault(id(child), full_name)
            if first_name != full_name:
                shared[full_name] = first_name
    return shared


def expand_shared(keys: Iterable[str], shared: Mapping[str, str]) -> dict[str, str]:
    """Map the further state dict keys that `shared_modules` implies to those in `keys`.

    If `decoder` is the same module as `encoder`, the result has {"decoder.weight": "encoder.weight"}.
    """
    saved_keys = {key: key for key in keys}
    # The deepest first, so that an outer alias also repeats the keys of the inner ones.
    for alias, first_name in sorted(shared.items(), key=lambda pair: -pair[0].count(".")):
        for key, saved_key in list(saved_keys.items()):
            if key.startswith(f"{first_name}."):
                saved_keys[alias + key.removeprefix(first_name)] = saved_key
    return {key: saved_key for key, saved_key in saved_keys.items() if key != saved_key}
