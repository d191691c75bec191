"""Creates a `ManagedLoop` for each call of `fit` whose state zrun can save, and routes Lightning's calls to it."""

from collections.abc import Callable
from functools import partial
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.integrations.lightning.data_position import DataPosition
from zrun.integrations.lightning.driver import ManagedLoop, running_loops
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.guards import TrainingGuards
from zrun.restart.script_saves import room
from zrun.state.resume.managed_state import ManagedTraining
from zrun.state.tensors import allowance
from zrun.watch.rank.context import RankContext

_installed: list[Patches] = []
"""One entry for each package that has the hooks: `lightning.pytorch`, `pytorch_lightning` or both."""


def install(patches: Patches, _rank: RankContext) -> None:
    """Install the hooks that only ManagedLoop needs. fit_call.py wraps the start of the loop and the saves."""
    for target, method in (
        ("_CheckpointConnector.restore_model", ManagedLoop.load),
        ("_CheckpointConnector.restore_datamodule", ManagedLoop.load),
        ("_CheckpointConnector.restore_callbacks", ManagedLoop.load),
        ("_CheckpointConnector.restore_training_state", ManagedLoop.load_training),
        ("Trainer._run_stage", ManagedLoop.run),
        ("_FitLoop.on_advance_start", ManagedLoop.begin_epoch),
        ("_FitLoop.on_run_end", ManagedLoop.end),
        ("_TrainingEpochLoop.advance", ManagedLoop.advance),
    ):
        patches.around(target, partial(_dispatch, method))
    patches.around("pl.loops.fetchers._PrefetchDataFetcher.__iter__", partial(_fetch, DataPosition.begin_epoch))
    patches.around("pl.loops.fetchers._PrefetchDataFetcher.__next__", partial(_fetch, DataPosition.read))
    patches.around("pl.plugins.io.TorchCheckpointIO.save_checkpoint", _write, optional=True)
    _installed.append(patches)


def _dispatch(
    method: Callable[..., Any], original: Callable[..., Any], owner: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Pass a call of Lightning's to that `method` of its trainer's ManagedLoop, or else just make the call.

    `owner` is the trainer or one of its parts. A loop `is_needed` while zrun saves its state or has a resume to handle.
    """
    for loop in running_loops:
        if loop.trainer is getattr(owner, "trainer", owner) and loop.guard.call(loop.is_needed):
            return loop.guard.around(partial(method, loop))(partial(original, owner, *args, **kwargs))
    return original(owner, *args, **kwargs)


def _fetch(method: Callable[..., Any], original: Callable[..., Any], fetcher: Any) -> Any:
    """Do as `_dispatch` does, for the fetcher of a loop's training data."""
    for loop in running_loops:
        if not loop.guard.call(loop.data.should_handle_fetcher, fetcher):
            continue
        if loop.guard.call(loop.is_needed):
            return loop.guard.around(partial(method, loop.data))(partial(original, fetcher))
        if method is DataPosition.begin_epoch:
            # zrun no longer saves this loop. Its earlier seek in a stream must not affect the epoch that begins now.
            loop.guard.call(loop.data.end_pass)
    return original(fetcher)


def _write(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Write Lightning's checkpoint. If the disk is full and zrun can free some of its own space, write it again."""
    return room.retry_if_disk_full(partial(original, *args, **kwargs))


def create(
    trainer: Any, files: FrameworkCheckpoints, guards: TrainingGuards, *, has_callback: bool
) -> ManagedLoop | None:
    """Return the loop of this call of `fit`, or None if zrun keeps no state of it."""
    if not any(isinstance(trainer, patches.module.Trainer) for patches in _installed):
        return None  # this trainer's package lacks the hooks, so a ManagedLoop would get no calls
    managed = ManagedTraining(files, trainer.world_size)
    if not managed.active:
        return None
    # Tell zrun's memory budget whether Lightning's saves gather the optimizer's state on a host.
    allowance.expect_saves(in_shards=_saves_shards(trainer.strategy))
    if (obstacle := _find_obstacle(trainer)) is not None:
        managed.step_aside(obstacle)
        return None
    return ManagedLoop(trainer, managed, files, guards, has_callback=has_callback)


def _saves_shards(strategy: Any) -> bool:
    """Read the setting of DeepSpeedStrategy, FSDPStrategy or ModelParallelStrategy."""
    return (
        getattr(strategy, "strategy_name", None) == "deepspeed"
        or getattr(strategy, "_state_dict_type", None) == "sharded"
        or bool(getattr(strategy, "_save_distributed_checkpoint", False))
    )


def _find_obstacle(trainer: Any) -> str | None:
    """Return why zrun cannot save this trainer's state, or None if it can."""
    step = trainer.lightning_module.training_step
    code = getattr(getattr(step, "__wrapped__", step), "__code__", None)
    if code is not None and "dataloader_iter" in code.co_varnames[: code.co_argcount]:
        return "training_step reads its batches itself"
    if trainer.strategy.root_device.type == "xla":
        return "XLA devices are not supported"
    loops = (trainer.fit_loop, trainer.fit_loop.epoch_loop)
    if [type(loop).__name__ for loop in loops] != ["_FitLoop", "_TrainingEpochLoop"]:
        return "the trainer has its own training loop"
    return None
