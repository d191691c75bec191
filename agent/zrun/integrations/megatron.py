"""Reports the steps, phases and losses of Megatron-LM's training loop. megatron_saves.py has it save on request.

The hooks are on these functions of Megatron's training module, which is named `training` here:

    train                            runs the loop, and after each update calls:
        training_log                 with the step's losses
        evaluate                     if an evaluation is due
        checkpoint_and_decide_exit   which calls `save_checkpoint_and_time` if a save is due
"""

import inspect
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from zrun.core.guard import Guard
from zrun.core.hooks.layers import Layer, layers_in_use
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Phase
from zrun.integrations.logged import LoggedValues
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.program import ProgramSteps

if TYPE_CHECKING:
    from zrun.integrations.megatron_saves import MegatronSaves


class _Loop:
    """One call of Megatron's `train`. In a job that is only watched, `saves` is None, and `steps` reports the steps."""

    def __init__(self, rank: RankContext, training: Any) -> None:
        args = training.get_args()
        self.steps = ProgramSteps(rank, args.iteration, args.train_iters)
        self.saves: MegatronSaves | None = None
        if Layer.RESTART in layers_in_use(rank.settings.disable_hooks, observe=rank.settings.observe):
            from zrun.integrations import megatron_saves

            self.saves = megatron_saves.MegatronSaves(training)
        self.scope = self.steps if self.saves is None else self.saves.requests
        """The context manager that tells zrun when the training begins and ends."""

    def after_step(self, decide: Callable[..., bool], arguments: dict[str, Any]) -> bool:
        """Complete a step, in which `decide` is Megatron's `checkpoint_and_decide_exit`. Return whether to exit."""
        if self.saves is not None:
            return self.saves.after_step(decide, arguments)
        return self.steps.step_done(arguments["iteration"], partial(decide, **arguments))


def _report_stage(rank: RankContext, training: Any) -> None:
    """Tell the agent this rank's pipeline stage."""
    with Guard("reporting the pipeline stage", rank.warn):
        # `mpu` holds Megatron's global process groups. A program that passes its groups around never initializes it.
        mpu = training.mpu
        if mpu.model_parallel_is_initialized() and mpu.get_pipeline_model_parallel_world_size() > 1:
            rank.note(RankEventKind.PIPELINE_STAGE, index=int(mpu.get_pipeline_model_parallel_rank()))


def install(patches: Patches, rank: RankContext) -> None:
    """Hook Megatron's training module.

    Raises TypeError if Megatron's functions no longer take the arguments that this relies on.
    """
    training = patches.module
    logged_values = LoggedValues(patches, rank)
    observers = logged_values.observers
    # This holds the loop during `train`, and is empty otherwise.
    running = list[_Loop]()

    decide_signature = inspect.signature(training.checkpoint_and_decide_exit)
    save_signature = inspect.signature(training.save_checkpoint_and_time)
    log_signature = inspect.signature(training.training_log)
    # To save on request, zrun calls `save_checkpoint_and_time` with the arguments of `checkpoint_and_decide_exit`.
    # This trial raises TypeError now if it would not accept them.
    save_signature.bind(**dict.fromkeys({*decide_signature.parameters, "iteration"}))

    def train(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        # The guard turns an error in `_Loop` into a warning and None. Megatron then trains without zrun's loop.
        if (loop := observers.guard.wrap(_Loop)(rank, training)) is None:
            return original(*args, **kwargs)
        _report_stage(rank, training)
        running[:] = [loop]
        try:
            with loop.scope:
                return original(*args, **kwargs)
        finally:
            running.clear()

    def decide(original: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
        if not running:
            return original(*args, **kwargs)
        return running[0].after_step(original, decide_signature.bind(*args, **kwargs).arguments)

    def after_save(*args: Any, **kwargs: Any) -> None:
        if running and running[0].saves is not None:
            running[0].saves.saved(save_signature.bind(*args, **kwargs).arguments)

    def before_log(*args: Any, **kwargs: Any) -> None:
        """End the step, and record the last rank's values. It is in the last pipeline stage, which has the losses."""
        arguments = log_signature.bind(*args, **kwargs).arguments
        observers.framework_steps.on_step_end(arguments["iteration"])
        losses = {"loss" if name == "lm loss" else name: loss for name, loss in arguments["loss_dict"].items()}
        other_values = {name: arguments.get(name) for name in ("learning_rate", "grad_norm")}
        logged_values.log(arguments["iteration"], losses | other_values, source=rank.world_size - 1)

    patches.around("train", train)
    patches.around("checkpoint_and_decide_exit", decide)
    observers.observe("training_log", before=before_log)
    observers.observe("save_checkpoint_and_time", after=after_save)
    observers.as_phase("save_checkpoint_and_time", Phase.SAVE)
    observers.as_phase("evaluate", Phase.EVAL)
