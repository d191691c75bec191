"""Resumes an unedited Lightning Trainer: from zrun's own state, or else from this job's newest complete checkpoint.

Lightning reaches the hooks in this order:

    _fit                 surrounds the whole call, and keeps its FitCall
    _restore             chooses what to resume from, and replaces the script's `ckpt_path` accordingly
    _restore_callbacks   adapts ModelCheckpoint's loaded state, if its folder has changed
    _note_built          reads the optimizers' settings, before a load overwrites them
    _on_run_start        restores zrun's own state, if that was chosen
    _save_checkpoint     records each checkpoint in the run directory, so that a later attempt finds it

A script may also add zrun's optional ZrunCallback to its Trainer. That callback *seals* each checkpoint with checksums,
and chooses among the sealed checkpoints by itself.
"""

import hashlib
import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches, is_on
from zrun.integrations.lightning import checkpoints, moved_folder
from zrun.restart.models.module import index_module
from zrun.restart.resume.call_description import describe
from zrun.restart.resume.call_matching import Call
from zrun.restart.resume.catalog import Format
from zrun.restart.resume.chooser import Lack
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.guards import TrainingGuards
from zrun.restart.resume.model_changes import ModelChanges
from zrun.restart.resume.optimizer_settings import Built
from zrun.restart.resume.source import choose_source, settle_optimizer_settings
from zrun.restart.script_saves.extra_saves import is_remote
from zrun.watch.rank.context import RankContext, current_rank
from zrun.watch.steps.training import training_of

if TYPE_CHECKING:
    from zrun.integrations.lightning.driver import ManagedLoop

_ARGUMENTS: Final = ("max_epochs", "max_steps", "accumulate_grad_batches", "gradient_clip_val", "limit_train_batches")
"""The trainer's settings that are recorded with a call of `fit`, and compared in a later attempt."""


@dataclass
class FitCall:
    """One call of `fit` on one rank."""

    guards: TrainingGuards = field(default_factory=lambda: TrainingGuards(current_rank()))
    checkpoints: FrameworkCheckpoints | None = None
    """Records and finds the checkpoints that Lightning writes in this call. It is None until `_restore` runs."""
    has_callback: bool = False
    """The Trainer has a ZrunCallback."""
    loop: "ManagedLoop | None" = None
    """Set if zrun saves its own state of this training."""
    restores_zrun_state: bool = False
    """If set, Lightning loads no checkpoint."""
    requested_checkpoint: Any = None
    """The `ckpt_path` that the script has passed to `fit`."""


_running: dict[int, FitCall] = {}
"""The calls of `fit` in progress, by the trainer's id. A trainer holds none, since scripts may copy or pickle it."""


def install(patches: Patches, _rank: RankContext) -> None:
    patches.around("Trainer.fit", _fit)
    patches.around("_CheckpointConnector._restore_modules_and_callbacks", _restore)
    patches.around("_CheckpointConnector.restore_callbacks", _restore_callbacks)
    patches.around("_CheckpointConnector.restore_training_state", _note_built)
    patches.around("_FitLoop.on_run_start", _on_run_start)
    patches.around("Trainer.save_checkpoint", _save_checkpoint)
    patches.around("pl.callbacks.ModelCheckpoint._should_remove_checkpoint", _should_remove_checkpoint)


def fit_of(trainer: Any) -> FitCall:
    """Return the trainer's call of `fit` in progress, or an empty FitCall if there is none."""
    return _running.get(id(trainer)) or FitCall()


def _fit(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    fit = FitCall()
    _running[id(trainer)] = fit
    training = training_of(current_rank())
    training.is_in_fit = True
    try:
        result = original(trainer, *args, **kwargs)
    except Exception as error:
        if fit.checkpoints is not None:
            fit.guards.checkpoints.call(fit.checkpoints.call_failed, error)
        raise
    finally:
        _running.pop(id(trainer), None)
        training.is_in_fit = bool(_running)
        fit.guards.stop_saving = None
        # A `with` block runs even if its guard is disabled.
        if fit.loop is not None:
            with fit.guards.state:
                fit.loop.close()
        if fit.checkpoints is not None:
            with fit.guards.checkpoints:
                fit.checkpoints.close()  # lets go of the model, since the object is kept until the process exits

    if fit.checkpoints is not None:
        fit.guards.checkpoints.call(fit.checkpoints.finish)  # only a call that has returned counts as finished
    return result


def _restore(original: Callable[..., Any], connector: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Every fit calls this once."""
    fit = _running.get(id(getattr(connector, "trainer", None)))
    # Lightning also comes here for `validate` and `test`: outside any fit, or inside one that has already chosen.
    if fit is None or fit.checkpoints is not None:
        return original(connector, *args, **kwargs)
    # ZrunCallback's choice of a checkpoint is collective, and the script has asked for it.
    fit.guards.checkpoints.is_restoring |= fit.has_callback
    # `_choose` gets a wrapper of `original`, which hides its parameters.
    return fit.guards.checkpoints.around(partial(_choose, fit, original))(original, connector, *args, **kwargs)


def _choose(
    fit: FitCall,
    method: Callable[..., Any],
    original: Callable[..., Any],
    connector: Any,
    /,
    checkpoint_path: Any = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Choose what the fit resumes from, and have Lightning's `method` load that, by way of `original`."""
    trainer = connector.trainer
    # Lightning saves neither the generators nor the loader's position. ZrunCallback makes up for both.
    lacks = Lack.NOTHING if fit.has_callback else Lack.POSITION
    checkpoint_format = Format("Lightning", checkpoints.to_candidate, checkpoints.find_defect, lacks=lacks)
    fit.checkpoints = FrameworkCheckpoints(
        lambda: _describe(trainer, checkpoint_path), checkpoint_format, leader=trainer.is_global_zero
    )
    fit.requested_checkpoint = checkpoint_path
    if is_on("lightning-engine"):
        from zrun.integrations.lightning import driver_hooks  # it needs zrun.state

        create = partial(driver_hooks.create, trainer, fit.checkpoints, fit.guards, has_callback=fit.has_callback)
        fit.loop = fit.guards.create_loop(create)
    if fit.loop is not None:
        fit.guards.stop_saving = partial(_stop_saving, fit.checkpoints, fit.loop)
        original = partial(fit.loop.load_checkpoint, original)

    managed = None if fit.loop is None else fit.loop.managed
    # With `sealed`, only zrun's state can be chosen here, and ZrunCallback chooses among the checkpoints later.
    source = choose_source(
        fit.checkpoints, managed, trainer.world_size, sealed=fit.has_callback, resumes_by_itself=bool(checkpoint_path)
    )
    if source.state is not None or source.is_of_job or fit.has_callback:
        fit.guards.restore_begins()
    else:
        fit.guards.training_begins()
    if fit.loop is not None and source.state is not None:
        # zrun's state is chosen, so Lightning gets no checkpoint to load.
        fit.loop.resume_at(source.state, replaces_checkpoint=checkpoint_path is not None)
        fit.restores_zrun_state = True
        return original(connector, None, *args, **kwargs)
    if source.checkpoint is None:
        # Nothing is chosen, so Lightning loads whatever the script has asked for.
        return original(connector, checkpoint_path, *args, **kwargs)

    # One of this job's checkpoints is chosen, and replaces the script's `ckpt_path`.
    bound = inspect.signature(method).bind(connector, source.checkpoint, *args, **kwargs)
    if "weights_only" in bound.signature.parameters and bound.arguments.get("weights_only") is None:
        bound.arguments["weights_only"] = False  # this job wrote the file, and hyperparameters may be any objects
    return original(*bound.args, **bound.kwargs)


def _stop_saving(fit_checkpoints: FrameworkCheckpoints, loop: "ManagedLoop") -> None:
    fit_checkpoints.get_sample_position = None
    loop.managed.close()


def _restore_callbacks(original: Callable[..., Any], connector: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Let each ModelCheckpoint keep its ranking of the best checkpoints.

    Lightning discards the ranking if the callback's folder has changed, as from `version_0` to `version_1`. But a
    checkpoint that zrun has chosen is of this same training, so its ranking still holds.
    """
    trainer: Any = getattr(connector, "trainer", None)
    with Guard("keeping of the best checkpoints", current_rank().warn):
        fit = fit_of(trainer)
        is_chosen_by_zrun = fit.checkpoints is not None and str(trainer.ckpt_path) != str(fit.requested_checkpoint)
        if is_chosen_by_zrun:
            states = connector._loaded_checkpoint.get("callbacks") or {}  # noqa: SLF001 - it has no public name
            for callback in filter(moved_folder.is_model_checkpoint, trainer.callbacks):
                if callback.state_key in states:
                    states[callback.state_key] = moved_folder.carry_over(trainer, callback, states[callback.state_key])
    return original(connector, *args, **kwargs)


def _note_built(original: Callable[..., Any], connector: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Every fit calls this, also without a checkpoint. DeepSpeed has loaded its optimizer by then."""
    trainer: Any = getattr(connector, "trainer", None)
    with Guard("the check of the optimizer's settings", current_rank().warn):
        fit = fit_of(trainer)
        if fit.checkpoints is not None and type(trainer.strategy.model).__name__ != "DeepSpeedEngine":
            schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
            built = Built.of(trainer.optimizers, schedulers, partial(_get_global_batch, trainer))
            fit.checkpoints.optimizer_settings.built = built
    return original(connector, *args, **kwargs)


def _get_global_batch(trainer: Any) -> int:
    batch_size = getattr(trainer.train_dataloader, "batch_size", None)
    samples = batch_size if isinstance(batch_size, int) else 1
    return int(samples * trainer.accumulate_grad_batches * trainer.world_size)


def _save_checkpoint(original: Callable[..., Any], trainer: Any, /, filepath: Any, *args: Any, **kwargs: Any) -> Any:
    """Record the save for later attempts, unless it has only the weights, from which no fit can resume."""
    fit = fit_of(trainer)
    weights_only = args[0] if args else kwargs.get("weights_only")
    if fit.loop is not None:
        # This keeps the position in the data, which Lightning's checkpoint lacks.
        fit.loop.guard.call(fit.loop.framework_saves)
    save = partial(original, trainer, filepath, *args, **kwargs)
    if fit.checkpoints is None or weights_only:
        return save()
    return fit.guards.checkpoints.around(partial(_record_save, fit.checkpoints, trainer, filepath))(save)


def _record_save(fit_checkpoints: FrameworkCheckpoints, trainer: Any, filepath: Any, save: Callable[[], Any]) -> Any:
    remote = is_remote(filepath)
    path = filepath if remote else Path(filepath).absolute()
    # A save in the trainer's checkpoint folder is `lasting`, and makes zrun's extra saves needless. A save anywhere
    # else may be a temporary file of the script's.
    lasting = not remote and checkpoints.is_in_checkpoint_dir(trainer, path)
    with fit_checkpoints.saving(lambda: str(path), trainer.global_step, lasting=lasting):
        return save()


def _should_remove_checkpoint(original: Callable[..., bool], callback: Any, /, *args: Any, **kwargs: Any) -> bool:
    """Keep the checkpoint from which the job has started.

    Lightning spares only the checkpoint that it has loaded, and after a restart that is not the starting one.
    """
    # `previous` is the checkpoint that Lightning is about to delete.
    arguments = dict(zip(("trainer", "previous"), args, strict=False)) | kwargs
    fit_checkpoints = fit_of(arguments.get("trainer")).checkpoints
    is_start = fit_checkpoints is not None and Path(arguments["previous"]).resolve() in fit_checkpoints.starting_points
    return not is_start and original(callback, *args, **kwargs)


def _on_run_start(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Start following the training, after the `on_train_start` hooks, which may freeze modules."""
    fit = fit_of(getattr(loop, "trainer", None))
    # This comes before the hooks, so that a rate which they set is not scaled. It needs the loader, for the batch.
    if fit.checkpoints is not None and not fit.restores_zrun_state:
        path = None if loop.trainer.ckpt_path is None else str(loop.trainer.ckpt_path)
        fit.guards.checkpoints.call(settle_optimizer_settings, fit.checkpoints, path, loop.trainer.world_size)
    result = original(loop, *args, **kwargs)
    if fit.checkpoints is not None:
        fit.guards.checkpoints.call(fit.checkpoints.optimizer_settings.report)
        fit.guards.checkpoints.call(
            fit.checkpoints.track_model, lambda: model_changes(loop.trainer), loop.trainer.optimizers
        )
    if fit.loop is not None:
        fit.loop.guard.call(fit.loop.restore)
    # A loop's restore goes on until the first batch.
    if fit.loop is None or not fit.loop.guard.call(fit.loop.is_needed):
        fit.guards.training_begins()
    return result


def model_changes(trainer: Any) -> ModelChanges:
    """Return a tracker of the flags and buffers that change in training, and that Lightning does not save."""

    @contextmanager
    def training_mode() -> Iterator[None]:
        """ModelCheckpoint may save at the end of a validation, before Lightning has left evaluation mode."""
        modes = [(module, module.training) for module in trainer.lightning_module.modules()]
        if trainer.validating:
            trainer.fit_loop.epoch_loop.val_loop._module_mode.restore(trainer.lightning_module)  # noqa: SLF001
        try:
            yield
        finally:
            for module, mode in modes:
                module.training = mode

    return ModelChanges(trainer.strategy.model, trainer.optimizers, training_mode)


def _describe(trainer: Any, requested: Any) -> Call:
    """Describe this call of `fit`, so that a later attempt can recognize it."""
    module = trainer.lightning_module
    # A logger takes a new version number at each start, so that number must not identify the call.
    directory = re.sub(r"/version_\d+/", "/version_N/", str(checkpoints.search_dirs(trainer)[0]))
    rates = [
        value for name in ("lr", "learning_rate") if isinstance(value := getattr(module.hparams, name, None), float)
    ]
    arguments = {name: getattr(trainer, name, None) for name in _ARGUMENTS}
    hyperparameters = {"hparams": module.hparams, "datamodule": getattr(trainer.datamodule, "hparams", None)}
    call = describe(directory, module, rates, requested, arguments | hyperparameters)
    if getattr(trainer.strategy, "strategy_name", None) == "fsdp":
        # Lightning restores after FSDP1 has replaced the parameters with this rank's flat shards.
        with Guard("the resume on another number of ranks", current_rank().warn):
            call = replace(call, whole_shapes=_digest_whole_shapes(trainer.strategy.model))
    return call


def _digest_whole_shapes(model: Any) -> str:
    """Digest the shapes that the parameters have unsharded, which are the same for any number of ranks."""
    index = index_module(model)
    shapes = sorted((name, index.describe(parameter)[0]) for name, parameter in index.parameters.items())
    return hashlib.sha256(repr(shapes).encode()).hexdigest()[:16]
