"""Gives a model's tensors the names and shapes that `save_pretrained` writes, which other readers expect.

Since version 5, Transformers converts a model's files while it loads them, for example by fusing the experts of a
layer. Its own function reverses that here, one layer at a time, so that the whole model need not fit in memory.

A *placeholder* is a meta tensor that carries a function to read its data. `defer` makes one, and `materialize` reads
it.
"""

import importlib.util
from functools import lru_cache, partial
from typing import Any

import torch

from zrun.convert.lazy import defer, has_data, materialize
from zrun.state.components.pretrained_info import conversion_id


def to_file_layout(
    state: dict[str, torch.Tensor], model: Any, conversion_ids: list[str] | None
) -> dict[str, torch.Tensor]:
    """Return `state` as the files hold it, with placeholders for the tensors that must be converted.

    `model` gives only the architecture, and has no weights. `conversion_ids` names the conversion rules with which the
    script loaded its model, or is None if they are unknown.
    """
    # Older versions of Transformers convert nothing.
    if importlib.util.find_spec("transformers.core_model_loading") is None:
        return state
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.core_model_loading import revert_weight_conversion

    if conversion_ids is not None:
        conversions = [rule for rule in get_model_conversion_mapping(model) if conversion_id(rule) in conversion_ids]
        if set(map(conversion_id, conversions)) == set(conversion_ids):  # otherwise the model's default rules apply
            model._weight_conversions = conversions  # noqa: SLF001 - the function reads them there

    # `state` holds placeholders, so converting it reads no data. It gives an *outline*: the new names and shapes.
    layers = _split_into_layers(state)
    outlines = [revert_weight_conversion(model, layer) for layer in layers]
    whole_outline = revert_weight_conversion(model, state)
    # If the names differ, a rule combines tensors of several layers. The whole model is then converted in memory.
    if sorted(key for outline in outlines for key in outline) != sorted(whole_outline):
        layers = [state]
        outlines = [whole_outline]

    @lru_cache(maxsize=1)
    def convert_layer(number: int) -> dict[str, torch.Tensor]:
        return dict(revert_weight_conversion(model, materialize(layers[number])))

    def read(number: int, key: str) -> torch.Tensor:
        return convert_layer(number)[key]

    converted = {}
    for number, outline in enumerate(outlines):
        for key, tensor in outline.items():
            # A tensor that was only renamed can still be read. A computed one is a bare meta tensor.
            if has_data(tensor):
                converted[key] = tensor
            else:
                converted[key] = defer(tensor.shape, tensor.dtype, partial(read, number, key))
    return converted


def _split_into_layers(state: dict[str, torch.Tensor]) -> list[dict[str, torch.Tensor]]:
    """Group the tensors by their names up to the first number, as in `model.layers.3`. The rest form one group."""
    layers: dict[tuple[str, ...], dict[str, torch.Tensor]] = {}
    for key, tensor in state.items():
        parts = key.split(".")
        end = next((position + 1 for position, part in enumerate(parts) if part.isdigit()), 0)
        layers.setdefault(tuple(parts[:end]), {})[key] = tensor
    return list(layers.values())
