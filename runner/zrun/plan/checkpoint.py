"""Estimates checkpoint size and save and load times from the dtype recipe and the storage bandwidth.

See docs/reference/plan.md for the method and its sources.
"""

from dataclasses import dataclass
from typing import Any

from zrun.plan.memory import estimate_persistent
from zrun.plan.model import Model
from zrun.plan.recipe import Recipe
from zrun.plan.strategies import Choice


@dataclass(frozen=True, slots=True)
class Storage:
    """Bandwidths in bytes per second; None if unknown.

    `rate` is that of the storage, for all ranks together. `host_copy_rate` is that of one rank's copy to host memory.
    """

    rate: float | None = None
    host_copy_rate: float | None = None


@dataclass(frozen=True, slots=True)
class CheckpointCost:
    """The cost of one checkpoint: parameters and optimizer state, with replicated tensors counted once."""

    bytes: float
    bytes_per_rank: float
    weights_bytes: float
    save_s: float | None
    load_s: float | None
    """The time to read each byte once. The function `load_s` below also counts the replicas' repeated reads."""
    staging_s: float | None
    """The time for one rank to copy its share to host memory."""

    def to_json(self) -> dict[str, Any]:
        return {
            "bytes": round(self.bytes),
            "bytes_per_rank": round(self.bytes_per_rank),
            "weights_bytes": round(self.weights_bytes),
            "save_s": self.save_s,
            "load_s": self.load_s,
            "staging_s": self.staging_s,
            "gather_host_bytes": {"weights": round(self.weights_bytes), "all": round(self.bytes)},
        }


def estimate_checkpoint(model: Model, recipe: Recipe, world: int, storage: Storage) -> CheckpointCost:
    """Estimate a checkpoint's cost. Ranks write equal shares, because zrun divides replicated tensors among them."""
    weights = model.params * recipe.parameter_bytes
    total = weights + model.trainable_params * recipe.optimizer_bytes
    transfer_s = total / storage.rate if storage.rate else None
    return CheckpointCost(
        bytes=total,
        bytes_per_rank=total / world,
        weights_bytes=weights,
        save_s=transfer_s,
        load_s=transfer_s,
        staging_s=total / world / storage.host_copy_rate if storage.host_copy_rate else None,
    )


def load_s(choice: Choice, model: Model, recipe: Recipe, world: int, storage: Storage) -> float | None:
    """Estimate the load time. Every rank reads what it will hold, so replicas read the same bytes again."""
    state = estimate_persistent(choice, model, recipe)
    return world * (state.parameters + state.optimizer) / storage.rate if storage.rate else None
