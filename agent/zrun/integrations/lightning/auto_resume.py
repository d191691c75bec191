"""Resumes an unedited Lightning Trainer from the newest complete checkpoint that this job wrote."""

import inspect
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from zrun.integrations.lightning import checkpoints
from zrun.integrations.resume.automatic import AutoResume, describe
from zrun.integrations.resume.call_matching import Call
from zrun.integrations.resume.model_changes import ModelChanges

_running: dict[int, AutoResume | None] = {}
"""By the id of the trainer, which scripts may copy or pickle. None until the processes are connected."""


def earlier_checkpoints(trainer: Any) -> list[Path]:
    auto = _running.get(id(trainer))
    return auto.paths if auto is not None else []


def fit(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Wraps `Trainer.fit`."""
    _running[id(trainer)] = None
    try:
        result = original(trainer, *args, **kwargs)
    finally:
        auto = _running.pop(id(trainer), None)
    if auto is not None:
        auto.finish()
    return result


def restore(
    original: Callable[..., Any], connector: Any, checkpoint_path: Any = None, *args: Any, **kwargs: Any
) -> Any:
    """Wraps `_CheckpointConnector._restore_modules_and_callbacks`, which every fit calls once."""
    trainer: Any = getattr(connector, "trainer", None)
    if id(trainer) not in _running or _running[id(trainer)] is not None:
        return original(connector, checkpoint_path, *args, **kwargs)
    auto = AutoResume(lambda: _describe(trainer, checkpoint_path), leader=trainer.is_global_zero)
    _running[id(trainer)] = auto
    exact = "resume_start" in vars(connector)  # ZrunCallback chooses among its sealed checkpoints
    path = None if exact else auto.choose([checkpoints.find_defect], trainer.world_size)
    if path is None:
        return original(connector, checkpoint_path, *args, **kwargs)
    bound = inspect.signature(original).bind(connector, path, *args, **kwargs)
    if "weights_only" in bound.signature.parameters and bound.arguments.get("weights_only") is None:
        bound.arguments["weights_only"] = False  # this job wrote the file, and hyperparameters may be any objects
    return original(*bound.args, **bound.kwargs)


def save_checkpoint(original: Callable[..., Any], trainer: Any, /, filepath: Any, *args: Any, **kwargs: Any) -> Any:
    """Wraps `Trainer.save_checkpoint`."""
    auto, weights_only = _running.get(id(trainer)), args[0] if args else kwargs.get("weights_only")
    if auto is None or weights_only:
        return original(trainer, filepath, *args, **kwargs)
    with auto.saving(lambda: str(filepath if checkpoints.is_remote(filepath) else Path(filepath).absolute())):
        return original(trainer, filepath, *args, **kwargs)


def on_run_start(original: Callable[..., Any], loop: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Wraps `_FitLoop.on_run_start`, which calls the `on_train_start` hooks. Those may freeze modules."""
    result = original(loop, *args, **kwargs)
    if (auto := _running.get(id(getattr(loop, "trainer", None)))) is not None:
        auto.track_model(lambda: model_changes(loop.trainer))
    return result


def model_changes(trainer: Any) -> ModelChanges:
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
    module = trainer.lightning_module
    directory = re.sub(r"/version_\d+/", "/version_N/", str(checkpoints.search_dirs(trainer)[0]))
    rates = [
        value for name in ("lr", "learning_rate") if isinstance(value := getattr(module.hparams, name, None), float)
    ]
    return describe(directory, module, rates, requested)
