"""Counts the optimizer steps of a whole run, for `run.updates`. The count is the same with and without the launcher.

Each step of the loop adds the calls of the optimizer that has stepped most often in it. So a wrapper and the optimizer
inside it count once, and so do a GAN's two.
"""

import weakref
from typing import Any

import torch

from zrun.core.errors import UsageError
from zrun.core.guard import Guard
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches, acquire, is_on
from zrun.core.hooks.table import AFTER_STEP, BEFORE_STEP
from zrun.restart.models.nested_optimizers import local_optimizer, with_nested
from zrun.restart.verify.results import Risk
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.step_data import StepData


class Updates:
    """The Loop calls `preload` on entry, `start` after the restore, `begin_step` for each step, and `close`."""

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self._guard = Guard("counting run.updates", context.warn)
        self._patches: list[Patches] = []
        self._is_known = False
        self._before_step = 0
        self._step_start: tuple[int | None, int] = None, 0
        """The step that has begun last, and the count at that time."""
        self._calls: dict[int, int] = {}
        """How often each optimizer has stepped in the current step, by id."""
        self._returned: set[int] = set()
        """The optimizers whose latest call is counted. A `step` that calls `super().step()` returns twice."""
        self._optimizer_ids: set[int] = set()
        self._parameter_ids: set[int] = set()
        self._engines: list[Any] = []
        """DeepSpeed counts by itself, and at stage 3 steps its optimizer several times for one update."""

    @property
    def count(self) -> int:
        if self._engines:
            return int(max(engine.global_steps for engine in self._engines))
        return self._before_step + max(self._calls.values(), default=0)

    def read(self) -> int:
        """Return the count to the script, and say so if it may be wrong."""
        if not is_on("steps"):
            raise UsageError("run.updates needs the hook `steps`", "remove it from disable_hooks")
        if not self._is_known:
            self._context.report_risk(
                Risk.INEXACT_RESUME,
                "run.updates is read before the loop restores it, so a resumed job gets 0 there",
                "read it inside the loop, as in the first line of each epoch",
            )
        return self.count

    def preload(self, saved: Progress | None) -> None:
        """Take the count of the state that the job is expected to resume from."""
        if not self._is_known:
            self._is_known = saved is None or not saved.step or "updates" in saved.session
            self._before_step = 0 if saved is None else saved.session.get("updates", 0)

    def start(self, train_state: TrainState, restored: Progress | None, ranks: Consensus) -> None:
        """Continue from the restored count. Collective."""
        optimizers = with_nested(train_state.optimizers).values()
        self._optimizer_ids = set(map(id, optimizers))
        self._parameter_ids = set(map(id, train_state.parameters().values()))
        engines = [adapter.engine for adapter in train_state.engines.adapters.values()]
        self._engines = [engine for engine in engines if "global_steps" in vars(engine)]

        self._context.part(StepData).read_updated_step = weakref.WeakMethod(self.updated_step)

        self._is_known = True
        if restored is None or not restored.step:
            self._before_step = 0
        elif "updates" in restored.session:
            self._before_step = restored.session["updates"]
        else:  # an import, or a save from before 0.8.0
            own_count = max(map(_count_in_state, optimizers), default=0)
            self._before_step = max(ranks.gather_integers(own_count)) or restored.step

        if (patches := acquire("steps")) is not None:
            patches.on_step(BEFORE_STEP, self._step_called, optional=False)
            patches.on_step(AFTER_STEP, self._step_returned, optional=False)
            self._patches.append(patches)
        if (patches := acquire("grad-scaler")) is not None:
            patches.observe("GradScaler.step", self._scaler_step, self._guard)
            self._patches.append(patches)

    def begin_step(self, step: int) -> None:
        self._before_step += max(self._calls.values(), default=0)
        self._calls.clear()
        self._step_start = step, self.count

    def updated_step(self) -> int | None:
        """Return the step that has begun last, if an optimizer has stepped in it."""
        step, count = self._step_start
        return step if self.count > count else None

    def close(self) -> None:
        while self._patches:
            self._patches.pop().remove()

    def _step_called(self, optimizer: Any) -> None:
        self._returned.discard(id(optimizer))

    def _step_returned(self, optimizer: Any) -> None:
        key = id(optimizer)
        if key not in self._returned and (key in self._optimizer_ids or self._trains_a_model(optimizer)):
            self._returned.add(key)
            self._calls[key] = self._calls.get(key, 0) + 1

    def _trains_a_model(self, optimizer: Any) -> bool:
        """Recognize an optimizer that the Session has got inside an object of the script's."""
        groups = getattr(optimizer, "param_groups", ())
        return any(id(parameter) in self._parameter_ids for group in groups for parameter in group.get("params", ()))

    def _scaler_step(self, scaler: Any, optimizer: Any, *_: Any, **__: Any) -> Observation:  # noqa: ARG002
        """Count a step that GradScaler skips, as a script's own counter does."""
        self._step_called(optimizer)
        _result, error = yield
        if error is None:
            self._step_returned(optimizer)


def _count_in_state(optimizer: Any) -> int:
    """Return the number of steps in an optimizer's own state, such as Adam's, or 0."""
    entries = [*local_optimizer(optimizer).state.values(), *optimizer.param_groups]
    counts = [entry.get("step") for entry in entries if isinstance(entry, dict)]
    numbers = [count.item() if isinstance(count, torch.Tensor) and count.numel() == 1 else count for count in counts]
    return max((int(number) for number in numbers if isinstance(number, (int, float))), default=0)
