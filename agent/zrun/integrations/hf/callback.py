"""ZrunCallback for the Hugging Face Trainer. Importing this module does not import transformers.

Trainer writes the checkpoints. `SealedCheckpoints` chooses among them, seeds the steps, and adds a *seal* to each save:
a file with its checksums and each rank's running loss. The callback's methods run in this order:

    _resuming                       surrounds `train()`, chooses the checkpoint, and patches this trainer
    on_train_begin                  restores what Trainer's checkpoint omits
    on_epoch_begin, on_step_begin   seed the epoch and the step
    on_step_end                     notes whether zrun requests a save
    on_save                         seals a checkpoint, which also satisfies that request
    _serve_request                  makes an extra save if the request is still open, and ends the step
"""

import functools
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from zrun.core.errors import CheckpointError
from zrun.core.hooks import patches
from zrun.core.hooks.table import FEATURES
from zrun.integrations.hf import checkpoints, installers, train_call
from zrun.integrations.hf.save_adapter import TrainerSaves
from zrun.restart.resume.chooser import Candidate, CheckpointList, Selection, newest_first
from zrun.state.resume.sealed_checkpoints import SealedCheckpoints, ddp_of
from zrun.worker.startup import seeds

_FEATURE: Final = "trainer-callback"
_RUNNING_LOSS_FIELDS: Final = ("_tr_loss", "_globalstep_last_logged")
"""Trainer's attributes for the loss since its last log line, and for the step of that line."""
_HINT: Final = "choose one with resume_from_checkpoint=PATH, or move them away to start over"


class ZrunCallback(train_call.ResumingCallback):
    """Makes a transformers Trainer resume exactly from its newest complete checkpoint.

    Pass a new instance to each Trainer, on every rank, before calling `train()`. Trainer still writes the checkpoints.
    The callback adds checksums, seeds each step and batch, and saves the model state that Trainer omits. Damaged
    checkpoints are renamed and skipped.

    Under zrun, `train()` resumes from the job's newest state as in an unedited script, unless `resume_from_checkpoint`
    is False. A requested save or stop also makes Trainer write a checkpoint. Without zrun, pass
    `resume_from_checkpoint` to resume.

    Example::

        trainer = Trainer(model=model, args=args, train_dataset=data, callbacks=[ZrunCallback()])
        trainer.train()

    Raises:
        CheckpointError: From `train()`, if checkpoints exist but none is complete.
        SystemExit: From `train()`, with code 0, after the save for a requested stop.
        KeyboardInterrupt: In its place, after the save for Ctrl-C.

    """

    def __init__(self) -> None:
        # Switch to the job's seed, in case zrun's scan of the script has missed that it uses this API.
        seeds.api_used()
        if (train_patches := patches.acquire(_FEATURE)) is not None:
            installers.install_resume(train_patches)
        self._trainer: Any = None
        self._sealed: SealedCheckpoints | None = None
        """Set only during `train()`."""
        self._chosen = Selection(None)
        self._superseded = False
        """zrun's own state is restored in the place of the chosen checkpoint."""
        self._save_started_at = 0.0
        self._owes_save = False
        """A request has come, and Trainer has not saved since."""

    def __getattr__(self, name: str) -> Any:
        """Ignore the Trainer events that this class does not define."""
        if name.startswith("on_"):
            return lambda *_, **__: None
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def __reduce__(self) -> Any:
        """Pickle or copy as a new callback, without the trainer."""
        return type(self), ()

    # Resume

    @contextmanager
    def _resuming(self, trainer: Any, argument: Any, earlier: list[Path], *, superseded: bool) -> Iterator[str | None]:
        """Surround `train()`, and yield the checkpoint that Trainer should load.

        `argument` is the script's `resume_from_checkpoint`, and `earlier` has the checkpoints of earlier attempts.
        """
        callbacks = trainer.callback_handler.callbacks
        callbacks.remove(self)  # run last: other callbacks may write into a checkpoint
        callbacks.append(self)

        self._trainer = trainer
        self._sealed = SealedCheckpoints()
        self._superseded = superseded
        self._chosen = self._choose(self._sealed, trainer.args, argument, earlier)
        if (path := self._chosen.path) is not None:
            train_call.restore_callback_states(trainer)

        save_patches = patches.Patches(FEATURES[_FEATURE])
        save_patches.around("Trainer._save_checkpoint", self._save_checkpoint, on=trainer)
        save_patches.around("Trainer._save_rng_state", self._save_rng_state, on=trainer)
        save_patches.around("Trainer._maybe_log_save_evaluate", self._serve_request, on=trainer)
        try:
            yield str(path) if path is not None else None
        finally:
            save_patches.remove()
            self._sealed.end()  # an exception skips on_train_end
            self._trainer = None
            self._sealed = None

    def _choose(self, sealed: SealedCheckpoints, args: Any, argument: Any, earlier: list[Path]) -> Selection:
        """Choose among the job's checkpoints and the script's `resume_from_checkpoint`, the `argument`. Collective."""
        # The ranks may have listed the directory at different times.
        argument = sealed.consensus.broadcast_from_rank_zero(argument)
        # The script's own argument takes precedence over the job's setting.
        if sealed.context.settings.resume == "never" and not argument:
            return Selection(None)

        output = Path(args.output_dir).absolute()
        in_output = checkpoints.list_checkpoints(output)
        job_checkpoints = CheckpointList(
            newest_first([*in_output, *map(checkpoints.to_candidate, earlier)]), output, _HINT
        )
        requested = _list_requested(argument, output, in_output)
        find_defect = functools.partial(checkpoints.find_defect, world_size=sealed.world_size)
        # A `reader` verifies every byte, and the other ranks only the sizes.
        return sealed.choose(job_checkpoints, requested, find_defect, reader=args.should_save)

    def _save_checkpoint(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        self._save_started_at = time.monotonic()
        original(*args, **kwargs)

    def _serve_request(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Make an extra save for an open request, unless Trainer saves this step anyway.

        At an epoch's end Trainer calls the wrapped method twice, and saves by epoch only in the second call.
        """
        result = original(*args, **kwargs)
        trainer = self._trainer
        ends_epoch = float(trainer.state.epoch or 0).is_integer()
        saves_in_next_call = ends_epoch and trainer.args.save_strategy == "epoch"
        if self._sealed is None:
            return result
        if self._owes_save and saves_in_next_call:
            return result  # Trainer's own save will satisfy the request, so the step ends in that call
        step = trainer.state.global_step
        if self._owes_save:
            self._owes_save = False
            self._sealed.save_for_request(TrainerSaves(trainer), step)
        self._sealed.end_step(step, last=step >= trainer.state.max_steps)
        return result

    def _save_rng_state(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        """No rank may delete older checkpoints before all have written the new one."""
        original(*args, **kwargs)
        if self._sealed is not None:
            self._sealed.barrier()

    # Trainer's events

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:  # noqa: ARG002 - their signature
        trainer = self._trainer
        sealed = self._sealed
        if not patches.is_on(_FEATURE):
            return
        if trainer is None or sealed is None:
            raise CheckpointError(
                "ZrunCallback was added after train() started", hint="pass it in Trainer(callbacks=[…])"
            )

        sealed.take_seed(self._chosen, args.seed)
        if self._superseded:
            self._chosen = Selection(None)
        # Restore DDP's buckets, and then the modules' flags and non-persistent buffers. `facts` is the seal's metadata.
        facts = sealed.begin(self._chosen, ddp_of(trainer.model_wrapped))
        sealed.track_models(self._chosen, lambda: [train_call.model_changes(trainer)])
        for text in checkpoints.resume_warnings(args, trainer.train_dataset):
            sealed.warn(text)
        # Tell the agent from which step and checkpoint this attempt continues.
        sealed.report_resume_step(self._chosen, state.global_step, state.max_steps)
        self._restore_running_loss(trainer, facts)

    def _restore_running_loss(self, trainer: Any, facts: dict[str, Any]) -> None:
        """Restore the loss accumulated since the last log line, so that the next line averages the same steps."""
        sealed = self._sealed
        per_rank = facts.get("ranks", [])
        # With another number of ranks, or in transformers 4, that line averages only the steps since the resume.
        if sealed is None or len(per_rank) != sealed.world_size or not self._has_running_loss():
            return
        loss, last_logged_step = per_rank[sealed.rank]
        trainer._tr_loss += loss  # noqa: SLF001 - they have no public names
        trainer._globalstep_last_logged = last_logged_step  # noqa: SLF001
        # Trainer will add the restored loss to its total. Subtract it in advance, so that the mean loss that Trainer
        # reports at the end still covers only this call of `train()`.
        trainer._total_loss_scalar -= sum(loss for loss, _ in per_rank) / len(per_rank)  # noqa: SLF001

    def on_epoch_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:  # noqa: ARG002
        if self._sealed is not None:
            # `state.epoch` is a float, which rounding may leave just below a whole number.
            self._sealed.begin_epoch(int((state.epoch or 0) + 1e-6), kwargs.get("train_dataloader"))

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:  # noqa: ARG002
        if self._sealed is not None:
            self._sealed.seed_step(state.global_step + 1)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:  # noqa: ARG002
        # After the last step, finish normally even if a stop was requested.
        is_last = state.global_step >= state.max_steps
        self._owes_save = self._sealed is not None and not is_last and self._sealed.is_requested()

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:  # noqa: ARG002
        if self._sealed is None or self._trainer is None:
            return
        self._owes_save = False
        folder = checkpoints.folder_of(args, state.global_step)
        running_loss = None
        if self._has_running_loss():
            running_loss = [float(self._trainer._tr_loss), self._trainer._globalstep_last_logged]  # noqa: SLF001
        # A save of only the model cannot be resumed from, so it gets no seal.
        writes_seal = args.should_save and not getattr(args, "save_only_model", False)
        self._sealed.seal_and_report(
            folder, state.global_step, running_loss, writer=writes_seal, started_at=self._save_started_at
        )

    def _has_running_loss(self) -> bool:
        """Return whether the trainer exposes its running loss. transformers 4 keeps it in a local variable."""
        return all(hasattr(self._trainer, name) for name in _RUNNING_LOSS_FIELDS)

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:  # noqa: ARG002
        if self._sealed is not None:
            self._sealed.end()


def _list_requested(argument: Any, output: Path, in_output: list[Candidate]) -> CheckpointList | None:
    """Return the checkpoints that the script's `resume_from_checkpoint` may mean."""
    if not argument:
        return None
    if isinstance(argument, str) and Path(argument).resolve().parent != output.resolve():
        named_path = Path(argument).absolute()
        hint = "choose another one with resume_from_checkpoint=PATH"
        return CheckpointList([checkpoints.to_candidate(named_path)], named_path, hint)
    # True, or a path in the output directory, stands for the newest complete checkpoint there.
    return CheckpointList(in_output, output, _HINT)
