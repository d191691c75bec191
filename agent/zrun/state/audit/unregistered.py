"""Finds optimizers and schedulers that step during training but were not passed to Session."""

import functools
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from zrun.core.guard import Guard
from zrun.core.hooks.patches import acquire
from zrun.core.hooks.table import AFTER_STEP
from zrun.restart.models.nested_optimizers import with_nested
from zrun.restart.verify.results import FoundRisk, Risk
from zrun.state.audit.usage import usage_of
from zrun.state.components.optimizer import get_groups
from zrun.state.components.train_state import TrainState


class Unregistered:
    """Observes every optimizer and scheduler of the process until `close`.

    Hooks note each object whose step() runs, and `check` judges those objects. `guard` keeps a failure of the hooks
    from reaching the script.
    """

    def __init__(self, train_state: TrainState, guard: Guard) -> None:
        self._train_state = train_state
        self._stepped: dict[int, weakref.ref[Any]] = {}
        """By id, the objects that have stepped since the last `check`, and are yet to be judged."""
        self._judged: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """The objects that are known to be saved, or have been reported."""
        self._seen_once: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """The unsaved objects that have run in one step only. A second step gets them reported."""
        observe = guard.wrap(self._observe)
        # `acquire` returns None if the hook is not available.
        optimizer_patches = acquire("optimizer-audit")
        scheduler_patches = acquire("scheduler-audit")
        self._patches = (optimizer_patches, scheduler_patches)

        if optimizer_patches is not None:
            optimizer_patches.on_step(AFTER_STEP, observe)
        if scheduler_patches is not None:
            around = functools.partial(_scheduler_step, observe)
            for kind in _subclasses(LRScheduler):
                if "step" in vars(kind):  # an override may never call the step() of its base class
                    scheduler_patches.around("LRScheduler.step", around, on=kind)

    def close(self) -> None:
        for patches in filter(None, self._patches):
            patches.remove()

    def _observe(self, stepped: Any) -> None:
        if id(stepped) not in self._judged:
            self._stepped[id(stepped)] = weakref.ref(stepped)

    def check(self) -> list[FoundRisk]:
        """Return a risk for each unsaved optimizer or scheduler that has stepped. Call it at the end of a step.

        An optimizer that runs in only one step, on parameters outside the models, is harmless. A linear probe is one.
        """
        stepped = self._stepped
        self._stepped = {}
        risks = []
        for key, reference in stepped.items():
            if (candidate := reference()) is None:
                continue  # the script has discarded it, so it has no state to lose
            if key in self._saved_ids():
                self._judged[key] = candidate
            elif key in self._seen_once or self._trains_a_model(candidate):
                self._judged[key] = candidate
                is_optimizer = isinstance(candidate, Optimizer)
                label = f"{'optimizer' if is_optimizer else 'scheduler'} {type(candidate).__name__}"
                risk = Risk.OPTIMIZER_NOT_SAVED if is_optimizer else Risk.SCHEDULER_NOT_SAVED
                risks.append(FoundRisk(risk, f"{label} steps but was not passed to Session, so its state is not saved"))
            else:
                self._seen_once[key] = candidate
        return risks

    def _saved_ids(self) -> set[int]:
        """Return the ids of the objects passed to Session, and of the members that their load methods restore."""
        train_state = self._train_state
        modules = [module for model in train_state.models.values() for module in model.modules()]
        owners = [*with_nested(train_state.optimizers).values(), *train_state.stateful.values(), *modules]
        saved = set(map(id, owners))
        for owner in owners:  # grows during the iteration
            attributes = getattr(owner, "__dict__", {})
            for name in attributes.keys() & usage_of(type(owner)).restored_names:
                for member in _members(attributes[name]):
                    # A scheduler's load method may mention its optimizer, but does not restore that optimizer's state.
                    is_schedulers_optimizer = isinstance(owner, LRScheduler) and isinstance(member, Optimizer)
                    if hasattr(type(member), "state_dict") and not is_schedulers_optimizer and id(member) not in saved:
                        saved.add(id(member))
                        owners.append(member)
        return saved

    def _trains_a_model(self, stepped: Any) -> bool:
        optimizer = stepped if isinstance(stepped, Optimizer) else getattr(stepped, "optimizer", None)
        known = set(map(id, self._train_state.parameters().values()))
        return optimizer is not None and any(
            id(parameter) in known for group in get_groups(optimizer) for parameter in group
        )


def _members(value: Any) -> Iterable[Any]:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, (list, tuple)) else [value]


def _subclasses(kind: type[object]) -> Iterator[Any]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from _subclasses(subclass)


def _scheduler_step(
    observe: Callable[[Any], None], original: Callable[..., Any], scheduler: Any, /, *args: Any, **kwargs: Any
) -> Any:
    # A plain step() advances the scheduler's state. step(epoch) computes the rate from its argument, and needs no saved
    # state. ReduceLROnPlateau is the exception: its argument is a metric, whose best value it remembers.
    has_argument = any(value is not None for value in (*args, *kwargs.values()))
    if not has_argument or isinstance(scheduler, ReduceLROnPlateau):
        observe(scheduler)
    return original(scheduler, *args, **kwargs)
