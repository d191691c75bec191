"""Resumes one call of `train()` or `fit()` from the framework's own checkpoints, and records those that it writes.

Saves are recorded in the ledger. So nothing is added to the user's folders, other jobs' checkpoints are never picked
up, and the output directory may change between attempts.
"""

import functools
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

from zrun.core import env
from zrun.core.diagnosis.risks import OPTIMIZER_CHANGED
from zrun.core.guard import Guard
from zrun.core.strings.commands import quote_command
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.fixed_size import SizeTerms
from zrun.restart.inputs.hooks import writes_to
from zrun.restart.resume import (
    failed_loads,
    renamed_weights,
    settings,
)
from zrun.restart.resume.call_matching import Call
from zrun.restart.resume.catalog import Catalog, Format
from zrun.restart.resume.chooser import Candidate
from zrun.restart.resume.framework_saves import FrameworkSaveLog
from zrun.restart.resume.identity import TrainingIdentity, TrainingMatch
from zrun.restart.resume.model_changes import FLAGS, NOT_RESTORED, ModelChanges
from zrun.restart.resume.optimizer_settings import KEY as OPTIMIZER
from zrun.restart.resume.optimizer_settings import OptimizerSettings
from zrun.restart.resume.proposal import Proposer
from zrun.restart.saves.save_interval import OtherSave
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.announcements.judge import FrameworkTerms
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.restart.verify.results import Risk, end_job
from zrun.restart.verify.verification import verifier_of
from zrun.watch.rank.context import current_rank
from zrun.watch.rank.script_handlers import script_owns_exit


class FrameworkCheckpoints:
    """The checkpoints that a framework writes in one `train()` or `fit()` call, and wrote for it in earlier attempts.

    Every rank has one. The `leader`, the framework's rank 0, also matches the call to an earlier attempt's, and records
    the saves. Without zrun it records nothing and finds nothing. The methods are called in this order:

        propose                         the leader suggests what to resume from
        resume_from, resume_elsewhere   every rank learns the choice: the framework's checkpoint, or zrun's state
        track_model                     the framework has loaded its checkpoint, and its loop starts
        saving                          surrounds each checkpoint that the framework writes
        finish, call_failed, close      the call is over
    """

    def __init__(self, call: Callable[[], Call], checkpoints: Format, *, leader: bool) -> None:
        # The code that creates this object may set these three callbacks afterwards.
        self.list_omitted_state: Callable[[], list[str]] = list
        """Returns the models and buffered tensors that have changed, and that the framework does not save."""
        self.get_sample_position: Callable[[], dict[str, Any] | None] | None = None
        """Returns the position in samples, which the ledger keeps beside each save."""
        self.on_failure: Callable[[Exception], None] | None = None
        """Gets the error with which the call ends."""

        self._rank = current_rank()
        self._resume_guard = Guard("automatic resume", self._rank.warn)
        self._extra_saves = extra_saves_of(self._rank)
        """The extra saves, which the framework writes when zrun asks."""

        if (tracker := hooks.current()) is not None:
            # If zrun has renamed the output folder for the script's set-up, this moves its files back.
            tracker.set_up_passed()
        # `script_owns_exit` says whether zrun has passed a stop signal to the script's own handler.
        self._tracker = tracker if leader and not script_owns_exit(self._rank) else None
        """Gives access to the ledger. It is None if this rank records nothing, as on all ranks but the leader."""
        self.format = checkpoints
        self.optimizer_settings = OptimizerSettings(self._rank)
        self._identity = TrainingIdentity(self._rank, self._tracker, self._resume_guard)
        """Knows which of the job's trainings this is, and writes its entries to the ledger."""
        self._catalog = Catalog(self._rank, self._tracker, checkpoints)
        """Lists that training's checkpoints."""
        self._save_log = FrameworkSaveLog(self._rank, self._resume_guard, self._identity, self._catalog, checkpoints)

        self._chosen: Entry | None = None
        """The ledger's entry for the checkpoint that the framework is to load. Besides its "path", it has:

        "flags"       settings such as `requires_grad`, which the checkpoint omits and zrun restores
        "unsaved"     the model's changed buffers and per-rank values that it omits, by name
        "omitted"     changed objects outside the model that it omits, such as a second model, by name
        "lacks"       a phrase for the user that says what else an exact resume would need
        "finished"    whether its training had run to its end
        """
        self._is_loading = False
        """True from the choice until the loop starts. An error in that time is blamed on the chosen checkpoint."""
        self._has_chosen_source = False
        """The source was chosen through this object, and not by ZrunCallback."""
        self._model_changes: ModelChanges | None = None
        """Finds the changes to the model that a checkpoint omits: *flags* such as `requires_grad`, and some tensors."""
        self._model_guard = Guard("tracking of module flags", self._rank.warn)
        self._verifier = verifier_of(self._rank)
        self._verifier.use_model(None)  # the previous training may have ended with an exception

        if self._tracker is not None:
            with self._resume_guard:
                self._begin(call())

    def _begin(self, call: Call) -> None:
        self._identity.begin(call, self._catalog)
        self._extra_saves.training_id = self.id
        # The code that tells the agent of each save asks `judge` which checkpoint a restart would use.
        self._rank.part(FrameworkTerms).judge = self._catalog.find_save_with_terms
        writes_to(Path(call.directory))

    # The training and its checkpoints

    @property
    def id(self) -> str:
        return self._identity.id

    @property
    def starting_points(self) -> set[Path]:
        """On the leader: the checkpoints that the script has asked for, in the first attempt and in this one."""
        return self._identity.starting_points

    @property
    def paths(self) -> list[Path]:
        return list(self._catalog.entries)

    def optimizers_built(self, built: Mapping[str, str], *, restored: bool) -> None:
        """Record the optimizers' settings, and compare them with the earlier ones if those are to be `restored`."""
        # `optimizer_settings` reports a difference itself, unless it could not read the script's settings.
        is_known = self.optimizer_settings.is_known or self.optimizer_settings.built is not None
        self._identity.optimizers_built(built, restored=restored, warns=not is_known)

    def refuse_new_optimizer_settings(self) -> None:
        """End the job if the user has started this resume with other settings, and has not allowed them."""
        if (changes := self.optimizer_settings.refused_changes) and self._rank.rank == 0:
            command = quote_command(f"resume --allow-changed {OPTIMIZER}", env.get(env.JOB))
            hint = f"to train with the new ones, run {command}; otherwise resume with the old ones"
            end_job(self._rank, OPTIMIZER_CHANGED, f"the saved state has other optimizer settings: {changes}", hint)

    def match(self, saved_id: str | None) -> TrainingMatch | None:
        """On the leader: relate this call to the training `saved_id`, to which zrun's newest own state belongs."""
        return self._identity.match(saved_id)

    def newest_step(self) -> int:
        """On the leader: the step of `newest_save`, or 0."""
        save = self.newest_save()
        return 0 if save is None else save.step

    def newest_save(self) -> OtherSave | None:
        """On the leader: the newest usable checkpoint, or None if it cannot replace one of zrun's."""
        return self._catalog.newest_save()

    def is_visible(self, path: str) -> bool:
        return self._catalog.stamp_for_resume(path) is not None

    def find_entry(self, path: str) -> Entry:
        """On the leader: return what was recorded with a checkpoint of this training."""
        return self._catalog.entries.get(Path(path), {})

    def report_omissions(self, path: str) -> None:
        """Report the objects that had changed by the time of this checkpoint, and that it does not hold."""
        if omitted := self._catalog.entries.get(Path(path), {}).get("omitted"):
            self._rank.report_risk(
                NOT_RESTORED,
                f"the framework's checkpoint lacks objects that change during training: {', '.join(omitted)}",
                "zrun's own state holds them, but none was left. Set checkpoint.every to a shorter interval.",
            )

    def roll_back(self) -> None:
        """On the leader: the job goes back to an earlier step, so this training's checkpoints no longer count."""
        self._catalog.entries = {}
        self._identity.roll_back()

    # Resuming

    def propose(self, state: Candidate | None) -> tuple[Entry | None, str] | None:
        """Return what the leader would resume from:

            (entry, reason)   the framework's checkpoint with this ledger entry
            (None, reason)    zrun's own `state` if one was passed, and otherwise nothing
            None              no proposal, because this is not the leader, or after an error

        `choose_source` sends that to all ranks, and drops a checkpoint unless it `is_visible` to each. It then calls
        `resume_elsewhere` if zrun's state is used, and otherwise `resume_from`.
        """
        if self._tracker is None:
            return None
        return self._resume_guard.wrap(self._propose)(state)

    def _propose(self, state: Candidate | None) -> tuple[Entry | None, str]:
        assert self._tracker is not None
        chosen = Proposer(self._rank, self._catalog, self._tracker.entries).select(state)
        if state is not None and chosen.path == state.path:  # zrun's own state is the best choice
            return None, chosen.reason

        for skipped in chosen.skipped:
            self._rank.warn(f"cannot resume from {skipped['path']}: {skipped['reason']}")
        if chosen.path is None:
            return None, chosen.reason
        # Add what the checkpoint lacks for an exact resume, and whether its training had run to its end.
        facts = {"lacks": str(chosen.lacks), "finished": self._identity.was_finished}
        return self._catalog.entries[chosen.path] | facts, chosen.reason

    def resume_elsewhere(self) -> None:
        """Note that zrun's own state is restored. Call it in the place of `resume_from`."""
        self._has_chosen_source = True

    def resume_from(self, checkpoint: Entry | None, *, unshared: bool) -> None:
        """Expect the framework to load the proposed `checkpoint`, and report what it lacks.

        If it is None, the training starts over. That is reported if an earlier attempt has left a checkpoint.
        `unshared` says that the proposed one was dropped because not every rank can see it.
        """
        self._has_chosen_source = True
        self._chosen = checkpoint
        self._is_loading = True
        if checkpoint is None:
            self._report_start_over(unshared=unshared)
            return
        path = checkpoint["path"]
        # Have the loaded weights verified. `reload` is a second way to read them, should the framework lose some.
        hooks.expect_resume(path, functools.partial(renamed_weights.reload, Path(path)))
        if self._tracker is not None:
            self._rank.say(f"resuming from {path}")
        # What a finished training's checkpoint lacks matters only if steps are left. `track_model` then reports it.
        if not checkpoint["finished"]:
            self._report_inexact_resume()

    def _report_start_over(self, *, unshared: bool) -> None:
        may_resume = self._rank.attempt > 1 and self._rank.settings.resume != "never"
        unused_path = self._identity.newest_earlier_path
        if may_resume and self._tracker is not None and unused_path is not None:
            advice = "Not every node sees it. Save to a shared directory, or set a shorter checkpoint.every."
            self._tracker.resumption.not_resumed(unused_path, advice if unshared else "")

    def _report_inexact_resume(self) -> None:
        if self._chosen and self._chosen["lacks"]:
            self._rank.report_risk(
                Risk.INEXACT_RESUME,
                f"{self.format.framework}'s checkpoint lacks {self._chosen['lacks']}, so the resume is not exact",
                "zrun's own state holds them, but none was left or it was much older. To keep a newer one on disk, set "
                "checkpoint.keep.last=1 and a shorter checkpoint.every.",
            )

    # The start of the training loop

    def track_model(self, create_changes: Callable[[], ModelChanges], optimizers: Iterable[Any]) -> None:
        """Call when the training loop starts. Restores the module flags, and reports tensors that were not saved."""
        self._is_loading = False
        chosen = self._chosen or {}
        if chosen.get("finished"):
            # The training had finished, but goes on after all. `resume_from` has left this report out.
            self._report_inexact_resume()

        with self._resume_guard:
            self._check_optimizer_settings(optimizers, restored=bool(chosen))
        self.refuse_new_optimizer_settings()
        self._restore_flags_and_watch(create_changes, chosen)

        if chosen.get("unsaved"):
            self._rank.report_risk(
                NOT_RESTORED,
                f"the framework's checkpoint lacks changed buffers or per-rank values: {', '.join(chosen['unsaved'])}",
                "Add ZrunCallback to the trainer's callbacks, which saves them.",
            )

    def _check_optimizer_settings(self, optimizers: Iterable[Any], *, restored: bool) -> None:
        # The load has overwritten `param_groups`, so only `defaults` still has the settings of today's script.
        defaults = settings.of_groups((getattr(optimizer, "defaults", {}) for optimizer in optimizers), "optimizer")
        self.optimizers_built(defaults, restored=restored)
        # This ends the job if it is about to repeat the training that another run has left unfinished.
        self._identity.give_way_to_unfinished_run(defaults)

    def _restore_flags_and_watch(self, create_changes: Callable[[], ModelChanges], chosen: Entry) -> None:
        """Restore the flags that were recorded with the `chosen` checkpoint, and begin to watch the model."""
        if chosen.get("flags"):
            # The resume is wrong without these flags, so no guard may turn an error into a warning.
            self._model_changes = create_changes()
            self._model_changes.restore(chosen["flags"])
        elif self._has_chosen_source and self._tracker is not None:
            # There is nothing to restore, but the leader records the flags with each coming save.
            self._model_changes = self._model_guard.wrap(create_changes)()

        # Under zrun, every rank has a heartbeat, and its verifier needs the model to check the weights.
        if self._rank.heartbeat is not None:
            changes = self._model_changes or self._model_guard.wrap(create_changes)()
            if changes:
                self._verifier.use_model(changes.model)

    # Recording saves

    def saving(
        self, find_path: Callable[[], str], step: int | None = None, *, lasting: bool = True
    ) -> AbstractContextManager[None]:
        """Surround the framework's save, and record it. It is `lasting` if it goes among the other checkpoints."""
        if self._tracker is None:
            return nullcontext()
        return self._save_log.saving(find_path, functools.partial(self._describe_save, step), step, lasting=lasting)

    def _describe_save(self, step: int | None) -> dict[str, Any]:
        """Return the ledger's fields for a checkpoint of this moment, most of which say what it omits."""
        omissions = (self._model_guard.wrap(self._model_changes.capture)() if self._model_changes else None) or {}
        fields: dict[str, Any] = {
            "flags": {key: omissions[key] for key in FLAGS if key in omissions},
            "after_stop": script_owns_exit(self._rank),  # a signal handler may save in the middle of a step
            "omitted": self._model_guard.wrap(self.list_omitted_state)() or [],
            # These names only serve a warning, so five are enough.
            "unsaved": [*omissions.get("buffers", ()), *omissions.get("parameters", ())][:5],
        }

        if self._verifier.high_losses.may_end_restart:
            fields["suspect"] = True
        if step is not None:
            fields["step"] = step
        if self.optimizer_settings.record is not None:
            fields[OPTIMIZER] = self.optimizer_settings.record
        # The number of ranks, and how many steps may be lost to resume on another number.
        fields |= self._rank.part(SizeTerms).describe()
        if self.get_sample_position is not None:
            fields["samples"] = self._resume_guard.wrap(self.get_sample_position)()
        return fields

    # The end of the call

    def call_failed(self, error: Exception) -> None:
        """Note that the call of `train()` or `fit()` has raised, which may be due to the chosen checkpoint."""
        if self._is_loading and self._chosen is not None:
            failed_loads.record(self._chosen["path"], error)
        if self.on_failure is not None:
            self.on_failure(error)

    def finish(self) -> None:
        self._resume_guard.wrap(self._save_log.delete_superseded_extras)()
        self._extra_saves.training_id = ""
        # A call that returns after a stop signal has not completed its training.
        if not script_owns_exit(self._rank):
            self._identity.record("trained")
        self._verifier.use_model(None)

    def close(self) -> None:
        """Let go of the script's objects, because the call is over."""
        self._model_changes = None
        self.optimizer_settings.built = None
        self.list_omitted_state = list
        self.on_failure = None
        self.get_sample_position = None
