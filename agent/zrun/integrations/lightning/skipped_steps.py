"""Keeps a quarantined step out of Lightning's computation, and weights with a bad loss out of its checkpoints."""

from collections.abc import Callable
from functools import partial
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.integrations.bad_losses import BadLosses, bad_losses_of
from zrun.integrations.bad_steps import ONLY_STEP, BadSteps, bad_steps_of
from zrun.integrations.deepspeed import count_skipped_step
from zrun.watch.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    steps = bad_steps_of(rank)
    target = "pl.loops.optimization.automatic._AutomaticOptimization.run"
    patches.around(target, partial(_run, steps), optional=steps.is_optional)
    if rank.settings.on_bad_loss != "off":
        patches.around("Trainer.save_checkpoint", partial(_save_checkpoint, bad_losses_of(rank)))


def find_obstacle(trainer: Any) -> str | None:
    """Return why this trainer cannot leave out a step, if it cannot."""
    if not trainer.lightning_module.automatic_optimization:
        return "the module steps its optimizers itself"
    if type(trainer.fit_loop._data_fetcher).__name__ == "_DataLoaderIterDataFetcher":  # noqa: SLF001
        return "the module reads its batches itself"
    has_one_step = trainer.max_epochs == 1 and trainer.num_training_batches <= trainer.accumulate_grad_batches
    if has_one_step or trainer.max_steps == 1:
        return ONLY_STEP
    return None


def _run(steps: BadSteps, original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Wrap the passes and the update of one batch. A skipped step is only counted, and callbacks get a loss of 0."""
    trainer = loop.trainer
    device = trainer.strategy.root_device
    if not steps.skips():
        return steps.run_marking_errors(partial(original, loop, *args, **kwargs), device)

    if not trainer.fit_loop._should_accumulate():  # noqa: SLF001 - no public equivalent
        loop.optim_progress.optimizer.step.increment_ready()
        loop.optim_progress.optimizer.step.increment_completed()
        if type(trainer.strategy.model).__name__ == "DeepSpeedEngine":
            count_skipped_step(trainer.strategy.model)
    return {"loss": steps.leave_out(device)}


def _save_checkpoint(losses: BadLosses, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """A callback that saves at an exception would write the bad weights, and a restart would resume from them."""
    return None if losses.has_failed else original(*args, **kwargs)
