"""Implements `data.on_bad_loss` for Session, Trainer and Lightning: a bad step on any rank raises on every rank.

A step is bad if its loss is not finite or has spiked, or if its update has left NaN in the weights. The weights are
checked because such a step's loss may look fine, and its snapshot would then replace the last healthy one. A bad step
is neither counted nor saved. The coordinator decides what happens next.
"""

import math
import weakref
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from statistics import median
from typing import Any, Final

import torch

from zrun.core.errors import BadLossError
from zrun.core.guard import Guard
from zrun.formats.metrics.losses import LOSS
from zrun.restart.verify import digests, live_objects
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_MAX_RECENT_LOSSES: Final = 100
_MIN_LOSSES: Final = 20
"""The number of losses required before spikes are detected."""
_NAN_WEIGHTS: Final = "finite, but the update has made weights nan"


class NoLossMonitor:
    """Stands in for LossMonitor if `data.on_bad_loss` is off."""

    active = False

    def check(self, _: object) -> None: ...

    record = check


class LossMonitor:
    """Gets a step's loss through `record` or `add`, and judges it in `check`. Create it on every rank or on none.

    It learns the weights from the optimizers that step. Checking them makes the host wait, as reading the loss does.
    """

    active = True

    def __init__(self, context: RankContext, rank: int, world_size: int, *, advice: str = "") -> None:
        self._context = context
        # A `lasting` connection among the ranks stays open after a failure of zrun's saving.
        self._consensus = Consensus(rank, world_size, lasting=True)
        self._advice = advice or "call run.report(loss=…) in each step"
        self._spike_factor = context.settings.bad_loss_factor
        self._recent_losses: deque[float] = deque(maxlen=_MAX_RECENT_LOSSES)
        """The losses of the latest healthy steps."""
        self._loss: float | None = None
        """The loss of the current step, if one was reported."""
        self._has_warned = False

        self._guard = Guard("the check for NaN weights", context.warn)
        self._began_healthy: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()
        """Whether each optimizer's weights were free of NaN before its first update.

        An earlier NaN is in an unused weight, and would make every step look bad. Such an optimizer's weights are
        therefore never checked, and only the loss can show a bad step.
        """
        self._updated: weakref.WeakSet[Any] = weakref.WeakSet()
        """The optimizers whose weights `check` examines: those that began healthy, and were updated in this step."""
        training_of(context).update_listeners.append(self._guard.wrap(self._before_update))

    def record(self, metrics: Mapping[str, Any]) -> None:
        """Take the step's loss from a report."""
        if LOSS in metrics:
            self._loss = float(metrics[LOSS])

    def add(self, loss: float) -> None:
        """Add the loss of one micro-batch to the step's."""
        self._loss = loss if self._loss is None else self._loss + loss

    def start_over(self) -> None:
        """Forget the losses so far, because another training begins."""
        self._recent_losses.clear()
        self._loss = None

    def check(self, step: int) -> None:
        """Call on every rank at the end of a step. Raises BadLossError on all ranks if it was bad on any."""
        problem = self._judge_loss() or self._guard.wrap(self._judge_weights)()
        # The maximum of a flag over all ranks says whether any rank has set it.
        any_has_loss, any_has_problem = self._consensus.all_reduce_max([self._loss is not None, problem is not None])
        if any_has_problem:
            problems = _find_origins(self._consensus.gather_errors(problem))
            raise BadLossError(
                f"the loss of step {step} is {next(iter(problems.values()))} on {self._name_ranks(problems)}"
            )

        if not self._has_warned and not any_has_loss and self._consensus.rank == 0:
            self._has_warned = True
            self._context.warn(f"data.on_bad_loss is set, but no loss was reported; {self._advice}")
        if self._loss is not None:
            self._recent_losses.append(self._loss)
        self._loss = None

    def _name_ranks(self, bad: Mapping[int, str]) -> str:
        if self._consensus.world_size == 1:
            return f"rank {self._context.rank}"
        return "every rank" if len(bad) == self._consensus.world_size else f"rank {', '.join(map(str, bad))}"

    def _before_update(self, optimizer: Any) -> None:
        if optimizer is None:  # a framework only announces the beginning of a step
            return
        if optimizer not in self._began_healthy:
            self._began_healthy[optimizer] = not _has_nan(live_objects.optimized_tensors([optimizer]).values())
        if self._began_healthy[optimizer]:
            self._updated.add(optimizer)

    def _judge_weights(self) -> str | None:
        weights = live_objects.optimized_tensors(self._updated).values()
        self._updated.clear()
        return _NAN_WEIGHTS if _has_nan(weights) else None

    def _judge_loss(self) -> str | None:
        """Return None for a healthy loss, or else the words that complete "the loss of step N is ..."."""
        if self._loss is None:
            return None
        if not math.isfinite(self._loss):
            return str(self._loss)
        if self._spike_factor is None or len(self._recent_losses) < _MIN_LOSSES:
            return None
        usual_loss = median(map(abs, self._recent_losses))
        if abs(self._loss) <= self._spike_factor * usual_loss:
            return None
        return f"{self._loss:.6g}, more than {self._spike_factor:g} times the usual {usual_loss:.6g}"


def _find_origins(problems: Mapping[int, str]) -> Mapping[int, str]:
    """Prefer the ranks whose own loss is bad: its gradients make the weights NaN on all the others too."""
    bad_losses = {rank: problem for rank, problem in problems.items() if problem != _NAN_WEIGHTS}
    return bad_losses or problems


def _has_nan(tensors: Iterable[Any]) -> bool:
    """Return whether this rank's part of the tensors has a NaN, with one wait for each device and dtype."""
    groups: dict[object, list[torch.Tensor]] = defaultdict(list)
    for tensor in tensors:
        if (local := digests.readable_part(tensor)) is not None:
            end = live_objects.padding_start(tensor)
            groups[local.device, local.dtype].append(local if end is None else local[:end])
    norms = (torch._foreach_norm(group) for group in groups.values())  # noqa: SLF001 - no public name in torch 2.6
    return any(torch.stack(group_norms).isnan().any() for group_norms in norms)
