"""A second way to read a checkpoint of a transformers model, for when the first has lost weights.

transformers saves many architectures under the parameter names of older releases. `from_pretrained` converts them back,
but Trainer's resume does not, and ignores what it cannot place.
"""

import copy
import sys
from pathlib import Path
from typing import Any

import torch

from zrun.core.storage import reads
from zrun.restart.models.module import index_module


def reload(checkpoint: Path, wrapped: Any) -> dict[str, torch.Tensor]:
    """Return the parameters in host memory, by live name. Empty for other models and checkpoints."""
    model = index_module(wrapped).modules[""]
    modeling = sys.modules.get("transformers.modeling_utils")
    if (
        modeling is None
        or not isinstance(model, modeling.PreTrainedModel)
        or not reads.is_file(checkpoint / "config.json")
    ):
        return {}
    with torch.random.fork_rng(devices=[]):
        loaded = type(model).from_pretrained(checkpoint, config=copy.deepcopy(model.config), dtype=model.dtype)
    return dict(loaded.named_parameters(remove_duplicate=False))
