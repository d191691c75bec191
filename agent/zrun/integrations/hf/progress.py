"""Tracks the steps of transformers.Trainer and its subclasses, and reports evaluation and saves as phases.

It wraps the callback handler, so the script's list of callbacks is unchanged.
"""

import functools
from types import ModuleType
from typing import Any

from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.hf import auto_resume
from zrun.integrations.hf import callback as hf
from zrun.integrations.methods import MethodHooks
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.step_count import StepCounter


def follow(module: ModuleType, rank: RankContext, steps: StepCounter) -> None:
    methods = MethodHooks(rank, steps, "Trainer tracking")
    hf.follow(module.Trainer)
    trainer, events = module.Trainer, module.CallbackHandler

    def begin(trainer: Any, *_: Any, **__: Any) -> None:
        steps.begun(trainer.state.global_step + 1)

    def training(_: Any, __: Any, state: Any, *___: Any, **____: Any) -> None:
        steps.training(state.global_step, state.max_steps)

    def begun(_: Any, __: Any, state: Any, *___: Any, **____: Any) -> None:
        steps.begun(state.global_step + 1)

    def completed(_: Any, __: Any, state: Any, *___: Any, **____: Any) -> None:
        steps.completed(state.global_step)

    def moved(*_: Any, **__: Any) -> None:
        rank.progressed()

    methods.around(events, "on_train_begin", auto_resume.on_train_begin)
    methods.around(trainer, "_save_checkpoint", auto_resume.save_checkpoint)
    methods.around(trainer, "_run_epoch", functools.partial(auto_resume.run_epoch, methods.guard))
    methods.observe(trainer, "get_batch_samples", before=begin)  # reads the batches of one step
    methods.observe(events, "on_train_begin", after=training)
    methods.observe(events, "on_step_begin", before=begun)
    methods.observe(events, "on_step_end", before=completed)
    methods.observe(events, "on_substep_end", before=moved)
    methods.observe(events, "on_prediction_step", before=moved)
    methods.observe(events, "on_train_end", after=lambda *_, **__: steps.trained())
    for name in ("_evaluate", "evaluate", "predict"):
        methods.as_phase(trainer, name, Phase.EVAL)
    for name in ("_save_checkpoint", "save_model"):
        methods.as_phase(trainer, name, Phase.SAVE)
    methods.as_phase(trainer, "_load_best_model", Phase.OWN, "load best model")
    methods.as_phase(trainer, "push_to_hub", Phase.OWN, "push to hub")
