"""Hooks that only observe when a function starts and ends. The function keeps its result and its exceptions.

An observer is a generator that gets the call's arguments. The call happens at its one `yield`, which gives it the
result and the exception. An observer that returns before the `yield` skips that call's end.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from zrun.core.hooks.dynamo import Observation, Observer
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.watch.errors import report
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.framework import framework_steps_of
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import training_of


class Observers:
    """The observers of one feature. They share a guard, so the first error disables them all."""

    def __init__(self, patches: Patches, rank: RankContext) -> None:
        self.rank = rank
        self.training = training_of(rank)
        self.optimizer_steps = optimizer_steps_of(rank)
        self.framework_steps = framework_steps_of(rank)
        self.guard = patches.guard
        self._patches = patches

    def is_hook_enabled(self, target: str) -> bool:
        return self._patches.uses(target)

    def attach(self, target: str, observer: Observer) -> None:
        """Observe the target under the feature's guard. See `Patches.observe`."""
        self._patches.observe(target, observer)

    def in_phase(self, phase: Phase, name: str, /, *_: Any, **__: Any) -> Observation:
        """An observer that reports a call as a phase, such as an evaluation, and then returns to the previous phase."""
        rank = self.rank
        # The phase says what the training thread does. A save in a background thread must not change it.
        if not self.training.in_training_thread():
            return

        previous_phase = rank.phase()
        if previous_phase == (phase, name):  # a nested call, which shows that the phase is advancing
            rank.report_progress()
        else:
            rank.enter_phase(phase, name)

        _result, error = yield
        try:
            if error is not None:
                # Note on the exception in which phase it was raised, before that phase is left.
                report.record_origin(rank, error)
        finally:
            # A nested call has entered no phase. And after the script's end, the rank must stay in its final phase.
            if previous_phase != (phase, name) and not rank.has_script_ended:
                rank.enter_phase(*previous_phase)

    def as_phase(self, target: str, phase: Phase, name: str = "") -> None:
        """Report calls of the target as a phase."""
        self.attach(target, partial(self.in_phase, phase, name))

    def observe(
        self,
        target: str,
        before: Callable[..., None] | None = None,
        after: Callable[..., None] | None = None,
    ) -> None:
        """Call `before` and `after` around the target, with its arguments. `after` follows only if it has returned."""

        def observer(*args: Any, **kwargs: Any) -> Observation:
            if before is not None:
                before(*args, **kwargs)
            _, error = yield
            if after is not None and error is None:
                after(*args, **kwargs)

        self.attach(target, observer)

    def ignore_steps(self, target: str) -> None:
        """Do not count the optimizer steps within the target, which are not training."""

        def ignore(*_: Any, **__: Any) -> Observation:
            self.optimizer_steps.ignore_steps = True
            yield
            self.optimizer_steps.ignore_steps = False

        self.attach(target, ignore)
