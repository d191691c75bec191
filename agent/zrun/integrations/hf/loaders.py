"""The evaluation loaders that a transformers Trainer keeps, which it does only if their workers are persistent."""

from collections.abc import Collection, Mapping
from typing import Any, Final

_UNNAMED: Final = "eval"
"""Trainer's key unless `eval_dataset` is a dict."""


def evaluation_loaders(trainer: Any, needed: Collection[str]) -> Mapping[str, Any]:
    """Return the evaluation loaders by Trainer's key.

    Trainer creates each at its first evaluation, so this creates the `needed` ones now.
    """
    datasets = trainer.eval_dataset
    for name in needed:
        if isinstance(datasets, dict) and name in datasets:
            trainer.get_eval_dataloader(name)
        elif name == _UNNAMED and datasets is not None and not isinstance(datasets, dict):
            trainer.get_eval_dataloader()
    loaders: Mapping[str, Any] = vars(trainer).get("_eval_dataloaders", {})
    return loaders
