"""Gives a framework's training loop zrun's own snapshots and checkpoints, although the script has not asked for them.

The model and the optimizers are saved as for a Session. The framework adds its loop's state as an *extra*, which is any
further object with a state_dict(). An undisturbed run is unchanged: random generators are saved but never seeded, and
nothing is written to the framework's folders.

A script may run several *trainings*, which are calls of `train()` or `fit()`. zrun keeps the states of only the newest.
The *framework's step* counts within one training, and the *job's step* continues across them: after a first training of
100 steps, step 5 of the second is the job's step 105.

If zrun cannot save a training, it *steps aside*: the training goes on with only the framework's checkpoints. An error
during a restore ends the attempt instead, because the tensors may be half overwritten.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from typing import Any

import torch.distributed as dist

from zrun.core import env
from zrun.core.batches.batch_id import any_batch_at
from zrun.core.diagnosis.risks import NOT_RESUMED, ResumeRiskError
from zrun.core.errors import CheckpointError, UnreadableError, ZrunError, describe_error
from zrun.core.guard import Guard, summarize
from zrun.core.hooks.patches import is_disabled
from zrun.core.hooks.table import FEATURES
from zrun.core.ipc.heartbeat import Flag, Phase, StopKind
from zrun.core.lazy_imports import has_imported_session
from zrun.formats.script_saves.history import SaveId
from zrun.restart.resume import failed_restores, settings
from zrun.restart.resume.chooser import Candidate
from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.resume.identity import TrainingMatch
from zrun.restart.resume.optimizer_settings import KEY as OPTIMIZER
from zrun.restart.resume.source import Saved
from zrun.restart.saves.extra_saver import ExtraSaver
from zrun.restart.saves.save_adapter import SaveAdapter
from zrun.restart.script_saves import hooks, room
from zrun.restart.verify.verification import verifier_of
from zrun.state.attributes.attribute_state import AttributeState
from zrun.state.audit.variables.frameworks import FrameworkVariables
from zrun.state.components import rng
from zrun.state.components.train_state import TrainState
from zrun.state.resume.cache_policy import CachePolicy
from zrun.state.resume.state_offer import StateOffer
from zrun.state.resume.state_sequence import StateSequence, Use
from zrun.state.resume.training_errors import TrainingErrors
from zrun.state.saves.disk_policy import DiskPolicy
from zrun.state.tensors.reader import FrozenMissingError
from zrun.watch.errors.phases import in_phase
from zrun.watch.rank import consensus, script_handlers
from zrun.watch.rank.attendance import Attendance
from zrun.watch.rank.context import current_rank
from zrun.watch.rank.parallelism import strategy_of
from zrun.watch.steps.framework import framework_steps_of
from zrun.watch.steps.saver import Saver, SaveStatus
from zrun.watch.steps.training import training_of


@dataclass(frozen=True, slots=True)
class TrainingParts:
    """What a training consists of. Each is given as to Session."""

    model: Any
    optimizers: Any
    schedulers: Any
    scaler: Any
    extras: Mapping[str, Any]
    attribute_state: AttributeState
    """One of the extras."""


class _ManagedStage(Enum):
    """Where a ManagedTraining is. It only moves down this list."""

    READY = "the framework sets the training up"
    RUNNING = "it is among the Training's savers"
    OFF = "it is not wanted, has stepped aside or failed, or the training has ended"


class ManagedTraining(Saver):
    """The saver of zrun's own state for one `train()` or `fit()` call on one rank.

    The framework's adapter creates it and calls its methods on every rank, in this order:

        offer, accept           by `choose_source`, before the framework loads a checkpoint
        start                   once the optimizers exist, before FrameworkSteps.on_train_begin
        verify                  after the script's hooks for the start of training
        restore_generators      where the loop continues after a resume
        safe_point              after each step
        finish                  after the last step
        close                   in any case

    The methods do nothing unless it is `active`. `world_size` is the framework's.
    """

    saves_state = True

    def __init__(self, checkpoints: FrameworkCheckpoints, world_size: int) -> None:
        self.guard: Guard = Guard.with_error_handler(self._fail)
        """Also for the adapter's own code: an error on one rank switches the saving off on all."""
        self._framework_checkpoints = checkpoints
        self._context = current_rank()
        self._training = training_of(self._context)
        """The rank's one `Training`, which counts the steps of all calls of `train()`, and runs the savers."""
        self._steps = framework_steps_of(self._context)
        self._sequence = self._context.part(StateSequence)
        """zrun's series of saved states, which only one call of `train()` can use at a time.

        It has the `newest` state, and the `step` and `values` to save next. `open()` returns the ranks' connection.
        """
        self._state_saver = self._sequence.saver
        """Takes and restores zrun's snapshots and checkpoints."""
        self._policy: CachePolicy | None = None
        """Decides which steps zrun writes to disk. These checkpoints are called the *cache*."""
        self._extra_saver: ExtraSaver | None = None
        """Has the framework write a checkpoint of its own too, when a save is requested."""

        self.id = ""
        """Identifies this training across attempts."""
        self._offer = StateOffer(self._context, self._sequence, checkpoints)
        """Knows whether this training resumes from zrun's newest state."""
        self._deferred_claim_step: int | None = None
        """The job's step beyond which earlier attempts' saves are still to be invalidated; see `_adopt`."""
        self._errors = TrainingErrors(self._training, self._offer)
        self._generators: dict[str, Any] | None = None
        """The random generators' state right after the restore, until `restore_generators` applies it again."""

        self._state: TrainState | None = None
        self._attribute_state: AttributeState | None = None
        self._variables: FrameworkVariables | None = None
        self._variable_guard = Guard("the audit of the script's variables", self._context.warn)
        self._framework_step = 0
        """The framework's step at the last safe point."""
        self._step_offset = 0
        """The job's step minus the framework's."""
        self._framework_saved = False
        """Whether the framework has written a checkpoint of `_framework_step`."""
        self._safe_points = 0
        """How many safe points have checked that the attributes can be saved."""

        self._report_ignored_resume()
        is_available = self._is_wanted() and self._sequence.use is Use.FREE
        self._stage = _ManagedStage.READY if is_available else _ManagedStage.OFF
        self._step_aside_if_unsupported(world_size)
        if self.active:
            checkpoints.on_failure = self._call_failed
            with self.guard:
                self._sequence.recover()  # reconnects the ranks if an error has ended an earlier saving

    @property
    def active(self) -> bool:
        return self._stage is not _ManagedStage.OFF and not self._training.has_stopped

    @property
    def _is_running(self) -> bool:
        """Whether steps are being saved. It is false after a stop, so that `_release` leaves the sequence taken."""
        return self._stage is _ManagedStage.RUNNING and not self._training.has_stopped

    def _is_wanted(self) -> bool:
        context = self._context
        # Without a heartbeat block no agent runs this rank, `--observe` only watches, and a Session saves for itself.
        if context.heartbeat is None or context.settings.observe or self._training.uses_session:
            return False
        # To choose a resume point, zrun must also know the framework's checkpoints.
        tracks_script_saves = not is_disabled(FEATURES["checkpoint-tracking"], context.settings.disable_hooks)
        return tracks_script_saves and context.settings.resume != "never" and bool(env.get(env.CHECKPOINT_DIR))

    def _step_aside_if_unsupported(self, world_size: int) -> None:
        if self.active and has_imported_session():
            self.step_aside("the script imports Session, which may need the job's checkpoints later")
        if self.active and not world_size == _group_size() == self._context.world_size:
            self.step_aside("the framework does not train on all ranks together")

    def _report_ignored_resume(self) -> None:
        resume = self._context.settings.resume
        if resume not in {"auto", "never"} and not has_imported_session():  # any other value is a path
            self._context.report_risk(
                NOT_RESUMED,
                f"checkpoint.resume is ignored, so this training does not start from {resume}",
                "A path there applies only to Session. Pass a checkpoint of the framework as resume_from_checkpoint "
                "(Trainer) or ckpt_path (Lightning).",
            )

    # Choosing what to resume from

    def offer(self) -> Candidate | None:
        """Return zrun's newest state if this training continues it. Collective."""
        if self.active:
            with self.guard:
                return self._make_offer()
        return None

    def _make_offer(self) -> Candidate | None:
        if not self._context.part(Attendance).is_complete():
            self.step_aside("its saving has failed on another rank")
            return None
        self.id, match = self._offer.compare_trainings()
        if match is None:
            self.step_aside("the training could not be identified")
            return None
        if match is TrainingMatch.REPEATS:  # it comes before the saved training, and is run again
            self._stage = _ManagedStage.OFF
            return None
        if match is TrainingMatch.PRECEDES:  # it is new, but the saved training may yet be resumed
            self.step_aside("its saved state belongs to another training of this job")
            return None
        return self._offer.make(self.id)

    def gather(self, value: Any) -> list[Any]:
        """Return every rank's JSON value. Collective."""
        return self._sequence.open().gather(value)

    def accept(self, reason: str) -> Saved:
        """Have `start` restore the state that `offer` has returned, and return its position."""
        return self._offer.accept(reason)

    # Before the first step

    def start(
        self, build: Callable[[], TrainingParts], done: int, make_adapter: Callable[[], SaveAdapter] | None
    ) -> None:
        """Restore the accepted state, if any, and join the Training's savers. Collective.

        Args:
            build: Collects the training's objects.
            done: The framework's step.
            make_adapter: Returns the framework's own save, which follows zrun's for a request. None if a callback
                makes that save.

        Raises:
            CheckpointError: If the state cannot be restored. zrun then restarts the attempt.

        """
        if self._offer.accepted_state is not None:
            self._resume(self._offer.accepted_state, build)
        elif self.active:
            with self.guard:
                self._adopt(build, done)
        if self.active and self._state is not None:
            with self.guard:
                self._join_savers(self._state, make_adapter)
        self._offer.report_lost_state(is_saving=self.active)

    def _adopt(self, build: Callable[[], TrainingParts], done: int) -> None:
        """Begin to save the live state without a restore. The framework has completed `done` steps.

        Usually this *claims* the checkpoints, which invalidates what earlier attempts have saved beyond that step. If
        the framework has resumed from before zrun's state, the claim waits until a step has succeeded.
        """
        try:
            state, strategy = self._attach(build)
        except CheckpointError as error:
            self.step_aside(str(error))
            return
        # Record the optimizers' initial settings, so that a resume can warn of edits. After step 0 they are unknown.
        self._framework_checkpoints.optimizers_built(
            {} if done else settings.of_groups(state.param_groups()), restored=False
        )
        self._align_steps(done, job_step=done)

        # The resume from the framework's older checkpoint may fail too. zrun's newer state must then still be valid.
        defers_claim = self._offer.step > done
        if defers_claim:
            self._deferred_claim_step = self._sequence.step
        self._state_saver.adopt({"training": self.id}, strategy, self._context.rank, claims=not defers_claim)
        self._state_saver.save_initial(restored=None)

    def _resume(self, saved: Saved, build: Callable[[], TrainingParts]) -> None:
        """Load the accepted state into the training's objects, and continue the count of steps from it."""
        context = self._context
        with self.restoring():
            if not self.active:
                raise CheckpointError("zrun's saving was switched off before it could restore")
            state, strategy = self._attach(build)
            self._framework_checkpoints.optimizers_built(settings.of_groups(state.param_groups()), restored=True)
            restored = self._state_saver.restore(
                {"training": self.id}, total=None, strategy=strategy, data_rank=context.rank
            )
        if restored is None or restored.run_state["step"] != saved.step:
            raise CheckpointError(
                f"zrun's state of step {saved.step} turned out to be unusable",
                hint="the next attempt resumes from the one before it",
            )

        verifier_of(context).framework_restored(SaveId(restored.run_state["attempt"], restored.step))
        optimizer_settings = self._framework_checkpoints.optimizer_settings
        optimizer_settings.resume(restored.run_state.get(OPTIMIZER))
        self._framework_checkpoints.refuse_new_optimizer_settings()
        restored.run_state[OPTIMIZER] = optimizer_settings.record

        self._generators = rng.capture()
        self._sequence.values = restored.run_state
        self._align_steps(saved.step, job_step=restored.step)
        self._errors.restored_step = self._sequence.step
        self._state_saver.save_initial(restored)
        if context.rank == 0:
            failed_restores.record_restore(saved.step)
        if (tracker := hooks.current()) is not None:
            tracker.resumed_elsewhere()  # the script need not read a checkpoint of its own now
        self._offer.report_resume(saved.step)

    def _attach(self, build: Callable[[], TrainingParts]) -> tuple[TrainState, str]:
        """Give the training's objects to the saver. Return them, and the name of their parallelism strategy.

        Raises CheckpointError on every rank if any cannot build them.
        """
        context = self._context
        problem = None
        state = TrainState()
        strategy = ""
        try:
            parts = build()
            streams = rng.RngState(context.settings.seed, context.rank)
            state = TrainState(parts.model, parts.optimizers, parts.schedulers, parts.scaler, parts.extras, streams)
            strategy = strategy_of(parts.model, parts.optimizers)
            self._attribute_state = parts.attribute_state
            if self._offer.accepted_state is None:
                # A trial, which sets `unsavable_reason` if an attribute cannot be saved.
                parts.attribute_state.state_dict()
                problem = parts.attribute_state.unsavable_reason
        except Exception as error:
            problem = describe_error(error)

        if problems := self._sequence.open().gather_errors(problem):
            raise CheckpointError(next(iter(problems.values())))
        self._state_saver.attach(state)
        self._state = state
        return state, strategy

    def _align_steps(self, done: int, job_step: int) -> None:
        """Align the two counts of steps, given that the framework has completed `done`."""
        self._sequence.continue_after(job_step)
        self._step_offset = self._sequence.step - done
        self._framework_step = done

    def _join_savers(self, state: TrainState, make_adapter: Callable[[], SaveAdapter] | None) -> None:
        """Begin to take snapshots and checkpoints at the ends of steps."""
        sequence = self._sequence
        sequence.cache.training_begins(state, sequence.settings.keep_last)
        verifier = verifier_of(self._context)
        # The verifier records the steps after each capture, so that a resume from it can be compared with them.
        state.on_capture = lambda *_: verifier.record_steps(after_checkpoint=False)
        self._state_saver.start_snapshots(restored=None)  # even after a restore, whose step thus gets no new snapshot
        self._policy = CachePolicy(sequence, self._framework_checkpoints, self._step_offset)
        self._state_saver.policy = self._policy
        self._state_saver.after_snapshot = self._snapshot_frameworks_save

        if self._context.rank == 0 and self._attribute_state is not None and (tracker := hooks.current()) is not None:
            arguments = (tracker, self.id, state, self._attribute_state.find_owners, self._framework_step)
            self._variables = self._variable_guard.call(FrameworkVariables, *arguments)

        sequence.newest = None
        sequence.use = Use.TAKEN
        self._stage = _ManagedStage.RUNNING
        self._training.add_saver(self, first=True)
        if make_adapter is not None:
            self._extra_saver = ExtraSaver(self._context, make_adapter, after=self)
            self._training.add_saver(self._extra_saver)
        # A stop signal during the first read, which may take long, must not reach the script's handler before a save.
        script_handlers.hold_handler(self._context)

    def from_rank_zero(self, value: Any) -> Any:
        """Share a restored JSON value that only rank 0 has saved. Collective."""
        return self._sequence.open().broadcast_from_rank_zero(value)

    def verify(self) -> None:
        """After a resume, check that the script's hooks for the start of training have left the state as restored."""
        verifier_of(self._context).check_restored(after_hooks=True)

    def restore_generators(self) -> None:
        """Undo the draws that the framework and its callbacks have made since `start` restored the generators."""
        if self._generators is not None:
            rng.apply(self._generators)
            self._generators = None

    # Steps

    def safe_point(self, step: int, locate: Callable[[], tuple[dict[str, Any], bool]]) -> None:
        """Record the loop's position after the framework's `step`, and end the step. See `Training.end_step`.

        Collective. Only the first call for a step counts.

        Args:
            step: The framework's last completed step.
            locate: Returns the position, and whether the framework has saved this step. The position has the JSON
                values that the loop needs before `start`, with the number of completed epochs as `epoch`.

        """
        if not self._is_running or step <= self._framework_step:
            return
        try:  # `with self.guard` would add two calls to every step
            position, self._framework_saved = locate()
            self._advance(step, position)
        except Exception as error:
            if not self.guard.absorbs(error):
                raise
        if self._variables is not None:
            self._variable_guard.call(self._variables.step_done, step, is_saved=self._framework_saved)
        if self._extra_saver is not None:
            # A requested save need not repeat a checkpoint that the framework has just written.
            self._extra_saver.step = None if self._framework_saved else step
        self._steps.on_safe_point(step)

    def _advance(self, step: int, position: dict[str, Any]) -> None:
        # Without the start of a step, this rank would keep the previous step's capture, and leave out a meeting.
        if self._steps.guard is not None and self._steps.guard.disabled:
            raise CheckpointError("the training's steps are no longer reported")
        if self._deferred_claim_step is not None:
            self._state_saver.checkpoints.claim(self._deferred_claim_step)
            self._deferred_claim_step = None
        self._framework_step = step
        self._sequence.step = step + self._step_offset
        self._sequence.values = {
            "training": self.id,
            "attempt": self._context.attempt,
            "step": step,
            "position": position,
            OPTIMIZER: self._framework_checkpoints.optimizer_settings.record,
        }

    # Overrides of Saver. `safe_point` has the Training end the step, which calls `snapshot` and then `save`.

    def begin_step(self) -> None:
        self._begin_audit()
        self._state_saver.begin_step()

    def _begin_audit(self) -> None:
        if self._variables is not None:
            self._variable_guard.call(self._variables.begin)

    def snapshot(self, *, last: bool) -> None:
        # Take no snapshot after a step whose batch was skipped as bad. It has added no work, and the job needs the
        # state before it if the next step raises too.
        skipped = self._context.settings.quarantined
        if skipped and not last and any_batch_at(self._training.step) in skipped:
            return
        if self._is_running and self._can_save_attributes():
            self._state_saver.snapshot(last=last)

    def _can_save_attributes(self) -> bool:
        """Return whether the attributes can be saved, and switch the saving off if not.

        They are examined after 1, 2, 4, ... steps, so that a problem is reported early even if snapshots are rare.
        """
        assert self._attribute_state is not None
        self._safe_points += 1
        if self._safe_points.bit_count() == 1:
            with suppress(CheckpointError):
                self._attribute_state.state_dict()
        reason = self._attribute_state.unsavable_reason
        if reason is not None:
            self._context.warn(_notice(f"of this: {reason}"))
            self._switch_off()
        return reason is None

    def _snapshot_frameworks_save(self) -> None:
        """Snapshot a step that the framework has saved, so that a restart does not need that checkpoint."""
        if self._framework_saved:
            self._state_saver.snapshot_now(last=False)

    def save_requested(self) -> None:
        self._sequence.cache.note_user_request(self._training.step)

    def save(self, request: StopKind, *, last: bool) -> SaveStatus:
        status = self._state_saver.save(request, last=last)
        if status is SaveStatus.SAVED:
            verifier_of(self._context).record_steps(after_checkpoint=True)
        return status

    def on_any_rank(self, own: bool) -> bool:
        return self._state_saver.on_any_rank(own)

    # After the last step

    def was_stop_requested(self) -> bool:
        """Return whether a stop was requested, so that a loop that has ended early may not be finished. Collective."""
        if self.active:
            with self.guard:
                is_asked = self._training.stop_handler.requested() or self._context.has_flag(Flag.TERM_SEEN)
                return self._sequence.open().on_any_rank(is_asked)
        return False

    def finish(self, step: int, position: dict[str, Any]) -> None:
        """Take a last snapshot, so that a fault after the training does not repeat it. Collective."""
        if not self._is_running:
            return
        self._begin_audit()  # a resume may have had no step left
        with self.guard:
            if step > self._framework_step:
                self._end_last_step(step, position)
            self._state_saver.finish()
            # zrun's checkpoints may now be deleted, unless the job was stopped and will resume from them.
            if not self.was_stop_requested() and self._context.rank == 0:
                with in_phase(self._context, Phase.SAVE):
                    self._sequence.cache.training_ended(
                        framework_saved=self._framework_checkpoints.newest_step() >= step
                    )
            self._release()

    def _end_last_step(self, step: int, position: dict[str, Any]) -> None:
        """Snapshot a step after which the loop has ended without reaching another safe point."""
        saver = self._state_saver
        self._advance(step, position)
        self._framework_saved = False
        saver.checkpoints.finish()  # a save in progress may be reading the snapshot's memory
        saver.snapshot(last=True)  # the usual bookkeeping at the end of a step
        saver.snapshot_now(last=True)  # the copy itself, even if none is due
        saver.save_for_retry()  # a checkpoint, if an earlier attempt has raised after this step

    def close(self) -> None:
        """Let go of the script's objects. This starts no collective, because one rank may have raised."""
        was_running = self._is_running
        self._release()
        if was_running:
            # If a full disk has ended the training, free zrun's own space now, because the script may catch the error.
            room.make_room(sys.exc_info()[1])
            with suppress(Exception), in_phase(self._context, Phase.SAVE):
                self._state_saver.leave()
        self._attribute_state = None
        if self._state is not None:
            self._state = None
            self._state_saver.attach(TrainState())

    def _release(self) -> None:
        self._variables = None
        if self._is_running:
            self._sequence.use = Use.FREE
        if self._state_saver.policy is self._policy:  # the saver is shared, so leave another training's policy alone
            self._state_saver.policy = DiskPolicy()
            self._state_saver.after_snapshot = None
        self._training.remove_saver(self)
        if self._extra_saver is not None:
            self._training.remove_saver(self._extra_saver)
            self._extra_saver = None
        self._stage = _ManagedStage.OFF

    # Errors that end the attempt. The next one must know whether zrun's state may have caused them.

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Surround code without which the resume is wrong. An error ends the attempt."""
        try:
            yield
        except (ResumeRiskError, FrozenMissingError, UnreadableError):
            raise  # these say nothing against the state
        except Exception as error:
            self._errors.restore_failed(error, self._framework_step)
            raise CheckpointError(
                f"zrun could not restore its own state: {describe_error(error)}",
                hint="the next attempt resumes from the newest state or checkpoint that is usable",
            ) from None  # the report would take the cause's code, which rules a restart out

    def _call_failed(self, error: Exception) -> None:
        """Handle an exception that has ended `train()` or `fit()`."""
        if not isinstance(error, ZrunError):  # `restoring` has judged those that matter
            self._errors.record(error, self._framework_step)

    # Failures after which the training goes on without zrun's saves

    def step_aside(self, reason: str) -> None:
        """Leave this training to the framework's checkpoints, with one notice. Call it on every rank."""
        if self.active and self._context.rank == 0:
            self._context.warn(_notice(f"of this: {reason}"))
        self.close()

    def _fail(self, error: Exception) -> None:
        """Switch the saving off. A lost peer gets no notice: it has given its own, or its failure ends the attempt."""
        if self._stage is _ManagedStage.OFF:
            return
        if not consensus.is_lost_peer(error):
            self._context.warn(_notice(f"of an error ({summarize(error)})"))
        self._switch_off()

    def _switch_off(self) -> None:
        """Stop saving on this rank. The others notice the lost connection and stop too, so none waits for it."""
        self._context.part(Attendance).report_absence(resumes=True)
        consensus.disconnect()
        self.close()


def _notice(cause: str) -> str:
    return f"zrun takes no snapshots of this training, and cannot save it at a stop, because {cause.rstrip('.')}"


def _group_size() -> int:
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
