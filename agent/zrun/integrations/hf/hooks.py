"""The wrappers through which zrun follows, saves and resumes a transformers.Trainer, in the order of its loop.

Each hooked method has one wrapper, which gets the original method as its first argument. It serves all the features
that installers.py has switched on. For example, `_on_step_end` checks the loss for one, and reports the step for
another.

The callback handler is wrapped, so the script's list of callbacks is unchanged.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Kind
from zrun.integrations.hf import skipped_steps
from zrun.integrations.logged import LoggedValues
from zrun.watch.observers import Observers
from zrun.watch.steps.framework import FrameworkSteps

if TYPE_CHECKING:
    from zrun.integrations.hf.driver import ManagedLoop
    from zrun.integrations.hf.train_call import CreateLoop, TrainCall
    from zrun.restart.resume.guards import TrainingGuards

_Original = Callable[..., Any]


@dataclass
class _Features:
    """What the wrappers need of each feature. None while it is off."""

    steps: Observers | None = None
    """Reports the steps and phases."""
    metrics: LoggedValues | None = None
    """Records the logged values, and judges the loss."""
    training_step: _Original | None = None
    """The wrapper that reports and skips bad steps."""
    call_class: "type[TrainCall] | None" = None
    """A TrainCall chooses where one call of `train()` resumes."""
    create_loop: "CreateLoop | None" = None
    """Creates the ManagedLoop that saves and restores zrun's state during that call."""
    retention: _Original | None = None
    """The wrapper that keeps a save from taking one of zrun's extra saves for the best checkpoint."""
    calls: list["TrainCall"] = field(default_factory=list)
    """The calls of `train` in progress. Nothing is stored on a trainer, because scripts copy and pickle it."""
    patches: dict[str, Patches] = field(default_factory=dict)
    """The patches of each feature, by its name."""
    entered: set[tuple[_Original, int]] = field(default_factory=set)
    """The wrappers that are running, each with the id of its trainer."""


features = _Features()


def wrap_methods(patches: Patches) -> None:
    """Wrap those of the shared methods that the feature declares. A method that has its wrapper keeps that one."""
    wrappers: dict[str, _Original] = {
        "Trainer.train": _train,
        "Trainer._load_from_checkpoint": _load_from_checkpoint,
        "Trainer._load_optimizer_and_scheduler": _load_optimizer_and_scheduler,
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
    features.patches[patches.feature.name] = patches


def _wrap_replaced_methods() -> None:
    """Wrap again the methods that a tool has replaced.

    Tools such as Unsloth and axolotl replace Trainer's methods with edited copies of their source, which have no hooks.
    `train` is left as it is: a script's wrapper of it must get the script's own arguments.
    """
    for patches in features.patches.values():
        patches.rewrap_replaced(lambda target: target.startswith("Trainer.") and target != "Trainer.train")


# What the wrappers share


def _call_of(owner: Any) -> "TrainCall | None":
    """Return the call in progress of a trainer, or of its callback handler."""
    for call in features.calls:
        if owner is call.trainer or owner is call.trainer.callback_handler:
            return call
    return None


def _loop_of(owner: Any) -> "ManagedLoop | None":
    """Return the loop that keeps zrun's state for a trainer or its callback handler, or None if zrun keeps none."""
    for call in features.calls:  # as in `_call_of`, whose call would add to every step
        if owner is call.trainer or owner is call.trainer.callback_handler:
            return call.loop
    return None


def _report(event: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    """Report progress by calling `event(steps, *args, **kwargs)` with the rank's FrameworkSteps, under a Guard."""
    if features.steps is not None:
        features.steps.guard.call(event, features.steps.framework_steps, *args, **kwargs)


def _train_began(steps: FrameworkSteps, handler: Any, _args: Any, state: Any, *_: Any, **__: Any) -> None:
    steps.on_train_begin(state.global_step, state.max_steps)
    steps.follow_device(handler.model)


def _step_began(steps: FrameworkSteps, _args: Any, state: Any, *_: Any, **__: Any) -> None:
    steps.on_step_begin(state.global_step + 1)


def _batches_read(steps: FrameworkSteps, _args: Any, state: Any, *_: Any, **__: Any) -> None:
    steps.on_batches_read(state.global_step + 1)


def _step_ended(steps: FrameworkSteps, _args: Any, state: Any, *_: Any, **__: Any) -> None:
    steps.on_step_end(state.global_step)


def _outermost(wrapper: _Original) -> _Original:
    """Make a wrapper act only once if its method is re-entered, as when a replacement calls Trainer's own."""

    @wraps(wrapper)
    def once(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
        key = (wrapper, id(trainer))
        if key in features.entered:
            return original(trainer, *args, **kwargs)
        features.entered.add(key)
        try:
            return wrapper(original, trainer, *args, **kwargs)
        finally:
            features.entered.discard(key)

    return once


# Before the first step


def _train(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    assert features.call_class is not None
    guards = features.call_class.create_guards(trainer)
    return guards.checkpoints.around(partial(_follow_training, guards))(original, trainer, *args, **kwargs)


def _follow_training(
    guards: "TrainingGuards",
    original: _Original,
    trainer: Any,
    /,
    resume_from_checkpoint: Any = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    assert features.call_class is not None
    _wrap_replaced_methods()
    call = features.call_class(trainer, resume_from_checkpoint, features.create_loop, guards)
    # `running` chooses the checkpoint that Trainer is to load, and lists the call in `calls` while it lasts.
    with call.running(features.calls) as checkpoint, _wrapping_overridden_step(type(trainer)):
        return original(trainer, checkpoint, *args, **kwargs)


@contextmanager
def _wrapping_overridden_step(trainer_class: type) -> Iterator[None]:
    """Put the wrapper of `training_step` on a subclass's override too, which need not call Trainer's."""
    patches = features.patches.get("trainer-metrics")
    if patches is None or features.training_step is None or not patches.uses("Trainer.training_step"):
        yield
        return

    on_subclass = Patches(patches.feature)
    # The wrapper expects a plain method. Any other descriptor, such as a staticmethod, is left alone.
    if inspect.isfunction(inspect.getattr_static(trainer_class, "training_step")):
        on_subclass.around("Trainer.training_step", features.training_step, on=trainer_class)
    try:
        yield
    finally:
        on_subclass.remove()


def _load_from_checkpoint(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Load a checkpoint that has only a PEFT adapter from `add_adapter`, which Trainer saves but cannot load."""
    call = _call_of(trainer)
    if call is not None and (folder := call.guards.checkpoints.call(call.adapter_checkpoint)) is not None:
        return call.load_adapter(folder)
    return original(trainer, *args, **kwargs)


@_outermost
def _load_optimizer_and_scheduler(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    if (call := _call_of(trainer)) is not None and not call.is_training:
        call.guards.checkpoints.call(call.note_built_optimizer)
    return original(trainer, *args, **kwargs)


@_outermost
def _set_initial_training_values(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Adjust the number of epochs that Trainer plans. A resumed training that had already finished gets none."""
    values = original(trainer, *args, **kwargs)
    if (call := _call_of(trainer)) is not None:
        # The method's arguments are the TrainingArguments and the loader.
        with call.guards.checkpoints:
            values = call.plan(values, args[1] if len(args) > 1 else kwargs.get("dataloader"))
    return values


def _on_train_begin(original: _Original, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Restore zrun's state before the callbacks run, and begin to follow the training after them."""
    _wrap_replaced_methods()
    call = _call_of(handler)
    loop = _loop_of(handler)
    if call is not None:
        call.guards.checkpoints.call(call.settle_optimizer_settings)
    if loop is not None:
        loop.guard.call(loop.wrap_reads, _get_batch_samples)  # also hook a subclass's override of `get_batch_samples`
        loop.guard.call(loop.restore)
    if call is not None:
        call.guards.checkpoints.call(call.model_loaded)  # verifies the loaded weights

    control = original(handler, *args, **kwargs)
    if call is not None:
        # This watches for state that Trainer's checkpoints omit, such as a second model.
        call.guards.checkpoints.call(call.track_models)
    _report(_train_began, handler, *args, **kwargs)
    # Each event of the handler gets the TrainingArguments, the TrainerState and the TrainerControl, in this order.
    if features.metrics is not None and args:
        why_steps_cannot_be_skipped = partial(skipped_steps.find_obstacle, *args[:2])
        features.metrics.begin(args[0].world_size, why_steps_cannot_be_skipped)
    if loop is not None:
        loop.guard.call(loop.training_began)  # undoes what the callbacks have done to restored attributes
    return control


# Epochs and steps


def _on_epoch_begin(original: _Original, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    loop = _loop_of(handler)
    if loop is not None:
        loop.guard.call(loop.before_epoch)  # the safe point of an epoch's last step
    control = original(handler, *args, **kwargs)
    if loop is not None:
        loop.guard.call(loop.epoch_began)
    return control


@_outermost
def _get_batch_samples(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Begin a step. Trainer is about to read all of its batches from `args[0]`, the epoch's iterator."""
    if args and isinstance(args[0], Iterator) and (loop := _loop_of(trainer)) is not None:
        batches = loop.guard.call(loop.before_read, args[0])  # the safe point of the previous step
        if batches is not None:
            args = (batches, *args[1:])
    # Another feature may have installed this shared wrapper, so check that trainer-steps uses it too.
    if features.steps is not None and features.steps.is_hook_enabled("Trainer.get_batch_samples"):
        _report(_step_began, trainer.args, trainer.state)
    return original(trainer, *args, **kwargs)


def _on_step_begin(original: _Original, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    if (call := _call_of(handler)) is not None:
        if (loop := call.loop) is not None:
            loop.guard.call(loop.batches_read)
        if not call.is_training:
            call.guards.checkpoints.call(call.first_batches_read)
    _report(_batches_read, *args, **kwargs)
    return original(handler, *args, **kwargs)


def _on_step_end(original: _Original, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    if features.metrics is not None and len(args) > 1:
        # `args[1]` is the TrainerState. A bad loss raises here, before a callback can save the step.
        features.metrics.check_step(args[1].global_step)
    _report(_step_ended, *args, **kwargs)
    return original(handler, *args, **kwargs)


@_outermost
def _maybe_log_save_evaluate(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    loop = _loop_of(trainer)
    if loop is not None:
        loop.guard.call(loop.before_logging, *args, **kwargs)
    result = original(trainer, *args, **kwargs)
    if loop is not None:
        loop.guard.call(loop.after_logging)
    if trainer.control.should_training_stop:
        _report(FrameworkSteps.on_loop_left)
    return result


@_outermost
def _save_checkpoint(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    call = _call_of(trainer)
    if (loop := _loop_of(trainer)) is not None:
        loop.guard.call(loop.framework_saves)  # keeps the position in the data for this checkpoint

    def save(trainer: Any) -> Any:
        write = partial(original, trainer, *args, **kwargs)
        return write() if call is None else call.guards.checkpoints.around(call.record_save)(write)

    return save(trainer) if features.retention is None else features.retention(save, trainer)


# After the last step


@_outermost
def _load_best_model(original: _Original, trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    if (loop := _loop_of(trainer)) is not None:
        loop.guard.call(loop.finish)  # takes the last snapshot, before the best weights replace the last ones
    return original(trainer, *args, **kwargs)


def _on_train_end(original: _Original, handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    if features.metrics is not None and features.metrics.observers.is_hook_enabled("CallbackHandler.on_train_end"):
        features.metrics.observers.guard.call(features.metrics.finish)
    if (loop := _loop_of(handler)) is not None:
        loop.guard.call(loop.finish)
    control = original(handler, *args, **kwargs)
    _report(FrameworkSteps.on_train_end)
    return control
