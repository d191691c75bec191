"""Notices a loss that is NaN or infinite, and tells the agent without repeating itself. It does not import torch.

A *streak* is a series of consecutive steps for which the script has reported such a loss. zrun *announces* these to
the agent:

    the process's first streak       at once
    every streak                     after LASTING_STEPS, so that one early overflow does not hide a later divergence
    the end of an announced streak   at the next finite loss

A Session's backward passes are watched beside its reports, which may come only once per epoch. The loss of such a pass
is *discarded* if it is not finite, but the weights still are, as after a step that a loss scaler has skipped.
One discarded loss makes an epoch's mean NaN. So a report begins no streak if the training was finite in its step.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from zrun.core.ipc.events import RankEventKind
from zrun.formats.metrics.losses import is_training_loss, loss_priority
from zrun.watch.rank.context import RankContext

LASTING_STEPS: Final = 10
"""A loss that is not finite in this many consecutive reported steps is more than one bad batch."""


@dataclass(slots=True)
class _Streak:
    """The loss with which a streak began, and its length in steps."""

    first_step: int = 0
    name: str = ""
    value: float = 0.0
    length: int = 0


def _has_bad_evaluation(losses: Mapping[str, float]) -> bool:
    return any(not is_training_loss(name) and not math.isfinite(value) for name, value in losses.items())


class LossWatch:
    """Watches the reported names that look most like the training loss, such as `loss` rather than `eval_loss`.

    `loss_priority` rates a name, with 0 for one that is no loss.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._priority = 0
        """The highest `loss_priority` of any name so far, or 0 before the first loss."""
        self._non_finite: dict[str, int] = {}
        """The watched names whose newest value is not finite, with its step."""
        self._update_names: set[str] = set()
        """The names that `watch_update` has got. They are watched whatever their priority."""
        self._streak = _Streak()
        self._finite_step: int | None = None
        """The newest step in which the watched losses were finite."""
        self._has_announced_any = False
        self._owes_recovery = False
        """A streak was announced, and its end has not been yet."""
        self._has_warned_of_report = False

    def watch(
        self,
        step: int,
        values: Mapping[str, Any],
        *,
        announce: bool = True,
        is_training_finite: Callable[[int], bool | None] | None = None,
    ) -> None:
        """Check the losses among `values`. Without `announce`, the agent is not told of a loss that is not finite.

        A Session passes `is_training_finite`, which tells whether a step's backward passes and the weights are finite.
        It waits for the device, so it is called only after a loss that is not finite.
        """
        losses = {name: value for name, value in values.items() if isinstance(value, float) and loss_priority(name)}
        # `zrun drill` traces the losses, to compare them with those of an undisturbed run.
        if self._rank.drill_tracer is not None:
            self._rank.drill_tracer.record_losses(step, losses)

        if (priority := max(map(loss_priority, losses), default=0)) > self._priority:
            self._raise_priority(priority)
        for name, value in losses.items():
            if loss_priority(name) < self._priority:
                continue
            if not math.isfinite(value):
                # The backward passes say nothing of an evaluation, which may use other weights or statistics.
                must_count = not announce or _has_bad_evaluation(losses)
                if must_count or is_training_finite is None or not is_training_finite(step):
                    self._count_bad(step, name, value, announce=announce)
                    continue
                self._warn_of_report(step, name, value)
            if self._non_finite.get(name) != step:  # a finite micro-batch does not clear a bad one of the same step
                self._non_finite.pop(name, None)

        # `values` has a watched loss, and all watched losses are finite now.
        if priority and priority == self._priority and not self._non_finite:
            self._count_finite(step)

    def watch_update(self, step: int, name: str, value: float, *, is_discarded: bool) -> None:
        """Check the loss of the backward passes that belong to one update of a Session."""
        self._update_names.add(name)
        if (priority := loss_priority(name)) > self._priority:
            self._raise_priority(priority)

        if not math.isfinite(value):
            # A discarded loss continues a streak. It begins one only if no report could show a stalled training.
            if not is_discarded or self._non_finite or priority == self._priority:
                self._count_bad(step, name, value, announce=True, only_lasting=is_discarded)
            return

        self._non_finite.pop(name, None)
        # A report must not stand for all steps until the next one, which may be an epoch away.
        for other_name, bad_step in list(self._non_finite.items()):
            if other_name not in self._update_names and step - bad_step >= LASTING_STEPS:
                del self._non_finite[other_name]
        if not self._non_finite:
            self._count_finite(step)

    def _warn_of_report(self, step: int, name: str, value: float) -> None:
        if not self._has_warned_of_report:
            self._has_warned_of_report = True
            self._rank.warn(
                f"{name} was reported as {value} at step {step}, but the loss of that step's backward() and the "
                "weights are finite; if it is a mean, it may include a skipped step",
            )

    def _raise_priority(self, priority: int) -> None:
        """A likelier name has appeared, such as `loss` after `eval_loss`, so forget the reported ones before it."""
        self._priority = priority
        self._non_finite = {name: step for name, step in self._non_finite.items() if name in self._update_names}

    def _count_finite(self, step: int) -> None:
        self._finite_step = step
        if self._owes_recovery:
            self._owes_recovery = False
            self._rank.note(RankEventKind.LOSS_COURSE, step=step, finite=True)

    def _count_bad(self, step: int, name: str, value: float, *, announce: bool, only_lasting: bool = False) -> None:
        """Add a non-finite loss to the current streak, and announce that if it is due."""
        if not self._non_finite:
            self._streak = _Streak(step, name, value)
        streak = self._streak
        is_new_step = step not in self._non_finite.values()
        self._non_finite[name] = step
        if is_new_step:
            streak.length += 1

        lasting = is_new_step and streak.length == LASTING_STEPS
        if announce and (lasting or not (self._has_announced_any or only_lasting)):
            self._has_announced_any = True
            self._owes_recovery = True
            # Only the announcement of a lasting streak names the last step that had a finite loss.
            last_finite_step = self._finite_step if lasting else None
            self._rank.note(
                RankEventKind.BAD_LOSS,
                step=streak.first_step,
                name=streak.name,
                value=str(streak.value),
                lasts_after=last_finite_step,
            )
            self._rank.note(RankEventKind.LOSS_COURSE, step=step, finite=False)

    def finite_loss(self) -> bool | None:
        """Whether the newest loss is finite, or None if there has been none."""
        return not self._non_finite if self._priority else None

    def diverged_at(self) -> int | None:
        """The step since which the loss has not been finite, if this process has seen a finite one before it."""
        return self._streak.first_step if self._non_finite and self._finite_step is not None else None
