"""Puts snapshots off until they can omit a frozen base model.

Under LoRA, snapshots omit the base model once it is known to equal the files that it came from (disk/frozen.py). A
complete snapshot before that comparison has ended would use up the time budget of several minutes.
"""

from typing import Final

from zrun.state.disk.frozen import FrozenTensors
from zrun.state.memory.account import FIRST_DELAY_S
from zrun.state.memory.cadence import MemoryCadence, Occasion
from zrun.state.memory.measurements import Measurements
from zrun.watch.rank.context import RankContext

_MAX_COMPARING_S: Final = 300.0
"""For this much training time, snapshots wait for the comparison of a base model with its files."""


class BaseModelWait:
    """Tells MemoryTier whether to wait. It may do so only if zrun chooses the steps, with `memory_every: auto`."""

    def __init__(self, frozen: FrozenTensors | None, cadence: MemoryCadence, context: RankContext) -> None:
        self.tensors_being_compared = frozen
        """The frozen weights while they are being compared with their files, and then None."""
        self._cadence = cadence
        self._context = context

    def should_postpone_snapshot(self, step: int, measured: Measurements, occasion: Occasion) -> bool:
        """Return whether to do without this snapshot, because a later one can omit the base model. Collective."""
        if self.tensors_being_compared is None:
            return False
        if self.tensors_being_compared.is_settled():
            self.tensors_being_compared = None
            return False
        # Until the first snapshot, a fault loses all new steps, so that one waits only for FIRST_DELAY_S.
        if self._cadence.is_first_late(step, measured, FIRST_DELAY_S):
            return False
        is_optional = occasion is not Occasion.NEEDED and self._context.settings.memory_every == "auto"
        return is_optional and measured.trained_s < _MAX_COMPARING_S
