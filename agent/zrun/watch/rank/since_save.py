"""Tells whether the script has gone on training between its last step's save and an error."""

import traceback
from typing import Final

from zrun.watch.rank.context import RankContext
from zrun.watch.rank.step_data import StepData

_LOADER_CODE: Final = "/torch/utils/data/"


class SinceSave:
    """Compares the rank's work at an error with that at its last save."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._data = rank.part(StepData)
        self.step = 0
        """The step of the last save."""
        self._batch_count = 0

    def note_save(self, step: int) -> None:
        """Call for each file of a save, on the training thread."""
        self.step = step
        self._batch_count = self._data.batch_count

    def idle_after_step(self, error: BaseException) -> int | None:
        """Return the last step, unless the rank is known to have read a training batch since that step or its save."""
        step = 0 if self._rank.training is None else self._rank.training.step
        files = (frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__))
        if not step or self._data.is_reading or any(_LOADER_CODE in file for file in files):
            return None
        return step if self._is_idle(step) else None

    def _is_idle(self, step: int) -> bool:
        has_saved = self.step == step
        if self._data.step < step:  # the steps get their batches from no DataLoader, so zrun sees none
            return has_saved
        return self._data.batch_count == self._batch_count if has_saved else self._data.step == step
