"""Resumes a transformers Trainer from this job's newest state: zrun's own, or else Trainer's checkpoint.

`Trainer.train` has one wrapper, which leaves the choice among Trainer's checkpoints to a ZrunCallback if there is one.
"""

import functools
import importlib
import json
import math
import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core.hooks.patches import Patches, is_on
from zrun.integrations.hf import checkpoints, driver, loop_state
from zrun.integrations.hf.driver import ManagedLoop
from zrun.training.attributes.model_changes import ModelChanges
from zrun.training.resume.call_matching import Call
from zrun.training.resume.chooser import inspected, select
from zrun.training.resume.framework_checkpoints import Format, FrameworkCheckpoints, describe
from zrun.training.verify.verification import verifier_of
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext, current_rank

_EARLY_STOPPING: Final = "EarlyStoppingCallback"


class ResumingCallback(ABC):
    """A callback that chooses the checkpoint itself."""

    @abstractmethod
    def _resuming(self, trainer: Any, argument: Any, earlier: list[Path]) -> AbstractContextManager[Any]:
        """Surround `train`, and yield its `resume_from_checkpoint`. `earlier` has this job's checkpoints."""

    @abstractmethod
    def _share_with(self, loop: ManagedLoop, *, resumed: bool) -> None:
        """The engine follows this training too. If it has `resumed` it, the chosen checkpoint is not loaded."""


@dataclass(eq=False)
class _Training:
    trainer: Any
    auto: FrameworkCheckpoints
    resume: Any = None
    """The `resume_from_checkpoint` that Trainer got."""
    epochs: int | None = None
    """The number of epochs, if Trainer was told that there are none."""


_running: list[_Training] = []
"""The calls of `train` in progress. Nothing is stored on a trainer, because scripts copy and pickle it."""


def install(patches: Patches, _rank: RankContext) -> None:
    wrap_train(patches)
    patches.around("Trainer._save_checkpoint", _save_checkpoint)
    patches.around("Trainer._load_from_checkpoint", _load_from_checkpoint)


def wrap_train(patches: Patches) -> None:
    """Install the hooks that ZrunCallback needs too."""
    patches.around("Trainer.train", _train)
    patches.around("Trainer.set_initial_training_values", _set_initial_training_values)
    patches.around("CallbackHandler.on_train_begin", _on_train_begin)
    patches.around("skip_first_batches", _skip_first_batches, on=patches.module)  # not for Accelerate's other users


def _train(
    original: Callable[..., Any], trainer: Any, /, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any
) -> Any:
    requested = resume_from_checkpoint
    if isinstance(requested, os.PathLike):
        requested = os.fspath(requested)

    def call() -> Call:
        path = requested if isinstance(requested, str) else None
        arguments = trainer.args
        return describe(
            Path(arguments.output_dir).absolute(), trainer.model, arguments.learning_rate, path, vars(arguments)
        )

    automatic = is_on("trainer-resume")
    leader = automatic and getattr(trainer.args, "process_index", 0) == 0
    auto = FrameworkCheckpoints(call, _format(trainer.args.world_size), leader=leader)
    callback = next((one for one in trainer.callback_handler.callbacks if isinstance(one, ResumingCallback)), None)
    searching = getattr(trainer, "hp_search_backend", None) is not None
    automatic = automatic and requested is not False and not searching
    with ExitStack() as stack:
        stack.callback(auto.close)
        own_state, resume = None, requested
        if (loop := driver.create(trainer, auto) if automatic else None) is not None:
            stack.callback(loop.close)
            own_state = loop.find()
        if callback is not None and is_on("trainer-callback"):
            resume = stack.enter_context(callback._resuming(trainer, requested, auto.paths))  # noqa: SLF001 - hidden
            if loop is not None:
                callback._share_with(loop, resumed=own_state is not None)  # noqa: SLF001 - hidden from the user
        elif automatic and own_state is None:
            resume = _checkpoint_for(trainer, auto, requested)
        if own_state is None and isinstance(resume, str):
            auto.report_omissions(resume)
        _running.append(training := _Training(trainer, auto, None if own_state else resume))
        stack.callback(_running.remove, training)
        result = original(trainer, own_state or resume, *args, **kwargs)
    auto.finish()
    return result


def _training_of(trainer: Any) -> _Training | None:
    return next((training for training in _running if training.trainer is trainer), None)


def _format(world_size: int) -> Format:
    """Trainer tolerates a missing RNG state."""
    return Format(
        "Trainer",
        checkpoints.to_candidate,
        functools.partial(checkpoints.find_defect, world_size=world_size),
        is_usable=lambda folder: checkpoints.find_defect(folder, 0) is None,
        last_file=checkpoints.STATE,
    )


def _checkpoint_for(trainer: Any, auto: FrameworkCheckpoints, requested: Any) -> Any:
    """Return the value for `resume_from_checkpoint`. Collective."""
    if (path := auto.resume(trainer.args.world_size)) is not None:
        restore_callback_states(trainer)
        return path
    return (
        Guard("checkpoint validation", current_rank().warn).wrap(_older_if_incomplete)(trainer.args, requested)
        or requested
    )


def restore_callback_states(trainer: Any) -> None:
    """Otherwise early stopping forgets how much of its patience is used."""
    if any(callable(getattr(callback, "state", None)) for callback in trainer.callback_handler.callbacks):
        trainer.args.restore_callback_states_from_checkpoint = True


def _older_if_incomplete(args: Any, requested: Any) -> str | None:
    """Return an older checkpoint of the output directory if the requested one is incomplete."""
    rank, output, named = current_rank(), Path(args.output_dir).absolute(), isinstance(requested, str)
    if rank.heartbeat is None or not requested or (named and Path(requested).absolute().parent != output):
        return None
    limit = checkpoints.to_candidate(Path(requested)).step if named else math.inf
    candidates = checkpoints.list_checkpoints(output)
    request = [candidate.path for candidate in candidates if candidate.step <= limit]
    chosen = select(candidates, request, functools.partial(inspected, _format(args.world_size).find_defect))
    if chosen.path is None or not chosen.skipped:
        return None
    if rank.rank == 0:
        reasons = "; ".join(f"{Path(skipped['path']).name}: {skipped['reason']}" for skipped in chosen.skipped)
        rank.warn(f"{reasons}: Trainer resumes from {chosen.path.name}")
    return str(chosen.path)


def model_changes(trainer: Any) -> ModelChanges:
    return ModelChanges(trainer.model_wrapped, [trainer.optimizer], training_mode=None)


def _on_train_begin(original: Callable[..., Any], handler: Any, /, *args: Any, **kwargs: Any) -> Any:
    training = next((one for one in _running if one.trainer.callback_handler is handler), None)
    if training is not None and training.epochs is not None:
        training.trainer.state.num_train_epochs = training.epochs
    if training is not None:  # the callbacks must see the repaired weights
        verifier_of(current_rank()).use_model(training.trainer.model_wrapped)
    control = original(handler, *args, **kwargs)
    if training is not None:
        training.auto.track_model(functools.partial(model_changes, training.trainer), [training.trainer.optimizer])
        with Guard("tracking of further models", current_rank().warn):
            training.auto.omitted = loop_state.watch_models(training.trainer)
    return control


def _save_checkpoint(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    if (training := _training_of(trainer)) is None:
        return original(trainer, *args, **kwargs)
    with training.auto.saving(lambda: str(checkpoints.folder_of(trainer.args, trainer.state.global_step))):
        return original(trainer, *args, **kwargs)


def _load_from_checkpoint(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Trainer saves an adapter that was added with `add_adapter`, but cannot load it."""
    training = _training_of(trainer)
    folder = Path(training.resume) if training is not None and isinstance(training.resume, str) else None
    in_place = vars(trainer.model).get("_hf_peft_config_loaded") and not trainer.is_fsdp_enabled
    if folder is None or not in_place or current_rank().attempt < 2 or not checkpoints.has_only_adapter(folder):
        return original(trainer, *args, **kwargs)
    weights = importlib.import_module("safetensors.torch").load_file(folder / checkpoints.ADAPTER)
    weights = {name.removeprefix("base_model.model."): tensor for name, tensor in weights.items()}
    return importlib.import_module("peft").set_peft_model_state_dict(
        trainer.model, weights, trainer.model.active_adapters()[0]
    )


def _skip_first_batches(original: Callable[..., Any], dataloader: Any, *args: Any, **kwargs: Any) -> Any:
    """transformers 4 sets the epoch before it skips, so the new loader would shuffle as in epoch 0."""
    rest = original(dataloader, *args, **kwargs)
    if hasattr(dataloader, "iteration") and hasattr(rest, "set_epoch"):
        rest.set_epoch(dataloader.iteration)
    return rest


def _set_initial_training_values(original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Trainer checks its limits only after a step, so it would train further from its final checkpoint.

    The values begin with the number of epochs and end with the number of steps.
    """
    values, training, rank = original(trainer, *args, **kwargs), _training_of(trainer), current_rank()
    if training is not None and training.resume and rank.attempt > 1:
        with Guard("the check for a finished training", rank.warn):
            if _is_finished(trainer, training.resume, max_steps=values[-1]):
                training.epochs = values[0]
                return (0, *values[1:])
    return values


def _is_finished(trainer: Any, resume: Any, max_steps: int) -> bool:
    """Read it from the checkpoint, whose state Trainer has not loaded yet."""
    folder = checkpoints.list_checkpoints(Path(trainer.args.output_dir))[0].path if resume is True else Path(resume)
    if not (folder / checkpoints.STATE).is_file():
        return False  # only weights
    state = json.loads((folder / checkpoints.STATE).read_bytes())
    if state["global_step"] >= max_steps:
        return True
    stops_early = any(type(one).__name__ == _EARLY_STOPPING for one in trainer.callback_handler.callbacks)
    if not (stops_early and trainer.args.restore_callback_states_from_checkpoint):
        return False
    saved = (state.get("stateful_callbacks") or {}).get(_EARLY_STOPPING, [])
    return any(
        one["attributes"]["early_stopping_patience_counter"] >= one["args"]["early_stopping_patience"] > 0
        for one in (saved if isinstance(saved, list) else [saved])
    )
