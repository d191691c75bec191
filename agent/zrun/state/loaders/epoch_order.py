"""Saves the data attributes of a loader's samplers, such as a list that each epoch shuffles in place.

It uses SamplerState, as Session does. A resume returns the samplers to the start of the epoch, lets them draw its order
again, and then gives them the values that they had at the save. Their generators are EpochReader's job.

A sampler's state has only the attributes that differ from a *baseline*. Say that its list was A when it was created,
B at the start of the epoch, and C at the save:

    class           baseline    a resume finds    "start" holds    "now" holds
    EpochOrder      A           A                 B                C
    RewoundOrder    B           C                 B                C
"""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from torch.utils.data import IterableDataset

from zrun.core.errors import CheckpointError
from zrun.state.data.passes import length_of, sampler_attribute
from zrun.state.data.sampler_state import Baseline, SamplerState
from zrun.state.tensors.values import encode
from zrun.watch.rank.context import current_rank


class EpochOrder:
    """The samplers of some DataLoaders, for a resume that finds them as the script has created them."""

    _baseline = Baseline.FIRST_SEEN
    """The values when this process first saw the sampler, even if each epoch wraps it in a new DataLoader."""

    def __init__(self, loaders: Sequence[Any]) -> None:
        self._loaders = [loader for loader in loaders if not isinstance(loader.dataset, IterableDataset)]
        self._samplers = self._follow()
        self._start: list[dict[str, Any]] = []

    def _follow(self) -> list[SamplerState]:
        samplers = ((getattr(loader, sampler_attribute(loader)), loader.dataset) for loader in self._loaders)
        return [SamplerState(*pair, attributes_only=True, baseline=self._baseline) for pair in samplers]

    def begin_epoch(self) -> None:
        """Call before the samplers draw the epoch's order."""
        self._start = self._changes()

    def _changes(self) -> list[dict[str, Any]]:
        return deepcopy([sampler.state_dict() for sampler in self._samplers])

    def _at_start(self) -> list[dict[str, Any]]:
        return self._start

    def _layout(self) -> list[int | None]:
        """Return the world size and the datasets' lengths. A saved state applies only if these are unchanged."""
        return [current_rank().world_size, *(length_of(loader.dataset) for loader in self._loaders)]

    def state_dict(self) -> dict[str, Any] | None:
        """Return None if a snapshot cannot hold the values. A resume then reports a batch that differs."""
        state = {"layout": self._layout(), "start": self._at_start(), "now": self._changes()}
        try:
            # This only tests whether the values can be encoded.
            encode(state, "", {})
        except CheckpointError:
            return None
        return state

    def restore(self, saved: Mapping[str, Any] | None, moment: str) -> None:
        """Return to the `moment` "start" or "now". The state of other ranks or other data is ignored."""
        if saved is not None and saved["layout"] == self._layout():
            for sampler, state in zip(self._samplers, saved[moment], strict=False):
                sampler.load_state_dict(deepcopy(state))


class RewoundOrder(EpochOrder):
    """The samplers of a captured loop. A resume finds them as they were at the save, since they are variables."""

    _baseline = Baseline.COPIED
    """A copy of the values at the time of `_follow`, which is the start of the epoch."""

    def begin_epoch(self) -> None:
        """Do nothing, because each pass has an instance of its own, which has copied the values."""

    def restore(self, saved: Mapping[str, Any] | None, moment: str) -> None:
        super().restore(saved, moment)
        if moment == "start":
            # The samplers are back at the start of the epoch, which must be the baseline of later saves.
            self._samplers = self._follow()

    def _at_start(self) -> list[dict[str, Any]]:
        # With `undoing`, the changed attributes are returned with their values in the baseline.
        return [sampler.state_dict(undoing=True) for sampler in self._samplers]
