"""The hooks through which zrun follows, saves and resumes a transformers.Trainer or a subclass of it.

Each hooked method has one wrapper. Five features share these wrappers, and any of them may be off:

    trainer-steps       reports the steps and phases, through FrameworkSteps
    trainer-metrics     records the logged values, and judges the loss          logged.py
    trainer-resume      resumes from Trainer's own checkpoints                  train_call.py
    trainer-engine      saves and restores zrun's own state                     driver.py
    trainer-retention   keeps extra saves out of Trainer's rotation             save_adapter.py

The callback handler is wrapped, so the script's list of callbacks is unchanged. Each installer imports what its own
feature needs, so that a job without the later layers never loads them.

There are two kinds of hook. A *wrapper*, installed by `Patches.around`, gets the original method as its first argument.
An *observer* only watches a call, and its errors never reach the script. In an observer that is a generator, the call
runs at the `yield`.

The installers come first in this file. The wrappers follow in the order of Trainer's loop.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Kind
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.bad_steps import bad_steps_of
from zrun.integrations.hf import skipped_steps
from zrun.integrations.logged import LoggedValues
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.framework import FrameworkSteps

if TYPE_CHECKING:
    from zrun.integrations.hf.driver import ManagedLoop
    from zrun.integrations.hf.train_call import CreateLoop, TrainCall

_Original = Callable[..., Any]


@dataclass
class _Features:
    """What the wrappers need of each feature. None while it is off."""

    steps: Observers | None = None
    metrics: LoggedValues | None = None
    training_step: _Original | None = None
    """The wrapper that reports and skips bad steps."""
    call_class: "type[TrainCall] | None" = None
    """Set by trainer-resume. A TrainCall chooses where one call of `train()` resumes."""
    create_loop: "CreateLoop | None" = None
    """Set by trainer-engine. It creates the ManagedLoop that saves and restores zrun's state during that call."""
    retention: Callable[[Any], AbstractContextManager[None]] | None = None
    """Surrounds a save of that trainer."""
    calls: list["TrainCall"] = field(default_factory=list)
    """The calls of `train` in progress. Nothing is stored on a trainer, because scripts copy and pickle it."""
    patches: dict[str, Patches] = field(default_factory=dict)
    """The patches of each feature, by its name."""
    entered: set[tuple[_Original, int]] = field(default_factory=set)
    """The wrappers that are running, each with the id of its trainer."""


_features = _Features()


# Installers


def install_steps(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    # The hook that is installed last runs first. `_wrap` comes second, so that its wrapper of `_load_best_model` takes
    # the final snapshot before this phase begins.
    observers.as_phase("Trainer._load_best_model", Phase.OWN, "load best model")
    _wrap(patches)
    for event in ("on_substep_end", "on_prediction_step"):
        observers.observe(f"CallbackHandler.{event}", before=lambda *_, **__: rank.progressed())
    for name in ("_evaluate", "evaluate", "predict"):
        observers.as_phase(f"Trainer.{name}", Phase.EVAL)
    for name in ("_save_checkpoint", "save_model"):
        observers.as_phase(f"Trainer.{name}", Phase.SAVE)
    observers.attach("Trainer._maybe_log_save_evaluate", partial(_phase_for_override, patches, observers))
    observers.as_phase("Trainer.push_to_hub", Phase.OWN, "push to hub")
    _features.steps = observers


def _phase_for_override(patches: Patches, observers: Observers, trainer: Any, /, *_: Any, **__: Any) -> Observation:
    """Report the phase SAVE during a subclass's override of `_save_checkpoint`.

    An override may gather the weights before it calls Trainer's hooked method, and that time belongs to the save. So
    this trainer's method is hooked for the duration of one `_maybe_log_save_evaluate`.
    """
    # With `save_strategy="best"`, Trainer decides to save only after the evaluation.
    may_save = trainer.control.should_save or trainer.control.should_evaluate
    if not may_save or type(trainer)._save_checkpoint is patches.module.Trainer._save_checkpoint:  # noqa: SLF001
        return
    on_trainer = Patches(patches.feature)
    in_save = partial(observers.in_phase, Phase.SAVE, "")
    on_trainer.observe("Trainer._save_checkpoint", in_save, observers.guard, on=trainer)
    yield
    on_trainer.remove()


def install_metrics(patches: Patches, rank: RankContext) -> None:
    """Record the values that Trainer logs, and check the loss of each step.

    The logs would not show a non-finite loss: Trainer replaces it with the recent average (`logging_nan_inf_filter`).
    """
    values = LoggedValues(patches, rank, hides_bad_loss=True)

    def logged(_: Any, args: Any, state: Any, control: Any, logs: Any, **__: Any) -> None:  # noqa: ARG001
        values.log(state.global_step, logs or {})

    _wrap(patches)
    values.observers.observe("CallbackHandler.on_log", before=logged)
    values.watch_steps("Trainer.training_step", lambda trainer: trainer.state.global_step)
    _features.training_step = partial(skipped_steps.training_step, bad_steps_of(rank))
    patches.around("Trainer.training_step", _features.training_step)
    _features.metrics = values


def install_resume(patches: Patches, _rank: RankContext | None = None) -> None:
    """ZrunCallback calls this too, so that it works without zrun."""
    from zrun.integrations.hf.train_call import TrainCall

    _features.call_class = TrainCall
    _wrap(patches)
    # This function is Accelerate's. Replace only Trainer's import of it, so that its other users are unaffected.
    patches.around("skip_first_batches", _skip_first_batches, on=patches.module)


def install_engine(patches: Patches, _rank: RankContext) -> None:
    from zrun.integrations.hf import driver
    from zrun.state.loaders.worker_pools import get_follower

    _wrap(patches)
    patches.around("speed_metrics", _speed_metrics, on=patches.module)
    # Install the hooks on loader workers now, because an evaluation may start persistent ones before the training.
    get_follower()
    _features.create_loop = partial(driver.create, patches)


def install_retention(patches: Patches, _rank: RankContext) -> None:
    from zrun.integrations.hf import save_adapter

    _wrap(patches)
    patches.around("sort_checkpoints", save_adapter.without_extra_saves)
    patches.around("Trainer._sorted_checkpoints", save_adapter.without_extra_saves)
    _features.retention = partial(save_adapter.keeping_best, patches)


def _wrap(patches: Patches) -> None:
    """Wrap those of the shared methods that the feature declares. A method that has its wrapper keeps that one."""
    wrappers: dict[str, _Original] = {
        "Trainer.train": _train,
        "Trainer._load_from_checkpoint": _load_from_checkpoint,
        "Trainer.set_initial_training_values": _set_initial_training_values,
        "CallbackHandler.on_train_begin": _on_train_begin,
        "CallbackHandler.on_epoch_begin": _on_epoch_begin,
        "Trainer.get_batch_samples": _get_batch_samples,
        "CallbackHandler.on_step_begin": _on_step_begin,
        "CallbackHandler.on_step_end": _on_step_end,
        "Trainer._maybe_log_save_evaluate": _maybe_log_save_evaluate,
        "Trainer._save_checkpoint": _save_checkpoint,
        "Trainer._load_best_model": _load_best_model,
        "CallbackHandler.on_train_end": _on_train_end,
    }

    for target in patches.targets(Kind.WRAPPER):
        if target in wrappers:
            patches.around(target, wrappers[target])
    _features.patches[patches.feature.name] = patches


def _wrap_replaced_methods() -> None:
    """Wrap again the methods that a tool has replaced.

    Tools such as Unsloth and axolotl replace Trainer's methods with edited copies of their source, which have no hooks.
    `train` is left as it is: a script's wrapper of it must get the script's own arguments.
    """
    for patches in _features.patches.values():
        patches.renew(lambda target: target.startswith("Trainer.") and target != "Trainer.train")


# What the wrappers share


def _call_of(owner: Any) -> "TrainCall | None":
    """Return the call in progress of a trainer, or of its callback handler."""
    for call in _features.calls:
        if owner is call.trainer or owner is call.trainer.callback_handler:
            return call
    return None


def _loop_of(owner: Any) -> "ManagedLoop | None":
    """Return the loop that keeps zrun's state for a trainer or its callback handler, or None if zrun keeps none."""
    call = _call_of(owner)
    return None if call is None else call.loop


def _report(event: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    """Report progress by calling `event(steps, *args, **kwargs)` with the rank's FrameworkSteps, under a Guard."""
    if _features.steps is not None:
        _features.steps.call_guarded(event, _features.steps.framework, *args, **kwargs)


def _outermost(wrapper: _Original) -> _Original:
    """Make a wrapper act only once if its method is re-entered, as when a replacement calls Trainer's own."""

    @wraps(wrapper)
    def once(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        key = (wrapper, id(trainer))
        if key in _features.entered:
            return original(trainer, *args, **kwargs)
        _features.entered.add(key)
        try:
            return wrapper(original, trainer, *args, **kwargs)
        finally:
            _features.entered.discard(key)

    return once


# Before the first step


def _train(original: _Original, trainer: Any, /, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
    assert _features.call_class is not None
    _wrap_replaced_methods()
    call = _features.call_class(trainer, resume_from_checkpoint, _features.create_loop)
    # `running` chooses the checkpoint that Trainer is to load, and lists the call in `calls` while it lasts.
    with call.running(_features.calls) as checkpoint, _wrapping_own_step(type(trainer)):
        return original(trainer, checkpoint, *args, **kwargs)


@contextmanager
def _wrapping_own_step(trainer_class: type) -> Iterator[None]:
    """Put the wrapper of `training_step` on a subclass's override too, which need not call Trainer's."""
    patches = _features.patches.get("trainer-metrics")
    if patches is None or _features.training_step is None or not patches.uses("Trainer.training_step"):
        yield
        return

    on_subclass = Patches(patches.feature)
    # The wrapper expects a plain method. Any other descriptor, such as a staticmethod, is left alone.
    if inspect.isfunction(inspect.getattr_static(trainer_class, "training_step")):
        on_subclass.around("Trainer.training_step", _features.training_step, on=trainer_class)
    try:
        yield
    finally:
        on_subclass.remove()


def _load_from_checkpoint(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Load a checkpoint that has only a PEFT adapter from `add_adapter`, which Trainer saves but cannot load."""
    call = _call_of(trainer)
    if call is not None and (folder := call.adapter_checkpoint()) is not None:
        return call.load_adapter(folder)
    return original(trainer, *args, **kwargs)


@_outermost
def _set_initial_training_values(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Adjust the number of epochs that Trainer plans. A resumed training that had already finished gets none."""
    values = original(trainer, *args, **kwargs)
    if (call := _call_of(trainer)) is not None:
        # The method's arguments are the TrainingArguments and the loader.
        values = call.plan(values, args[1] if len(args) > 1 else kwargs.get("dataloader"))
    return values


def _on_train_begin(original: _Original, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Restore zrun's state before the callbacks run, and begin to follow the training after them."""
    _wrap_replaced_methods()
    call = _call_of(handler)
    loop = _loop_of(handler)
    if loop is not None:
        loop.wrap_reads(_get_batch_samples)  # also hook a subclass's override of `get_batch_samples`
        loop.restore()
    if call is not None:
        call.model_loaded()

    control = original(handler, *args, **kwargs)
    if call is not None:
        call.track_models()
    _report(_train_began, *args, **kwargs)
    # Each event of the handler gets the TrainingArguments, the TrainerState and the TrainerControl, in this order.
    if _features.metrics is not None and args:
        why_steps_cannot_be_skipped = partial(skipped_steps.find_obstacle, *args[:2])
        _features.metrics.begin(args[0].world_size, why_steps_cannot_be_skipped)
    if loop is not None:
        loop.training_began()
    return control


def _skip_first_batches(original: _Original, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
    """Keep the epoch's order. transformers 4 sets the epoch before it skips, so it would shuffle as in epoch 0."""
    remaining_loader = original(dataloader, *args, **kwargs)
    if hasattr(dataloader, "iteration") and hasattr(remaining_loader, "set_epoch"):
        remaining_loader.set_epoch(dataloader.iteration)
    return remaining_loader


# Epochs and steps


def _on_epoch_begin(original: _Original, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    loop = _loop_of(handler)
    if loop is not None:
        loop.before_epoch()  # the safe point of an epoch's last step
    control = original(handler, *args, **kwargs)
    if loop is not None:
        loop.epoch_began()
    return control


@_outermost
def _get_batch_samples(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Begin a step. Trainer is about to read all of its batches from `args[0]`, the epoch's iterator."""
    if args and isinstance(args[0], Iterator) and (loop := _loop_of(trainer)) is not None:
        args = (loop.before_read(args[0]), *args[1:])  # the safe point of the previous step
    # Another feature may have installed this shared wrapper, so check that trainer-steps uses it too.
    if _features.steps is not None and _features.steps.uses("Trainer.get_batch_samples"):
        _report(_step_began, trainer.args, trainer.state)
    return original(trainer, *args, **kwargs)


def _on_step_begin(original: _Original, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    if (loop := _loop_of(handler)) is not None:
        loop.batches_read()
    _report(_batches_read, *args, **kwargs)
    return original(handler, *args, **kwargs)


def _on_step_end(original: _Original, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    if _features.metrics is not None and len(args) > 1:
        # `args[1]` is the TrainerState. A bad loss raises here, before a callback can save the step.
        _features.metrics.check_step(args[1].global_step)
    _report(_step_ended, *args, **kwargs)
    return original(handler, *args, **kwargs)


@_outermost
def _maybe_log_save_evaluate(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    loop = _loop_of(trainer)
    if loop is not None:
        loop.before_logging(*args, **kwargs)
    result = original(trainer, *args, **kwargs)
    if loop is not None:
        loop.logged()
    if trainer.control.should_training_stop:
        _report(FrameworkSteps.on_loop_left)
    return result


@_outermost
def _save_checkpoint(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    call = _call_of(trainer)
    if (loop := _loop_of(trainer)) is not None:
        loop.framework_saves()
    keeping_best = nullcontext() if _features.retention is None else _features.retention(trainer)
    recording = nullcontext() if call is None else call.saving()
    with keeping_best, recording:
        return original(trainer, *args, **kwargs)


# After the last step


@_outermost
def _load_best_model(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    if (loop := _loop_of(trainer)) is not None:
        loop.finish()
    return original(trainer, *args, **kwargs)


def _speed_metrics(original: _Original, split: str, start_time: float, *args: Any, **kwargs: Any) -> Any:
    """Add the time of earlier attempts, because the restored steps and tokens cover them too."""
    call = _features.calls[-1] if _features.calls else None
    if split == "train" and call is not None and call.loop is not None:
        start_time -= call.loop.position.earlier_s
    return original(split, start_time, *args, **kwargs)


def _on_train_end(original: _Original, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    if _features.metrics is not None and _features.metrics.observers.uses("CallbackHandler.on_train_end"):
        _features.metrics.observers.call_guarded(_features.metrics.finish)
    if (loop := _loop_of(handler)) is not None:
        loop.finish()
    control = original(handler, *args, **kwargs)
    _report(FrameworkSteps.on_train_end)
    return control


# The events for `_report`


def _train_began(steps: FrameworkSteps, _args: Any, state: Any, *_: Any, **__: Any) -> None:
    steps.on_train_begin(state.global_step, state.max_steps)


def _step_began(steps: FrameworkSteps, _args: Any, state: Any, *_: Any, **__: Any) -> None:
    steps.on_step_begin(state.global_step + 1)


def _batches_read(steps: FrameworkSteps, _args: Any, state: Any, *_: Any, **__: Any) -> None:
    steps.on_batches_read(state.global_step + 1)


def _step_ended(steps: FrameworkSteps, _args: Any, state: Any, *_: Any, **__: Any) -> None:
    steps.on_step_end(state.global_step)
