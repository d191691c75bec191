"""Finds optimizers and schedulers that step during training but were not passed to Session."""

import functools
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ConstantLR, LambdaLR, LinearLR, LRScheduler, ReduceLROnPlateau

from zrun.core.guard import Guard
from zrun.core.hooks.patches import acquire
from zrun.core.hooks.table import AFTER_STEP
from zrun.restart.models.nested_optimizers import with_nested
from zrun.restart.verify.learning_rates import read_rates
from zrun.restart.verify.results import FoundRisk, Risk, hint_for
from zrun.state.audit.exemptions import Exemptions
from zrun.state.audit.usage import usage_of
from zrun.state.components.optimizer import get_groups
from zrun.state.components.train_state import TrainState


class Unregistered:
    """Observes every optimizer and scheduler of the process until `close`.

    Hooks note each object whose step() runs, and `check` judges those objects. `guard` keeps a failure of the hooks
    from reaching the script. `on_first_step` gets each scheduler from the set-up that is about to take its first step.
    """

    def __init__(self, train_state: TrainState, guard: Guard, on_first_step: Callable[[Any], None]) -> None:
        self._train_state = train_state
        self._stepped: dict[int, weakref.ref[Any]] = {}
        """By id, the objects that have stepped since the last `check`, and are yet to be judged."""
        self._judged: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """The objects that are known to be saved, or have been reported."""
        self._seen_once: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """The unsaved objects that have run in one step only. A second step gets them reported."""
        self._unsaved: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """The objects that have been reported."""
        self._exemptions = Exemptions()
        self._scheduler_steps = _SchedulerSteps(guard, on_first_step)
        observe = guard.wrap(self._observe)
        # `acquire` returns None if the hook is not available.
        optimizer_patches = acquire("optimizer-audit")
        scheduler_patches = acquire("scheduler-audit")
        self._patches = (optimizer_patches, scheduler_patches)

        if optimizer_patches is not None:
            optimizer_patches.on_step(AFTER_STEP, observe)
        if scheduler_patches is not None:
            around = functools.partial(self._scheduler_steps.around, observe)
            for kind in _subclasses(LRScheduler):
                if "step" in vars(kind):  # an override may never call the step() of its base class
                    scheduler_patches.around("LRScheduler.step", around, on=kind)

    def close(self) -> None:
        for patches in filter(None, self._patches):
            patches.remove()

    def _observe(self, stepped: Any) -> None:
        if id(stepped) not in self._judged:
            self._stepped[id(stepped)] = weakref.ref(stepped)

    def check(self, names: Mapping[int, str]) -> list[FoundRisk]:
        """Return a risk for each unsaved optimizer or scheduler that has stepped. Call it at the end of a step.

        An optimizer that runs in only one step, on parameters outside the models, is harmless. A linear probe is one.
        `names` has, by id, the script's variables that hold such objects.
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
                if self._is_exempt(candidate, names):
                    continue
                self._unsaved[key] = candidate
                is_optimizer = isinstance(candidate, Optimizer)
                label = f"{'optimizer' if is_optimizer else 'scheduler'} {type(candidate).__name__}"
                risk = Risk.OPTIMIZER_NOT_SAVED if is_optimizer else Risk.SCHEDULER_NOT_SAVED
                what = f"{label} steps but was not passed to Session, so its state is not saved"
                exemption = f"--set checkpoint.transient={_name_of(candidate, names)}"
                hint = f"{hint_for(risk)}. If a resume does not need it, exempt it with {exemption}"
                risks.append(FoundRisk(risk, what, hint))
            else:
                self._seen_once[key] = candidate
        return risks

    def find_lost(self, names: Mapping[int, str]) -> list[str]:
        """Return the names of the reported objects that still exist, and whose loss would change the training."""
        return [
            _name_of(unsaved, names)
            for unsaved in self._unsaved.values()
            if not self._is_exempt(unsaved, names) and self._is_needed(unsaved)
        ]

    def find_warm_ups(self, names: Mapping[int, str]) -> list[str]:
        """Return the names of the reported warm-ups that would multiply a restored rate again."""
        return [
            _name_of(unsaved, names) for unsaved in self._unsaved.values() if self._scheduler_steps.multiplies(unsaved)
        ]

    def name_if_unsaved(self, stepped: Any, names: Mapping[int, str]) -> str | None:
        """Return the object's name, unless it is saved or exempt."""
        return None if id(stepped) in self._saved_ids() or self._is_exempt(stepped, names) else _name_of(stepped, names)

    def _is_exempt(self, stepped: Any, names: Mapping[int, str]) -> bool:
        return self._exemptions.covers(type(stepped).__name__) or self._exemptions.covers(_name_of(stepped, names))

    def _is_needed(self, stepped: Any) -> bool:
        if not isinstance(stepped, Optimizer):
            return self._scheduler_steps.is_needed(stepped)
        # Plain SGD has nothing to lose, unless a scheduler keeps its rate there, or nothing else saves its parameters.
        has_state = any(value is not None for state in stepped.state.values() for value in _members(state))
        is_scheduled = any("initial_lr" in group for group in stepped.param_groups)
        saved = set(map(id, self._train_state.parameters().values()))
        parameters = (parameter for group in get_groups(stepped) for parameter in group)
        return has_state or is_scheduled or not saved.issuperset(map(id, parameters))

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


def _name_of(stepped: Any, names: Mapping[int, str]) -> str:
    return names.get(id(stepped), type(stepped).__name__)


def _members(value: Any) -> Iterable[Any]:
    if isinstance(value, dict):
        return value.values()
    return value if isinstance(value, (list, tuple)) else [value]


def _subclasses(kind: type[object]) -> Iterator[Any]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from _subclasses(subclass)


class _SchedulerSteps:
    """Follows what each scheduler does to its rates, which tells a mere warm-up from a schedule."""

    def __init__(self, guard: Guard, on_first_step: Callable[[Any], None]) -> None:
        self._on_first_step = on_first_step
        self._note = guard.wrap(self._note_step)
        self._read_rates = guard.wrap(_read_rates_before_step)
        self._compare = guard.wrap(self._compare_rates)
        self._outermost: Any = None
        """The scheduler whose step() is running."""
        self._built_in_loop: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._multiplying: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """Each LinearLR and ConstantLR that has multiplied the optimizer's rate, or the scheduler around it."""
        # By id. A scheduler that steps only inside another, such as SequentialLR, is in neither.
        self._warming: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        """The schedulers that have raised a rate or held it below its initial value, and have lowered none."""
        self._needed: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def is_needed(self, scheduler: Any) -> bool:
        return id(scheduler) in self._needed

    def multiplies(self, scheduler: Any) -> bool:
        return id(scheduler) in self._warming and id(scheduler) in self._multiplying

    def around(
        self, observe: Callable[[Any], None], original: Callable[..., Any], scheduler: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        # A plain step() advances the scheduler's state. step(epoch) computes the rate from its argument, and needs no
        # saved state. ReduceLROnPlateau is the exception: its argument is a metric, whose best value it remembers.
        has_argument = any(value is not None for value in (*args, *kwargs.values()))
        if has_argument and not isinstance(scheduler, ReduceLROnPlateau):
            return original(scheduler, *args, **kwargs)
        observe(scheduler)
        self._note(scheduler)
        if self._outermost is not None:
            return original(scheduler, *args, **kwargs)

        rates_before = self._read_rates(scheduler)
        self._outermost = scheduler
        try:
            result = original(scheduler, *args, **kwargs)
        finally:
            self._outermost = None
        if rates_before:
            self._compare(scheduler, rates_before)
        return result

    def _note_step(self, scheduler: Any) -> None:
        outermost = scheduler if self._outermost is None else self._outermost
        # ConstantLR multiplies the rate only once, at its end.
        ends_constant = isinstance(scheduler, ConstantLR) and scheduler.last_epoch + 1 == scheduler.total_iters
        if isinstance(scheduler, LinearLR) or ends_constant:
            self._multiplying[id(outermost)] = outermost
        last_epoch = getattr(scheduler, "last_epoch", None)
        if last_epoch == -1:  # the step of its constructor
            self._built_in_loop[id(scheduler)] = scheduler
        elif last_epoch == 0 and id(scheduler) not in self._built_in_loop:
            self._on_first_step(outermost)

    def _compare_rates(self, scheduler: Any, rates_before: list[float]) -> None:
        if getattr(scheduler, "last_epoch", None) == 0:  # the step of its constructor
            return
        key = id(scheduler)
        before = max(rates_before)
        after = max(read_rates(scheduler.optimizer), default=before)
        initial = max(getattr(scheduler, "base_lrs", None) or [0.0])
        if after < before:
            self._warming.pop(key, None)
            self._needed[key] = scheduler
        elif key not in self._needed and (after > before or (isinstance(initial, float) and after < initial)):
            self._warming[key] = scheduler
        elif key not in self._warming and not _may_be_constant(scheduler):
            self._needed[key] = scheduler  # it has yet to change the rate, like StepLR before its first decay


def _read_rates_before_step(scheduler: Any) -> list[float]:
    rates = read_rates(getattr(scheduler, "optimizer", None))
    # A LambdaLR ignores the optimizer's rate. Its warm-up lowers a restored one, but not the one that it has set.
    if rates and isinstance(scheduler, LambdaLR) and hasattr(scheduler, "_last_lr"):
        return [float(rate) for rate in scheduler.get_last_lr()[: len(rates)]]
    return rates


def _may_be_constant(scheduler: Any) -> bool:
    """Whether this is a usual way to write a constant rate, as in Transformers' schedule "constant"."""
    return isinstance(scheduler, LambdaLR) or (isinstance(scheduler, ConstantLR) and scheduler.factor == 1)
