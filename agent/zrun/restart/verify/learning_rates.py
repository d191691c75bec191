"""Records the learning rates of every update, and compares those of the steps that a resume repeats.

A lost scheduler may show only long after the resume, because the optimizer's own state brings the first rate back.
The file has JSON lines such as `{"updates": [[7, [0.001, 0.01]]]}`: a step, and the rate of each group.
"""

import math
import time
from collections import defaultdict
from numbers import Real
from typing import Any, Final

from zrun.restart.verify.repeated_steps import HOST_TOLERANCE
from zrun.restart.verify.results import FoundRisk, Result, Risk, hint_for
from zrun.restart.verify.step_recorder import StepRecorder

_WRITE_EVERY_S: Final = 0.2
_MAX_GROUPS: Final = 8
_MAX_UPDATES_PER_STEP: Final = 4
"""Further parameter groups and updates are not recorded, so a wrong rate in them goes unnoticed."""


class LearningRates:
    """Follows the updates of rank 0, from the first save or resume on.

    `add` collects each update's rates, and writes those of fast steps together. After `start_comparing`, it also
    compares them with an earlier attempt's, until the first difference.
    """

    def __init__(self, recorder: StepRecorder) -> None:
        self._recorder = recorder
        self._unwritten: list[tuple[int, list[float]]] = []
        self._written_at = -math.inf
        self._step = 0
        self._updates_in_step = 0
        self._expected: dict[int, list[list[float]]] = {}
        """By step, the rates of each of its updates that has not been repeated yet."""

    def start_comparing(self, attempt: int, resumed_step: int) -> None:
        """Compare the steps after `resumed_step` with those of `attempt`."""
        self._expected = read_recorded_rates(self._recorder, attempt, resumed_step)

    def stop_comparing(self) -> None:
        self._expected = {}

    def add(self, step: int, optimizer: Any, *, at_once: bool) -> list[Result]:
        """Call before each update. `at_once` writes it without delay."""
        self._updates_in_step = self._updates_in_step + 1 if step == self._step else 1
        self._step = step
        if self._updates_in_step > _MAX_UPDATES_PER_STEP:
            return []

        rates = read_rates(optimizer)
        self._unwritten.append((step, rates))
        if at_once or time.monotonic() - self._written_at >= _WRITE_EVERY_S:
            self._write()
        return self._compare(step, rates) if self._expected.get(step) else []

    def _write(self) -> None:
        self._recorder.add_rates({"updates": self._unwritten})
        self._unwritten = []
        self._written_at = time.monotonic()

    def _compare(self, step: int, rates: list[float]) -> list[Result]:
        """Match this update with any earlier one of the step that is still unmatched. Return a risk if none agrees."""
        differences = [_find_difference(rates, earlier) for earlier in self._expected[step]]
        if "" in differences:
            del self._expected[step][differences.index("")]
            return []

        self.stop_comparing()
        message = f"after the resume, the learning rate of step {step} is {differences[0]}"
        return [FoundRisk(Risk.LEARNING_RATE_DIFFERS, message, hint_for(Risk.OPTIMIZER_DIFFERS))]


def read_rates(optimizer: Any) -> list[float]:
    rates = []
    for group in getattr(optimizer, "param_groups", ())[:_MAX_GROUPS]:
        rate: Any = group.get("lr")
        # A rate in a GPU tensor goes unchecked, because reading it would make the host wait for the device.
        if isinstance(rate, (float, Real)) or getattr(rate, "is_cpu", False):
            rates.append(float(rate))
    return rates


def read_recorded_rates(recorder: StepRecorder, attempt: int, after: int) -> dict[int, list[list[float]]]:
    """Return, for each step `after` a given one, the rates of each of its updates in `attempt`."""
    recorded = defaultdict(list)
    for line in recorder.read_rates(attempt):
        for step, rates in line["updates"]:
            if step > after:
                recorded[step].append(rates)
    return recorded


def _find_difference(rates: list[float], earlier: list[float]) -> str:
    """Describe the first rate that differs, or return "" if all agree."""
    for rate, earlier_rate in zip(rates, earlier, strict=False):
        if not math.isclose(rate, earlier_rate, rel_tol=HOST_TOLERANCE):
            return f"{rate:.7g} instead of {earlier_rate:.7g}"
    return ""
