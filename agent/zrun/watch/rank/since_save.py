"""Tells whether the script has gone on training between its last step's save and an error."""

import sys
import threading
import traceback
from typing import Final

from zrun.core.ipc.heartbeat import AFTER_TRAINING, Phase
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.step_data import StepData

_LOADER_CODE: Final = "/torch/utils/data/"
_OUTSIDE_TRAINING: Final = (Phase.EVAL.label, AFTER_TRAINING)


class SinceSave:
    """Compares the rank's work at an error with that at its last save."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._data = rank.part(StepData)
        self.step = 0
        """The step of the last save."""
        self._batch_count = 0
        self._autograd_position = (0, 0)
        self._first_step_by_name: dict[str, int] = {}
        self._is_periodic = False
        """The script has trained on after each such file before."""

    def note_save(self, step: int, name: str) -> None:
        """Call for each file of a save, on the training thread. `name` is the same for that file in every save."""
        is_repeated = self._first_step_by_name.setdefault(name, step) < step
        self._is_periodic = is_repeated and (self._is_periodic or step != self.step)
        self.step = step
        self._batch_count = self._data.batch_count
        self._autograd_position = _locate_autograd()

    def idle_after_step(self, error: BaseException, phase: str) -> int | None:
        """Return the last step, if the rank is known to have begun no training since that step or its save."""
        step = 0 if self._rank.training is None else self._rank.training.step
        files = (frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__))
        if not step or self._data.is_reading or any(_LOADER_CODE in file for file in files):
            return None
        return step if self._is_idle(step, phase) else None

    def _is_idle(self, step: int, phase: str) -> bool:
        has_saved = self.step == step
        if self._data.step >= step:  # the steps get their batches from a DataLoader
            return self._data.batch_count == self._batch_count if has_saved else self._data.step == step

        # zrun does not see this loop read its data. After a periodic save, the error may come from the next read.
        if not has_saved:
            return False
        has_computed = _locate_autograd() != self._autograd_position
        return phase in _OUTSIDE_TRAINING or not (has_computed or self._is_periodic)


def _locate_autograd() -> tuple[int, int]:
    """Return this thread's id, and a number that grows with each of its forward passes that has gradients."""
    return threading.get_ident(), sys.modules["torch"].autograd._get_sequence_nr()  # noqa: SLF001 - no public name
