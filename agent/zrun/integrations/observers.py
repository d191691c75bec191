"""Hooks that only observe when a function starts and ends. The function keeps its result and its exceptions."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.training.sources.framework import framework_steps_of
from zrun.training.sources.optimizers import optimizer_steps_of
from zrun.training.training import training_of
from zrun.worker.errors import report
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext


class Observers:
    """The observers of one feature. They share a guard, so the first error disables them all."""

    def __init__(self, patches: Patches, rank: RankContext) -> None:
        self.rank = rank
        self.training = training_of(rank)
        self.optimizers = optimizer_steps_of(rank)
        self.framework = framework_steps_of(rank)
        self.guard = Guard(patches.feature.name, rank.warn)
        self._patches = patches

    def uses(self, target: str) -> bool:
        """Return whether the feature's hook on `target` is on."""
        return self._patches.uses(target)

    @contextmanager
    def phase(self, phase: Phase, name: str = "") -> Iterator[None]:
        """Like Session.phase, in the training thread only. Entering the current phase again counts as progress."""
        rank = self.rank
        before = None
        with self.guard:
            if not self.guard.disabled and self.training.in_training_thread():
                before = rank.phase()
                if before == (phase, name):
                    rank.progressed()
                else:
                    rank.enter_phase(phase, name)
        try:
            yield
        except BaseException as error:
            if before is not None:
                self.call_guarded(report.record_origin, rank, error)
            raise
        finally:
            if before is not None and before != (phase, name) and not rank.over:
                with self.guard:
                    rank.enter_phase(*before)

    def as_phase(self, target: str, phase: Phase, name: str = "") -> None:
        """Report calls of the target as a phase."""

        def around(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            with self.phase(phase, name):
                return original(*args, **kwargs)

        self._patches.around(target, around)

    def observe(
        self,
        target: str,
        before: Callable[..., None] | None = None,
        after: Callable[..., None] | None = None,
    ) -> None:
        """Call `before` and `after` around the target, with its arguments."""

        def around(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            if before is not None:
                self.call_guarded(before, *args, **kwargs)
            result = original(*args, **kwargs)
            if after is not None:
                self.call_guarded(after, *args, **kwargs)
            return result

        self._patches.around(target, around)

    def ignore_steps(self, target: str) -> None:
        """Do not count the optimizer steps within the target, which are not training."""

        def around(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            self.optimizers.ignore_steps = True
            try:
                return original(*args, **kwargs)
            finally:
                self.optimizers.ignore_steps = False

        self._patches.around(target, around)

    def call_guarded(self, observer: Callable[..., object], /, *args: Any, **kwargs: Any) -> None:
        """Call `observer` under the guard."""
        if not self.guard.disabled:
            with self.guard:
                observer(*args, **kwargs)
