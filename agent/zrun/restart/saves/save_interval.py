"""Decides when a timed checkpoint is due, and estimates the work that a loss of all nodes would cost. Pure."""

import time
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

SHORTEST_S: Final = 300.0
LONGEST_S: Final = 1500.0
RISK_LIMIT_S: Final = 1800.0
"""The most training that may be unsaved without a warning."""
_BACKGROUND_FACTOR: Final = 10
_BLOCKING_FACTOR: Final = 100
_MAX_LEAD_SHARE: Final = 0.2
_MEASURED_STEPS: Final = 5


def choose_interval(write_s: float, *, blocks: bool = False) -> float:
    """Return the interval of `checkpoint.every: auto`. `write_s` is 0 until a write has been measured.

    A write may take a tenth of the time, or a hundredth if it `blocks` the training. That interval is clamped between
    SHORTEST_S and LONGEST_S. Even so, it is at least twice the write, so that the storage is idle half of the time.

    In the background, a write of 10 s gives the shortest interval, one of 60 s gives 600 s, and one of 1,000 s gives
    2,000 s.
    """
    factor = _BLOCKING_FACTOR if blocks else _BACKGROUND_FACTOR
    interval_s = min(LONGEST_S, max(SHORTEST_S, factor * write_s))
    return max(interval_s, 2 * write_s)


class OtherSave(NamedTuple):
    """A complete checkpoint that zrun has not written."""

    step: int
    ended_at: float | None
    """When the save ended, by the SaveClock's clock. None if an earlier attempt has written it."""


class SaveClock:
    """Measures the training that is not on disk, and compares it with `every_s`, which is None for `auto`.

    The clock runs from the moment at which training went on from the newest saved state: the beginning of a save in
    the background, or the end of one that blocks. An attempt that resumes from a snapshot inherits steps that are not
    on disk. Until its first save, they count at the pace of its own steps: with a snapshot of step 150, a checkpoint of
    step 100 and steps of 2 s, that save is due 100 s earlier.
    """

    def __init__(self, every_s: float | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        self._every_s = every_s
        self._clock = clock
        self._auto_interval_s = choose_interval(0.0)
        self._saved_at = clock()
        self._is_writing = False
        self._resumed_step = 0
        self._inherited_steps = 0
        self._step_durations: deque[float] = deque(maxlen=_MEASURED_STEPS)
        self._step_ended_at: float | None = None
        self._unsaved_s = 0.0
        """The duration of the steps since a save was last completed or skipped. It serves only the warning."""
        self._warned = False

    def resumed(self, step: int, disk_step: int) -> None:
        """Training continues after `step`, and zrun's newest checkpoint is that of `disk_step`."""
        self._saved_at = self._clock()
        self._resumed_step = step
        self._inherited_steps = max(0, step - disk_step)

    def step_done(self) -> None:
        now = self._clock()
        if self._step_ended_at is not None:
            self._step_durations.append(now - self._step_ended_at)
            self._unsaved_s += now - self._step_ended_at
        self._step_ended_at = now

    def save_began(self) -> None:
        self._count_from(self._clock())
        self._is_writing = True

    def save_done(self, write_s: float, *, blocks: bool = False) -> None:
        self._unsaved_s = 0.0
        self._end_write(write_s, blocks=blocks)

    def save_failed(self, blocked_s: float = 0.0) -> None:
        """The next try comes after the shortest interval, unless training has waited for this write."""
        self._end_write(blocked_s, blocks=blocked_s > 0)

    def save_skipped(self) -> None:
        self._count_from(self._clock())
        self._unsaved_s = 0.0

    def other_saved(self, save: OtherSave) -> None:
        """Count a checkpoint that zrun has not written. An earlier attempt's only reduces the inherited steps."""
        if save.ended_at is not None:
            self._count_from(save.ended_at)
        else:
            self._inherited_steps = min(self._inherited_steps, max(0, self._resumed_step - save.step))

    def _end_write(self, write_s: float, *, blocks: bool) -> None:
        self._auto_interval_s = choose_interval(write_s, blocks=blocks)
        if blocks:
            self._count_from(self._clock())
        self._is_writing = False

    def _count_from(self, saved_at: float) -> None:
        self._saved_at = max(self._saved_at, saved_at)
        self._inherited_steps = 0

    def left_s(self) -> float:
        """Return the time until the next checkpoint is due."""
        if self._every_s is not None:
            interval_s = self._every_s
        elif self._is_writing:
            # A new save would make the training wait for the present write, which may be slower than any before.
            interval_s = max(self._auto_interval_s, LONGEST_S)
        else:
            interval_s = self._auto_interval_s

        inherited_s = self._inherited_steps * min(self._step_durations, default=0.0)
        return self._saved_at + interval_s - inherited_s - self._clock()

    def is_due(self, lead_s: float) -> bool:
        """Return whether an automatic checkpoint is due within `lead_s`, or a fifth of its interval if that is less."""
        return self.left_s() <= min(lead_s, _MAX_LEAD_SHARE * self._auto_interval_s)

    def take_unsaved_work_warning(self, every_steps: int | None, total_steps: int | None) -> str | None:
        """Return a warning, once, if more than RISK_LIMIT_S of training is or will be unsaved."""
        risk_s = self._unsaved_s
        if every_steps and len(self._step_durations) == _MEASURED_STEPS:
            # Predict from the shortest step, which leaves out evaluations and compilation.
            risk_s = max(risk_s, min(self._step_durations) * min(every_steps, total_steps or every_steps))
        if self._warned or risk_s <= RISK_LIMIT_S:
            return None
        self._warned = True
        return (
            f"checkpoints are at least {risk_s / 60:.0f} minutes apart, and that work is lost if all nodes fail; "
            "set checkpoint.every to auto or to a shorter interval"
        )
