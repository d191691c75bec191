"""Names the numbers other than counters, such as a best score, that a resume has put back to their initial values.

They are reported only after the resume, because the script may restore them by itself, as from a file of its own.
"""

import time
from collections.abc import Mapping

import torch

from zrun.restart.verify.results import FoundRisk, Risk
from zrun.state.audit.variables.carried import Uses, is_carried_state
from zrun.state.audit.variables.walk import VariableWalk, key_of


class Numbers:
    """`saved` is what `observe` returned for the restored state. Values are kept as text, so a NaN equals itself."""

    def __init__(self, saved: Mapping[str, list[str]]) -> None:
        self._to_compare = dict(saved)
        self.reset: dict[str, list[str]] = {}
        """By key, the initial and the saved value of each number that the resume has put back."""
        self._initial: dict[str, str] = {}
        self._clock_starts = {clock: clock() for clock in (time.time, time.monotonic)}

    def observe(self, walk: VariableWalk, counters: Mapping[str, int]) -> dict[str, list[str]]:
        """Return the initial and the current value of each number that is state and has changed, for a save."""
        numbers = {}
        previous = self._initial
        self._initial = {}
        for entry in walk.numbers:
            key = key_of(entry)
            text = str(entry.value)
            self._initial[key] = previous.get(key, text)
            if text == self._initial[key] and key in self.reset:
                numbers[key] = self.reset[key]  # a further restart has lost it too
            if text == self._initial[key] or key in counters or self._is_timestamp(entry.value):
                continue
            if is_carried_state(walk, entry):
                numbers[key] = [self._initial[key], text]
        # A best score may begin as a number, and go on as a tensor, whose value would mean a wait for the device.
        for entry in walk.holders:
            if (key := key_of(entry)) in previous and torch.is_tensor(entry.value):
                self._initial[key] = previous[key]
                if Uses(walk, entry).find_rivals() and is_carried_state(walk, entry):
                    numbers[key] = [previous[key], "a tensor"]
        return numbers

    def compare(self, walk: VariableWalk) -> list[FoundRisk]:
        """Return the numbers that the resume has lost. Only the first call, before the first step, finds any."""
        if not self._to_compare:
            return []
        risks = {}
        for entry in walk.numbers:
            initial, saved = self._to_compare.get(key_of(entry), ("", ""))
            if str(entry.value) == initial:
                self.reset[key_of(entry)] = [initial, saved]
                what = f"{entry.path} was {saved} at the save, and is {initial} again after the resume"
                hint = f"keep it in run.state, or exempt it with --set checkpoint.transient={entry.path}"
                risks[entry.path] = FoundRisk(Risk.COUNTER_NOT_RESTORED, what, hint)
        self._to_compare.clear()
        return list(risks.values())

    def _is_timestamp(self, value: object) -> bool:
        return type(value) is float and any(start <= value <= clock() for clock, start in self._clock_starts.items())
