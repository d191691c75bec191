"""One call of `Trainer.train`, which resumes from this job's newest state: zrun's own, or else Trainer's checkpoint.

hooks.py creates a TrainCall, and calls these methods as Trainer proceeds:

    running              around the whole of `train`, to replace its argument `resume_from_checkpoint`
    plan                 when Trainer has computed its numbers of epochs and steps
    model_loaded         before the callbacks' `on_train_begin`
    track_models         after it
    first_batches_read   before the first step is computed
    record_save          around the writing of each checkpoint, which is recorded for later attempts
"""

import functools
import importlib
import math
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from zrun.core.guard import Guard
from zrun.core.hooks.layers import Layer
from zrun.core.hooks.patches import is_on
from zrun.integrations.hf import checkpoints
from zrun.integrations.hf.finished import is_final_checkpoint
from zrun.integrations.hf.plan import read_plan
from zrun.restart.resume import strict_lookups
from zrun.restart.resume.call_description import describe
from zrun.restart.resume.call_matching import Call
from zrun.restart.resume.catalog import Format
from zrun.restart.resume.chooser import Candidate
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.guards import TrainingGuards
from zrun.restart.resume.model_changes import ModelChanges
from zrun.restart.resume.optimizer_settings import Built
from zrun.restart.resume.source import (
    ResumeSource,
    await_set_ups,
    choose_source,
    find_samples,
    settle_optimizer_settings,
)
from zrun.restart.verify.verification import verifier_of
from zrun.watch.rank.context import current_rank

if TYPE_CHECKING:
    from zrun.integrations.hf.driver import ManagedLoop


class CreateLoop(Protocol):
    """Returns the loop of one call of `train`, or None if zrun keeps no state of it. driver.py has the function."""

    def __call__(
        self, trainer: Any, files: FrameworkCheckpoints, guards: TrainingGuards, *, has_callback: bool
    ) -> "ManagedLoop | None": ...


class ResumingCallback(ABC):
    """The base of ZrunCallback, which a script may give to Trainer. It chooses among Trainer's checkpoints itself."""

    @abstractmethod
    def _resuming(
        self, trainer: Any, argument: Any, earlier: list[Path], *, superseded: bool
    ) -> AbstractContextManager[Any]:
        """Surround `train`, and yield its `resume_from_checkpoint`.

        `earlier` has this job's checkpoints. If they are `superseded` by zrun's own state, none is loaded.
        """


class TrainCall:
    """Chooses what the call resumes from, and records the checkpoints that it writes. hooks.py calls its methods.

    Args:
        trainer: The Trainer.
        requested: The script's `resume_from_checkpoint`.
        engine: Creates the loop that saves zrun's own state. None if the feature `trainer-engine` is off.
        guards: From `create_guards`. The constructor and every method are called under one of them.

    """

    @staticmethod
    def create_guards(trainer: Any) -> TrainingGuards:
        guards = TrainingGuards(current_rank())
        # ZrunCallback's choice of a checkpoint is collective, and the script has asked for it.
        guards.checkpoints.is_restoring |= _find_resuming_callback(trainer) is not None
        return guards

    def __init__(self, trainer: Any, requested: Any, engine: CreateLoop | None, guards: TrainingGuards) -> None:
        self.trainer = trainer
        self.guards = guards
        self.loop: ManagedLoop | None = None
        """Set if zrun saves its own state of this training."""
        if requested is False:  # Trainer.train() itself begins by turning False into None
            requested = None
        self._requested = os.fspath(requested) if isinstance(requested, os.PathLike) else requested
        self._create_loop = engine
        self._trainer_checkpoint: Any = None
        """The `resume_from_checkpoint` that Trainer has got, unless zrun restores its own state."""
        self._epochs_to_put_back: int | None = None
        """The number of epochs to put back into Trainer's state, if the resume leaves a wrong one there."""
        self._restores_zrun_state = False
        self.is_training = False
        """The batches of its first step have been read."""

        # Some scripts refuse to start while their output folder exists, so zrun renames it for the set-up. Creating
        # FrameworkCheckpoints moves it back, which must wait until every rank has finished its set-up.
        await_set_ups(trainer.args.world_size)
        is_leader = is_on("trainer-resume") and getattr(trainer.args, "process_index", 0) == 0
        self._checkpoints = FrameworkCheckpoints(self._describe, _format(trainer.args.world_size), leader=is_leader)

    def _describe(self) -> Call:
        """Return the settings by which a later attempt recognizes this call among the script's calls of `train`."""
        args = self.trainer.args
        path = self._requested if isinstance(self._requested, str) else None
        return describe(Path(args.output_dir).absolute(), self.trainer.model, args.learning_rate, path, vars(args))

    @contextmanager
    def running(self, calls: list["TrainCall"]) -> Iterator[Any]:
        """Surround Trainer's own `train`, and yield its `resume_from_checkpoint`. Collective.

        `calls` is the hooks' list of running calls, which includes this one for the duration of the block.
        """
        with ExitStack() as stack:
            stack.callback(self._checkpoints.close)
            resume = self._choose(stack)
            calls.append(self)
            stack.callback(calls.remove, self)
            try:
                yield resume
            except Exception as error:
                self._checkpoints.call_failed(error)
                raise
        self._checkpoints.finish()

    # Choosing what to resume from

    def _choose(self, stack: ExitStack) -> Any:
        """Return the `resume_from_checkpoint` to give to Trainer, and put the clean-ups on the `stack`."""
        callback = _find_resuming_callback(self.trainer)
        source = self._find_source(stack, has_callback=callback is not None)
        # If zrun will restore its own state, Trainer gets a temporary folder that only tells it where to continue.
        if source.state is not None or source.is_of_job or callback is not None:
            self.guards.restore_begins()
        else:
            self.guards.training_begins()
        position_folder = None if self.loop is None else self.loop.guard.call(self.loop.prepare_load, source.state)
        restores_zrun_state = position_folder is not None

        # The ranks may have agreed on an earlier attempt's checkpoint, or on an older one in the place of a requested
        # one that is incomplete. Otherwise the script's argument stands.
        checkpoint = source.checkpoint or self._requested
        if callback is not None:
            # The script uses ZrunCallback, which has the last word on the checkpoint. It surrounds every `train`.
            earlier = self._checkpoints.paths
            resuming = callback._resuming(self.trainer, checkpoint, earlier, superseded=restores_zrun_state)  # noqa: SLF001 - hidden from the user
            checkpoint = stack.enter_context(resuming)
        elif source.is_of_job:  # the job resumes from what an earlier attempt has saved
            restore_callback_states(self.trainer)

        if restores_zrun_state:
            self._restores_zrun_state = True
            return position_folder

        if isinstance(checkpoint, str):
            self._prepare_checkpoint(checkpoint, stack, may_be_of_job=source.is_of_job or callback is not None)
        self._trainer_checkpoint = checkpoint
        return checkpoint

    def _find_source(self, stack: ExitStack, *, has_callback: bool) -> ResumeSource:
        """Create the `loop`, and have the ranks agree on zrun's `state`, a `checkpoint` of Trainer's, or neither."""
        trainer = self.trainer
        searches_hyperparameters = getattr(trainer, "hp_search_backend", None) is not None
        # In a hyperparameter search, every trial is a training of its own.
        if not is_on("trainer-resume") or searches_hyperparameters:
            return ResumeSource()

        if self._create_loop is not None:
            arguments = (trainer, self._checkpoints, self.guards)
            self.loop = self.guards.create_loop(
                functools.partial(self._create_loop, *arguments, has_callback=has_callback)
            )
        if self.loop is not None:
            self.guards.stop_saving = functools.partial(self._drop_loop, self.loop)
            stack.callback(self._close_loop, self.loop)
        return choose_source(
            self._checkpoints,
            None if self.loop is None else self.loop.managed,
            trainer.args.world_size,
            sealed=has_callback,  # with True, no checkpoint is returned, since the callback will choose one
            resumes_by_itself=bool(self._requested),
            requested=self._list_requested,
        )

    def _drop_loop(self, loop: "ManagedLoop") -> None:
        self.loop = None
        self._checkpoints.get_sample_position = None
        loop.managed.close()

    def _close_loop(self, loop: "ManagedLoop") -> None:
        self.guards.stop_saving = None
        with loop.guard:  # even if it is disabled, because the trainer may still have the loop's hooks
            loop.close()

    def _list_requested(self) -> list[Candidate]:
        """List the requested checkpoint and the older ones, if it is in the output directory."""
        output = Path(self.trainer.args.output_dir).absolute()
        # The argument is either a path, or True for the newest checkpoint.
        is_named = isinstance(self._requested, str)
        if not self._requested or (is_named and Path(self._requested).absolute().parent != output):
            return []
        limit = checkpoints.to_candidate(Path(self._requested)).step if is_named else math.inf
        return [candidate for candidate in checkpoints.list_checkpoints(output) if candidate.step <= limit]

    def _prepare_checkpoint(self, path: str, stack: ExitStack, *, may_be_of_job: bool) -> None:
        """Prepare for Trainer's loading of its own checkpoint.

        `may_be_of_job` says that an earlier attempt has written it, or that ZrunCallback may have chosen such a one.
        """
        self._checkpoints.report_omissions(path)  # state that it lacks, such as a second model
        if may_be_of_job:
            # The job has recorded its position in samples, which is needed if the global batch has changed.
            data_position = find_samples(self._checkpoints, path, self.trainer.args.world_size)
            if self.loop is not None:
                self.loop.resize.expect_checkpoint(data_position)
        if current_rank().attempt > 1 and is_on("checkpoint-lookups"):
            # Failing storage can make a file seem absent, and Trainer would then resume without it. Raise instead.
            stack.enter_context(strict_lookups.until_first_step(current_rank(), path))

    # As Trainer proceeds

    def plan(self, values: tuple[Any, ...], loader: Any) -> tuple[Any, ...]:
        """Return the `values` that Trainer has computed for its loop, with the number of epochs that a resume needs.

        That number is 0 if the training is finished. Trainer checks its limits only after a step, so it would otherwise
        train further from its final checkpoint.
        """
        rank = current_rank()
        loop_plan = None
        guard = Guard("the check for a finished training", rank.warn)
        # Without a plan, this rank cannot save zrun's state, and that guard tells the others.
        with guard if self.loop is None else self.loop.guard:
            loop_plan = read_plan(values, self.trainer.args)
        if loop_plan is None:
            return values  # zrun does not know what the values of this version of Trainer mean

        is_finished = False
        if (loop := self.loop) is not None:
            with loop.guard:
                # zrun's own state may be that of the last step.
                is_finished = loop.plan(loop_plan, loader)
                # If the global batch has changed, the remaining steps may need another number of epochs.
                loop_plan = loop.resize.adapt_plan(loop_plan)
        if self._trainer_checkpoint and rank.attempt > 1:
            # The restart loads Trainer's checkpoint instead of zrun's state, so that checkpoint decides.
            with guard:
                is_finished = is_final_checkpoint(self.trainer, self._trainer_checkpoint, loop_plan.max_steps)

        # In two cases, `trainer.state.num_train_epochs` will be wrong: it gets the 0 below, or it is loaded from zrun's
        # temporary folder. The script must see the real number, so `model_loaded` puts it back.
        if is_finished or self._restores_zrun_state:
            self._epochs_to_put_back = loop_plan.epochs
        # The first of Trainer's values is the number of epochs.
        return (0 if is_finished else loop_plan.epochs, *values[1:])

    def note_built_optimizer(self) -> None:
        """Read the optimizer's settings before a load overwrites them. DeepSpeed has loaded its own by then."""
        trainer = self.trainer
        args = trainer.args
        if getattr(trainer, "is_deepspeed_enabled", False):
            return
        with Guard("the check of the optimizer's settings", current_rank().warn):
            global_batch = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
            built = Built.of([trainer.optimizer], [trainer.lr_scheduler], lambda: global_batch)
            self._checkpoints.optimizer_settings.built = built

    def settle_optimizer_settings(self) -> None:
        """Call after Trainer's own load, and before zrun's, which sees to the settings itself. Collective."""
        path = str(self._trainer_checkpoint) if self._trainer_checkpoint else None
        if path is None:
            self.note_built_optimizer()
        elif self._trainer_checkpoint is True:  # Trainer has taken the newest one
            path = str(checkpoints.folder_of(self.trainer.args, self.trainer.state.global_step))
        if not self._restores_zrun_state:
            settle_optimizer_settings(self._checkpoints, path, self.trainer.args.world_size)
            # Trainer's schedules overwrite a rate that a callback puts into the groups, so do not wait for those.
            self._checkpoints.optimizer_settings.report()

    def model_loaded(self) -> None:
        """Have the verifier compare the loaded weights with the saved ones, and reload them if they differ."""
        if self._epochs_to_put_back is not None:
            self.trainer.state.num_train_epochs = self._epochs_to_put_back
        verifier_of(current_rank()).use_model(self.trainer.model_wrapped)

    def track_models(self) -> None:
        """Start watching for state that Trainer's checkpoints omit, such as a second model."""
        trainer = self.trainer
        self._checkpoints.track_model(functools.partial(model_changes, trainer), [trainer.optimizer])
        if Layer.STATE.is_disabled(current_rank().settings.disable_hooks):
            return
        with Guard("tracking of further models", current_rank().warn):
            from zrun.integrations.hf import omitted_state

            self._checkpoints.list_omitted_state = omitted_state.watch_models(trainer)

    def first_batches_read(self) -> None:
        """A resume is complete now."""
        self.is_training = True
        self.guards.training_begins(loop_changes_data=self.loop is not None and self.loop.resize.resizer.changes_data)

    def record_save(self, save: Callable[[], Any]) -> Any:
        """Call `save`, and record the checkpoint that it writes."""
        trainer = self.trainer
        with self._checkpoints.saving(lambda: str(checkpoints.folder_of(trainer.args, trainer.state.global_step))):
            return save()

    # A checkpoint that holds only a PEFT adapter

    def adapter_checkpoint(self) -> Path | None:
        """Return the checkpoint if zrun must load it with `load_adapter`, and otherwise None.

        After `model.add_adapter(...)`, Trainer saves only that PEFT adapter, and cannot load such a checkpoint.
        """
        trainer = self.trainer
        has_injected_adapter = vars(trainer.model).get("_hf_peft_config_loaded") and not trainer.is_fsdp_enabled
        if not isinstance(self._trainer_checkpoint, str) or not has_injected_adapter:
            return None
        if current_rank().attempt < 2:
            return None  # until a restart, Trainer behaves as it does without zrun
        folder = Path(self._trainer_checkpoint)
        return folder if checkpoints.has_only_adapter(folder) else None

    def load_adapter(self, folder: Path) -> Any:
        """Load the adapter in `folder` into the model's active one."""
        model = self.trainer.model
        weights = importlib.import_module("safetensors.torch").load_file(folder / checkpoints.ADAPTER)
        weights = {name.removeprefix("base_model.model."): tensor for name, tensor in weights.items()}
        return importlib.import_module("peft").set_peft_model_state_dict(model, weights, model.active_adapters()[0])


def _find_resuming_callback(trainer: Any) -> ResumingCallback | None:
    callbacks = trainer.callback_handler.callbacks if is_on("trainer-callback") else ()
    return next((callback for callback in callbacks if isinstance(callback, ResumingCallback)), None)


def _format(world_size: int) -> Format:
    """Describe Trainer's checkpoints. Trainer can still load one that lacks only the RNG states."""
    return Format(
        "Trainer",
        checkpoints.to_candidate,
        functools.partial(checkpoints.find_defect, world_size=world_size),
        # For a world size of 0, `find_defect` requires no rank's RNG file.
        is_usable=lambda folder: checkpoints.find_defect(folder, world_size=0) is None,
        last_file=checkpoints.STATE,
    )


def restore_callback_states(trainer: Any) -> None:
    """Have Trainer load its callbacks' states. Otherwise early stopping forgets how much of its patience is used."""
    if any(callable(getattr(callback, "state", None)) for callback in trainer.callback_handler.callbacks):
        trainer.args.restore_callback_states_from_checkpoint = True


def model_changes(trainer: Any) -> ModelChanges:
    return ModelChanges(trainer.model_wrapped, [trainer.optimizer], training_mode=None)
