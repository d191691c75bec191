"""Installs zrun's five features for transformers.Trainer, any of which may be off.

    trainer-steps       reports the steps and phases, through FrameworkSteps
    trainer-metrics     records the logged values, and judges the loss          logged.py
    trainer-resume      resumes from Trainer's own checkpoints                  train_call.py
    trainer-engine      saves and restores zrun's own state                     driver.py
    trainer-retention   keeps extra saves out of Trainer's rotation             save_adapter.py

Several features need the same methods of Trainer, so they share the wrappers in hooks.py. An installer attaches those
with `wrap_methods`, and switches its own part of them on by setting a field of `features`. It imports what only its
feature needs, so that a job without the later layers never loads them.

A *wrapper*, installed by `Patches.around`, gets the original method as its first argument. An *observer* only watches a
call, and its errors never reach the script.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.bad_steps import bad_steps_of
from zrun.integrations.hf import skipped_steps
from zrun.integrations.hf.hooks import features, wrap_methods
from zrun.integrations.logged import LoggedValues
from zrun.watch.observers import Observers
from zrun.watch.rank.context import RankContext


def install_steps(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    # The hook that is installed last runs first. `wrap_methods` comes second, so that its wrapper of `_load_best_model`
    # takes the final snapshot before this phase begins.
    observers.as_phase("Trainer._load_best_model", Phase.OWN, "load best model")
    wrap_methods(patches)
    for event in ("on_substep_end", "on_prediction_step"):
        observers.observe(f"CallbackHandler.{event}", before=lambda *_, **__: rank.report_progress())
    for name in ("_evaluate", "evaluate", "predict"):
        observers.as_phase(f"Trainer.{name}", Phase.EVAL)
    for name in ("_save_checkpoint", "save_model"):
        observers.as_phase(f"Trainer.{name}", Phase.SAVE)
    observers.attach("Trainer._maybe_log_save_evaluate", partial(_phase_for_override, patches, observers))
    observers.as_phase("Trainer.push_to_hub", Phase.OWN, "push to hub")
    observers.framework_steps.guard = observers.guard
    features.steps = observers


def _phase_for_override(patches: Patches, observers: Observers, trainer: Any, /, *_: Any, **__: Any) -> Observation:
    """Report the phase SAVE during a subclass's override of `_save_checkpoint`.

    An override may gather the weights before it calls Trainer's hooked method, and that time belongs to the save. So
    this trainer's method is hooked for the duration of one `_maybe_log_save_evaluate`.
    """
    # An evaluation counts too: with `save_strategy="best"`, Trainer decides to save only after it.
    may_save = trainer.control.should_save or trainer.control.should_evaluate
    if not may_save or type(trainer)._save_checkpoint is patches.module.Trainer._save_checkpoint:  # noqa: SLF001
        return

    on_trainer = Patches(patches.feature)
    in_save = partial(observers.in_phase, Phase.SAVE, "")
    on_trainer.observe("Trainer._save_checkpoint", in_save, observers.guard, on=trainer)
    yield  # the observed call runs here
    on_trainer.remove()


def install_metrics(patches: Patches, rank: RankContext) -> None:
    """Record the values that Trainer logs, and check the loss of each step.

    The logs would not show a non-finite loss: Trainer replaces it with the recent average (`logging_nan_inf_filter`).
    """
    values = LoggedValues(patches, rank, hides_bad_loss=True)

    def logged(_: Any, args: Any, state: Any, control: Any, logs: Any, **__: Any) -> None:  # noqa: ARG001
        values.log(state.global_step, logs or {})

    wrap_methods(patches)
    values.observers.observe("CallbackHandler.on_log", before=logged)
    values.watch_steps(
        "Trainer.training_step",
        lambda trainer: trainer.state.global_step,
        is_partial=lambda trainer: not trainer.accelerator.sync_gradients,
    )
    bad_steps = bad_steps_of(rank)
    training_step = partial(skipped_steps.training_step, bad_steps)
    features.training_step = patches.guard.around(training_step) if bad_steps.is_optional else training_step
    patches.around("Trainer.training_step", features.training_step)
    features.metrics = values


def install_resume(patches: Patches, _rank: RankContext | None = None) -> None:
    """ZrunCallback calls this too, so that it works without zrun."""
    from zrun.integrations.hf.train_call import TrainCall

    features.call_class = TrainCall
    wrap_methods(patches)
    # This function is Accelerate's. Replace only Trainer's import of it, so that its other users are unaffected.
    patches.around("skip_first_batches", _skip_first_batches, on=patches.module)


def _skip_first_batches(original: Callable[..., Any], dataloader: Any, *args: Any, **kwargs: Any) -> Any:
    """Keep the epoch's order. transformers 4 sets the epoch before it skips, so it would shuffle as in epoch 0."""
    remaining_loader = original(dataloader, *args, **kwargs)
    if hasattr(dataloader, "iteration") and hasattr(remaining_loader, "set_epoch"):
        remaining_loader.set_epoch(dataloader.iteration)
    return remaining_loader


def install_engine(patches: Patches, _rank: RankContext) -> None:
    from zrun.integrations.hf import driver
    from zrun.state.loaders.worker_pools import get_follower

    wrap_methods(patches)
    patches.around("speed_metrics", _speed_metrics, on=patches.module, optional=True)
    # Install the hooks on loader workers now, because an evaluation may start persistent ones before the training.
    get_follower()
    features.create_loop = partial(driver.create, patches)


def _speed_metrics(original: Callable[..., Any], split: str, start_time: float, *args: Any, **kwargs: Any) -> Any:
    """Add the time of earlier attempts, because the restored steps and tokens cover them too."""
    call = features.calls[-1] if features.calls else None
    if split == "train" and call is not None and call.loop is not None:
        start_time -= call.loop.position.earlier_s
    return original(split, start_time, *args, **kwargs)


def install_retention(patches: Patches, _rank: RankContext) -> None:
    from zrun.integrations.hf import save_adapter

    wrap_methods(patches)
    patches.around("sort_checkpoints", save_adapter.without_extra_saves, optional=True)
    patches.around("Trainer._sorted_checkpoints", save_adapter.without_extra_saves, optional=True)
    features.retention = patches.guard.around(partial(save_adapter.save_keeping_best, patches))
