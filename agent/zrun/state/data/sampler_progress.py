"""What a Loader must save about a user's sampler, whose order may depend on more than the seed."""

from typing import Any

from zrun.state.data import samplers
from zrun.state.data.sampler_state import SamplerState


class SamplerProgress:
    """The sampler's state, and the indices that have been drawn from it. The Loader fills in the fields.

    DataLoader prefetches, so the sampler is ahead of the training. At a save after batch 10, it may have given the
    indices of batches 11 and 12 already. The restored sampler goes on with 13, so those indices are saved too.
    """

    def __init__(self) -> None:
        self.state: SamplerState | None = None
        """None until the Loader is attached to a rank."""
        self.planned_indices: dict[int, list[int]] = {}
        """The indices of the batches that are not yet consumed, by the batch's number."""
        self.materialized_order: samplers.MaterializedOrder | None = None
        """The epoch's whole order, if the sampler can only be iterated."""

    def state_dict(self) -> dict[str, Any]:
        assert self.state is not None
        return {
            "sampler": self.state.state_dict(),
            "drawn": self.materialized_order.state_dict() if self.materialized_order is not None else None,
            "planned": dict(self.planned_indices),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        assert self.state is not None
        self.state.load_state_dict(saved["sampler"])
        self.planned_indices = saved["planned"]
        if self.materialized_order is not None and saved["drawn"] is not None:
            self.materialized_order.load_state_dict(saved["drawn"])
