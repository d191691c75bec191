"""Tracks the steps and logged values of transformers.Trainer and its subclasses, and their phases.

It wraps the callback handler, so the script's list of callbacks is unchanged.
"""

from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.logged import LoggedValues
from zrun.integrations.observers import Observers
from zrun.worker.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    observers = Observers(patches, rank)
    steps = observers.steps

    def begin(trainer: Any, *_: Any, **__: Any) -> None:
        steps.begun(trainer.state.global_step + 1)

    def training(_: Any, __: Any, state: Any, *___: Any, **____: Any) -> None:
        steps.training(state.global_step, state.max_steps)

    def begun(_: Any, __: Any, state: Any, *___: Any, **____: Any) -> None:
        steps.begun(state.global_step + 1)

    def completed(_: Any, __: Any, state: Any, *___: Any, **____: Any) -> None:
        steps.completed(state.global_step)

    def progressed(*_: Any, **__: Any) -> None:
        rank.progressed()

    observers.observe("Trainer.get_batch_samples", before=begin)  # reads the batches of one step
    observers.observe("CallbackHandler.on_train_begin", after=training)
    observers.observe("CallbackHandler.on_step_begin", before=begun)
    observers.observe("CallbackHandler.on_step_end", before=completed)
    observers.observe("CallbackHandler.on_substep_end", before=progressed)
    observers.observe("CallbackHandler.on_prediction_step", before=progressed)
    observers.observe("CallbackHandler.on_train_end", after=lambda *_, **__: steps.trained())
    for name in ("_evaluate", "evaluate", "predict"):
        observers.as_phase(f"Trainer.{name}", Phase.EVAL)
    for name in ("_save_checkpoint", "save_model"):
        observers.as_phase(f"Trainer.{name}", Phase.SAVE)
    observers.as_phase("Trainer._load_best_model", Phase.OWN, "load best model")
    observers.as_phase("Trainer.push_to_hub", Phase.OWN, "push to hub")


def install_metrics(patches: Patches, rank: RankContext) -> None:
    """Also watch each step's loss: Trainer logs the recent average for a non-finite one (`logging_nan_inf_filter`)."""
    values = LoggedValues(patches, rank, hides_bad_loss=True)

    def logged(_: Any, args: Any, state: Any, control: Any, logs: Any, **__: Any) -> None:  # noqa: ARG001
        values.log(state.global_step, logs or {})

    values.observers.observe("CallbackHandler.on_log", before=logged)
    values.observers.observe("CallbackHandler.on_train_end", before=values.finish)
    values.watch_steps("Trainer.training_step", lambda trainer: trainer.state.global_step)
