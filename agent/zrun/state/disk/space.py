"""Checks before the first step that there is enough disk space for checkpoints.

The size comes from the newest checkpoint, or else from an estimate, since an optimizer has no state before its first
step. The estimate sees one rank only, so it is too low for a pipeline-parallel model.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch.optim import Optimizer

from zrun.core.checkpoint.manifest import scan
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.state.capture.optimizer import get_class_name
from zrun.state.capture.train_state import TrainState
from zrun.state.disk.write_errors import make_disk_full_error

_TENSORS_PER_PARAMETER: Final = {
    "Adam": 2,
    "AdamW": 2,
    "NAdam": 2,
    "RAdam": 2,
    "Adamax": 2,
    "SparseAdam": 2,
    "Adadelta": 2,
    "Rprop": 2,
    "Adagrad": 1,
    "Lion": 1,
    "Muon": 1,
    "ASGD": 1,
}
"""The number of parameter-sized state tensors per optimizer class. Unknown classes count as two."""


@dataclass(frozen=True, slots=True)
class Retention:
    """The job's `checkpoint.keep` settings and total number of steps, where known."""

    last: int
    every: int | None = None
    total_steps: int | None = None

    @property
    def copies(self) -> int:
        """The peak number of checkpoints. The oldest is deleted only after a new one is committed."""
        rounds = self.total_steps // self.every if self.every and self.total_steps else 0
        return max(1, self.last) + 1 + max(0, rounds - max(1, self.last))


def check(
    train_state: TrainState, directory: StoragePath, retention: Retention, *, resumed: bool, warn: Callable[[str], None]
) -> None:
    """Raise DiskFullError if a new run cannot save even once. Call on one rank before the first step.

    A resumed run only gets a warning: its failed saves are reported, and space may be freed in the meantime.
    """
    (needed, held, free), copies = measure(train_state, directory), retention.copies
    if free < 0:
        return  # unknown
    if free < needed:
        refused = make_disk_full_error(directory, needed, free)
        if not resumed:
            raise refused
        warn(f"{refused}: {refused.hint}")
    elif free + held < needed * copies:
        existing = f" plus {held} bytes of existing checkpoints" if held else ""
        warn(
            f"checkpoint.keep will not fit: about {needed * copies} bytes needed for {copies} checkpoints of {needed} "
            f"bytes in {directory}, {free} bytes free{existing}; lower it, or free up space"
        )


def measure(train_state: TrainState, directory: StoragePath) -> tuple[int, int, int]:
    """Return the bytes that one checkpoint needs, that the existing ones hold, and that are free (-1 if unknown)."""
    try:
        sizes = [f.manifest.bytes for f in scan(directory, tensors=False) if f.state == "complete" and f.manifest]
    except OSError:
        sizes = []
    return sizes[0] if sizes else estimate(train_state), sum(sizes), get_storage(directory).free_bytes(directory)


def estimate(train_state: TrainState) -> int:
    """Estimate the unsharded size in bytes of the state after every optimizer's first step."""
    seen: dict[int, int] = {}
    for model in train_state.models.values():
        for tensor in (*model.parameters(), *model.buffers()):
            seen[id(tensor)] = _bytes(tensor)
    return sum(seen.values()) + sum(_estimate_optimizer(optimizer) for optimizer in train_state.optimizers.values())


def _estimate_optimizer(optimizer: Optimizer) -> int:
    total = 0
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            state = optimizer.state.get(parameter)
            if isinstance(state, torch.Tensor) or state:
                total += sum(
                    _bytes(value) for value in _tensors(state.values() if isinstance(state, dict) else [state])
                )
            elif parameter.requires_grad:
                total += _bytes(parameter) * _count_state_tensors(get_class_name(optimizer), group)
    return total


def _count_state_tensors(kind: str, group: dict[str, Any]) -> int:
    if kind == "SGD":
        return 1 if group.get("momentum") else 0
    if kind == "RMSprop":
        return 1 + bool(group.get("momentum")) + bool(group.get("centered"))
    return _TENSORS_PER_PARAMETER.get(kind, 2) + bool(group.get("amsgrad"))


def _tensors(values: Iterable[Any]) -> list[torch.Tensor]:
    return [value for value in values if isinstance(value, torch.Tensor)]


def _bytes(tensor: torch.Tensor) -> int:
    """Return the size in bytes, which for a DTensor is the global size."""
    return 0 if torch.nn.parameter.is_lazy(tensor) else tensor.numel() * tensor.element_size()
