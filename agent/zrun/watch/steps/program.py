"""Reports the steps of a program that runs its own loop: torchtitan, Megatron-LM, or a script with a save adapter.

zrun sees only one call per step there, at the place where the program saves if a checkpoint is due. That call must
therefore both end one step and begin the next:

    steps = ProgramSteps(rank, done=100, total=500)
    with steps:                                 # begins step 101
        for step in range(101, 501):
            train()
            steps.step_done(step, save_if_due)
"""

from collections.abc import Callable
from typing import TypeVar

from zrun.core.field_effects import Script
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.framework import framework_steps_of
from zrun.watch.steps.training import training_of

_T = TypeVar("_T")


class ProgramSteps:
    """Turns those calls into the events that a framework would send. The loop starts after `done` of `total` steps."""

    def __init__(self, rank: RankContext, done: int, total: int | None) -> None:
        self.is_watched = rank.heartbeat is not None and not training_of(rank).uses_session
        """False if nothing is to be reported: the program runs without zrun, or a Session reports its steps."""
        self._steps = framework_steps_of(rank)
        self._done = done
        self._total = total

    def __enter__(self) -> None:
        self.begin(lambda: None)

    def __exit__(self, *_: object) -> None:
        if self.is_watched:
            self._steps.on_train_end()

    def begin(self, add_savers: Callable[[], None]) -> None:
        """Do what `__enter__` does, for a caller that must register savers with the training before its first step."""
        if self.is_watched:
            self._steps.on_train_begin(self._done, self._total, Script.PROGRAM)
            add_savers()
            self._begin_step(self._done + 1)

    def step_done(self, step: int, save_if_due: Callable[[], _T]) -> _T:
        """Count `step`, call `save_if_due`, and begin the next step. Returns the result of that call."""
        if not self.is_watched:
            return save_if_due()
        self._steps.on_step_end(step)
        result = save_if_due()
        # zrun's savers act here, after the program has had its own chance to save.
        self._steps.on_safe_point(step)
        self._begin_step(step + 1)
        return result

    def _begin_step(self, step: int) -> None:
        """Begin `step`, unless it lies beyond the known end of the training."""
        if not self._total or step <= self._total:
            self._steps.on_step_begin(step)
