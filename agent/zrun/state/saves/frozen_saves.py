"""Decides which of a job's saves may omit frozen tensors. zrun.state.disk.frozen decides which tensors.

*Frozen* tensors are those that training does not change, such as the base model under LoRA. A resume can get them from
the base model's files, or from a *store* beside the checkpoints, to which they are written once.

- Under a framework, zrun's checkpoints are usually a *cache*, which only zrun reads. They omit frozen tensors, unless
  the user has asked for the save.
- The checkpoints of a Session, and of a job that sets `checkpoint.dir` or `checkpoint.keep`, belong to the user, who
  may copy them. They are complete. Only if a stop leaves too little time do they omit what the base model's files have.

A snapshot may become a checkpoint, so it omits frozen tensors only where the checkpoints are a cache.
"""

import time
from collections.abc import Callable
from typing import Final

from zrun.core.ipc.snapshots import FrozenNote
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.train_state import TrainState
from zrun.state.disk.frozen import COMPLETE, FrozenTensors, SavePlan
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_LEAST_BYTES: Final = 1 << 20
"""A cache omits nothing if fewer bytes than this are frozen."""
_LEAST_BYTES_IF_OWNED: Final = 1 << 30
"""The same limit for checkpoints that belong to the user."""
_SLOW_BYTES_PER_S: Final = 100e6
"""What a network file system can be relied on to write."""


class FrozenSaves:
    """Follows one rank's trainings, one at a time: `set_up`, `begin`, then `step_done` and `plan`, and at last `end`.

    `set_up`, `begin` and `plan` are collective.
    """

    def __init__(self, context: RankContext, checkpoints: Checkpointer) -> None:
        self._stops = training_of(context).stop_handler
        self._checkpoints = checkpoints
        self._is_cache = False
        self._may_store: Callable[[], bool] | None = None
        self._is_requested: Callable[[int], bool] = lambda _: False

    def treat_as_cache(self, may_store: Callable[[], bool], is_requested: Callable[[int], bool]) -> None:
        """Call before `set_up`.

        `may_store` returns False once the disk has been full, so that no store is written. `is_requested` returns
        whether the user has asked for a step's checkpoint.
        """
        self._is_cache = True
        self._may_store = may_store
        self._is_requested = is_requested

    @property
    def spared_bytes(self) -> int:
        """After `begin`: by how much a timed checkpoint will be smaller than the state."""
        frozen = self._checkpoints.frozen_tensors
        return frozen.bytes if frozen is not None and self._is_cache else 0

    def set_up(self, train_state: TrainState) -> None:
        """Start tracking the frozen tensors. Call once the script has built its state, before zrun loads into it."""
        least = _LEAST_BYTES if self._is_cache else _LEAST_BYTES_IF_OWNED
        may_store = self._may_store is not None and self._may_store()
        self._checkpoints.track_frozen(train_state, least, may_store=may_store)

    def begin(self, *, restored: bool, from_scratch: bool) -> None:
        """Start comparing the frozen tensors with the base model's files.

        `restored` says that zrun has loaded a state since `set_up`. `from_scratch` says that the tensors at `set_up`
        came only from code that a restarted script runs again.
        """
        if (frozen := self._checkpoints.frozen_tensors) is not None:
            frozen.begin(restored=restored, from_scratch=from_scratch)

    def step_done(self) -> None:
        """Write some more frozen tensors to the store, unless a stop's checkpoint is about to need the disk."""
        if (frozen := self._checkpoints.frozen_tensors) is not None and not self._stops.requested():
            frozen.step_done()

    def plan(self, step: int) -> SavePlan:
        """Return how to save `step`. Rank 0 decides, because the ranks learn of a stop at different times."""
        frozen = self._checkpoints.frozen_tensors
        if frozen is None:
            return COMPLETE
        consensus = self._checkpoints.consensus
        # Half of the seconds that remain until a stop's deadline, or None if no stop is requested.
        left_s = self._stops.halfway() - time.time() if self._stops.requested() else None
        if self._is_cache:
            # A stop's save omits them, and so does any that the user has not asked for. Only rank 0 looks that up.
            omits = left_s is not None or (consensus.rank == 0 and not self._is_requested(step))
        else:
            # Omit them only if a slow disk could not write them in time: 14 GB need 140 s.
            omits = left_s is not None and frozen.bytes > max(0.0, left_s) * _SLOW_BYTES_PER_S
        omits, left_s = consensus.broadcast_from_rank_zero([omits, left_s])
        return SavePlan(omits, None if left_s is None else time.time() + left_s)

    @property
    def for_snapshots(self) -> FrozenTensors | None:
        """The frozen tensors, if snapshots may omit some."""
        return self._checkpoints.frozen_tensors if self._is_cache else None

    def note(self) -> FrozenNote | None:
        """Return what a snapshot needs to omit frozen tensors, if the job fails and it is written to disk."""
        frozen = self.for_snapshots
        return frozen.note() if frozen is not None else None

    def end(self) -> None:
        self._checkpoints.untrack_frozen()
