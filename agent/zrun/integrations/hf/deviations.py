"""Notices a training loop that does not begin like Trainer's own. A subclass or a tool may have replaced that.

zrun cannot follow such a loop. So it *steps aside*: it stops saving its own state, and the training goes on.
"""

from contextlib import suppress
from typing import Any, Final

from zrun.core.errors import CheckpointError
from zrun.integrations.hf.plan import Plan
from zrun.state.resume.managed_state import ManagedTraining
from zrun.state.resume.state_sequence import reject_earlier_states
from zrun.watch.rank.context import current_rank

_STEPS_OF_SET_UP: Final = 2
"""This many optimizer steps may precede `on_train_begin`, for example to create a sharded optimizer's state."""


def describe_deviation(trainer: Any, difference: str) -> str:
    return f"the training loop of {type(trainer).__name__} is unlike Trainer's: it {difference}"


class DeviationCheck:
    """Expects a call of `train` to reach `on_train_begin` before it trains, with the planned and the loaded steps."""

    def __init__(self, trainer: Any, managed: ManagedTraining) -> None:
        self._trainer = trainer
        self._managed = managed
        self._has_begun = False
        self._early_steps = 0
        current_rank().step_listeners.append(self._step_counted)

    def _step_counted(self, _step: int) -> None:
        if not self._has_begun:
            self._early_steps += 1
        if self._early_steps > _STEPS_OF_SET_UP:
            self._managed.step_aside(describe_deviation(self._trainer, "does not call the callbacks"))

    def check_beginning(self, plan: Plan, *, restores_state: bool, expected_step: int | None) -> bool:
        """Call at `on_train_begin`. Return True, or step aside and return False.

        If zrun `restores_state`, it has told Trainer to continue at the `expected_step`, and to load no checkpoint. The
        training then cannot go on without zrun, so a deviation raises CheckpointError.
        """
        self._has_begun = True
        state = self._trainer.state
        # `plan` has the steps that zrun expects of this training.
        if not plan.steps_per_epoch or state.max_steps > plan.max_steps:
            obstacle = describe_deviation(self._trainer, "plans its steps in another way")
        elif restores_state and state.global_step != expected_step:
            obstacle = describe_deviation(self._trainer, "does not continue at a checkpoint's step")
        else:
            return True

        if restores_state:
            reject_earlier_states(obstacle)  # or the next attempt would fail in the same way
            with self._managed.restoring():  # reports the error as a failed restore, which allows a restart
                raise CheckpointError(obstacle)
        self._managed.step_aside(obstacle)
        return False

    def close(self) -> None:
        with suppress(ValueError):  # a forked process has no listeners
            current_rank().step_listeners.remove(self._step_counted)
