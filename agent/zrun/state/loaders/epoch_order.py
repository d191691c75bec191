"""Saves the data attributes of a loader's samplers, such as a list that each epoch shuffles in place.

Say that a sampler's list is A when the script creates it, B at the start of the epoch, and C at the save. The saved
state has B under the key "start", and C under "now". EpochReader resumes in three steps:

1. `restore(saved, "start")` sets the list to B.
2. The sampler draws the epoch's order again. EpochReader itself restores the random generators for that.
3. `restore(saved, "now")` sets the list to C.

Each sampler is tracked by a SamplerState, which returns only the attributes that differ from a *baseline*.
"""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from torch.utils.data import IterableDataset

from zrun.core.errors import CheckpointError
from zrun.state.data.loader_parts import length_of, sampler_attribute
from zrun.state.data.sampler_state import Baseline, SamplerState
from zrun.state.tensors.values import encode
from zrun.watch.rank.context import current_rank


class EpochOrder:
    """The samplers of some DataLoaders, for a resume that finds them as the script has created them (A)."""

    _baseline = Baseline.FIRST_SEEN
    """The values when this process first saw the sampler, even if each epoch wraps it in a new DataLoader."""

    def __init__(self, loaders: Sequence[Any]) -> None:
        self._loaders = [loader for loader in loaders if not isinstance(loader.dataset, IterableDataset)]
        self._samplers = self._track_samplers()
        self._start: list[dict[str, Any]] = []
        """Each sampler's changed attributes at the start of the epoch."""

    def _track_samplers(self) -> list[SamplerState]:
        """Begin to track each loader's `sampler` or `batch_sampler`."""
        samplers = ((getattr(loader, sampler_attribute(loader)), loader.dataset) for loader in self._loaders)
        return [SamplerState(*pair, attributes_only=True, baseline=self._baseline) for pair in samplers]

    def begin_epoch(self) -> None:
        """Call before the samplers draw the epoch's order."""
        self._start = self._changed_attributes()

    def _changed_attributes(self) -> list[dict[str, Any]]:
        return deepcopy([sampler.state_dict() for sampler in self._samplers])

    def _at_start(self) -> list[dict[str, Any]]:
        return self._start

    def _layout(self) -> list[int | None]:
        """Return the world size and the datasets' lengths. A saved state applies only if these are unchanged."""
        return [current_rank().world_size, *(length_of(loader.dataset) for loader in self._loaders)]

    def state_dict(self) -> dict[str, Any] | None:
        """Return None if a snapshot cannot hold the values. A resume then reports a batch that differs."""
        state = {"layout": self._layout(), "start": self._at_start(), "now": self._changed_attributes()}
        try:
            # This only tests whether the values can be encoded.
            encode(state, "", {})
        except CheckpointError:
            return None
        return state

    def restore(self, saved: Mapping[str, Any] | None, moment: str) -> None:
        """Return to the `moment` "start" or "now". Do nothing if the world size or a dataset's length has changed."""
        if saved is not None and saved["layout"] == self._layout():
            for sampler, state in zip(self._samplers, saved[moment], strict=False):
                sampler.load_state_dict(deepcopy(state))


class RewoundOrder(EpochOrder):
    """The samplers of a captured loop, for a resume that finds them as they were at the save (C).

    Capture restores the script's variables, and the samplers with them. So "start" has to undo what the epoch has
    changed. For that, an instance is created at the start of each epoch, and copies the values (B) as its baseline.
    """

    _baseline = Baseline.COPIED

    def begin_epoch(self) -> None:
        """Do nothing, because the baseline already has the values at the start of the epoch."""

    def restore(self, saved: Mapping[str, Any] | None, moment: str) -> None:
        super().restore(saved, moment)
        if moment == "start":
            # The samplers are back at the start of the epoch, which must be the baseline of later saves.
            self._samplers = self._track_samplers()

    def _at_start(self) -> list[dict[str, Any]]:
        # With `undoing`, the changed attributes are returned with their values in the baseline.
        return [sampler.state_dict(undoing=True) for sampler in self._samplers]
