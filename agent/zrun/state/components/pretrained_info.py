"""Describes the Transformers and PEFT models inside a model, so that an export can rebuild them without the script."""

import json
import sys
from pathlib import Path
from typing import Any

from zrun.restart.models.module import ModuleIndex


def describe_pretrained(index: ModuleIndex) -> dict[str, dict[str, Any]]:
    """Return a description of each outermost such model, by its module's name.

    Each has `config` and `trained`, and may have `generation_config` and `conversions`. A model with adapters also has
    the keys of `_describe_adapters`.
    """
    descriptions = {}
    described_prefixes: tuple[str, ...] = ()
    for name, module in index.modules.items():
        if name.startswith(described_prefixes):
            continue  # it is inside a described model, like the LlamaModel in a LlamaForCausalLM
        base = module.get_base_model() if _is_a(module, "PeftModel") else module  # type: ignore[operator]
        if not _is_a(base, "PreTrainedModel"):
            continue

        prefix = f"{name}." if name else ""
        described_prefixes += (prefix,)
        trained = [
            key.removeprefix(prefix)
            for key, parameter in index.parameters.items()
            if key.startswith(prefix) and parameter.requires_grad
        ]
        descriptions[name] = _describe_model(base) | {"trained": bool(trained)}
        if _has_adapters(module):
            descriptions[name] |= _describe_adapters(module, base, trained)
    return descriptions


def conversion_id(conversion: Any) -> str:
    """Identify one of Transformers' rules that turn the tensors of a model's files into those of its modules."""
    scope = getattr(conversion, "scope_prefix", None) or ""
    return f"{scope}:{'|'.join(conversion.source_patterns)}"


def _is_a(module: object, class_name: str) -> bool:
    return any(kind.__name__ == class_name for kind in type(module).__mro__)


def _has_adapters(model: Any) -> bool:
    if _is_a(model, "PeftModel"):
        return True
    # The attribute alone proves nothing: it may outlast a merge of the adapters.
    return hasattr(model, "peft_config") and any(_is_a(module, "BaseTunerLayer") for module in model.modules())


def _describe_model(model: Any) -> dict[str, Any]:
    # fully_shard gives the model a new subclass.
    class_name = next(kind.__name__ for kind in type(model).__mro__ if not kind.__module__.startswith("torch."))
    description = {"config": json.loads(model.config.to_json_string()) | {"architectures": [class_name]}}
    if getattr(model, "generation_config", None) is not None:
        description["generation_config"] = json.loads(model.generation_config.to_json_string())

    # save_pretrained reverses exactly the rules that from_pretrained has noted.
    conversions = getattr(model, "_weight_conversions", None)
    if conversions is not None:
        description["conversions"] = [conversion_id(conversion) for conversion in conversions]
    return description


def _describe_adapters(model: Any, base: Any, trained: list[str]) -> dict[str, Any]:
    """Describe a model's PEFT adapters.

    `injected` says that no PeftModel wraps the model. `also_trained` lists the trained parameters that belong to no
    adapter.
    """
    configs = {name: config.to_dict() for name, config in model.peft_config.items()}
    return {
        "adapters": json.loads(json.dumps(configs, default=sorted)),  # the names of modules are sets
        "injected": model is base,
        # An adapter's parameter has the adapter's name in its key, like "default" in `q_proj.lora_A.default.weight`.
        "also_trained": [key for key in trained if configs.keys().isdisjoint(key.split("."))],
        "base_source": _find_source(base),
    }


def _find_source(model: Any) -> str:
    """Return the folder or the name on the Hub from which the weights came, or "" if they are the script's own."""
    # A model that was only built from a pretrained config has a name too. Transformers 5, which has the module below,
    # lets us tell the two apart: loading the weights sets `_weight_conversions`.
    leaves_trace = "transformers.core_model_loading" in sys.modules
    if not model.name_or_path or (leaves_trace and getattr(model, "_weight_conversions", None) is None):
        return ""
    folder = Path(model.name_or_path)
    return str(folder.absolute()) if not folder.is_absolute() and folder.is_dir() else str(model.name_or_path)
