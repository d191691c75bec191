"""Checks that a restarted script goes on with the weights, optimizer state and data that it had when it saved.

For a checkpoint of the script's after step 100, the order is:

    attempt 1   at the save           ReferenceRecorder writes a *reference*: samples of the weights and optimizers
                before update 101     it adds what the script has changed since
                in steps 101 to 103   StepChecks records values such as the loss
    attempt 2   before update 101     CheckpointCheck compares the weights and optimizers with the reference
                from step 101 on      StepChecks compares the repeated steps with their records

zrun's own state needs no reference, because RestoredState samples it just after the restore.
"""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import cached_property
from typing import Any

from zrun.core.guard import Guard
from zrun.core.hooks import optimizer_steps
from zrun.formats.script_saves.history import SaveId
from zrun.restart.verify.beginning import BeginningCheck
from zrun.restart.verify.checkpoint_check import CheckpointCheck, Match
from zrun.restart.verify.learning_rates import read_recorded_rates
from zrun.restart.verify.references import Reference, References
from zrun.restart.verify.repeated_steps import RepeatedSteps
from zrun.restart.verify.restored_state import RestoredState
from zrun.restart.verify.resume import Resume, ResumeFinder
from zrun.restart.verify.save_recorder import ReferenceRecorder
from zrun.restart.verify.step_checks import StepChecks
from zrun.restart.verify.step_recorder import StepRecorder
from zrun.restart.verify.weights import Weights
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import is_capturing, optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of


class Verifier:
    """Decides when each check runs.

    A script may still change its weights after a save or a load. So these calls only leave work pending, which
    `_continue_from_state` does when training continues:

        call                    what has happened              the pending work
        record_save             the script saves               add its later changes to the reference
        record_restored_state   zrun has restored its state    check that the state is still as restored
        schedule_resume_check   a checkpoint is being loaded   compare the weights with its reference
        look_for_resume         the script may load one        find out whether it has, and if so compare likewise

    Training continues at the same point in both attempts: the start of the next step if a framework has given its model
    to `use_model`, and otherwise the start of the next optimizer step.

    No method is collective, and the only exception that reaches the script is ResumeRiskError.
    """

    def __init__(self, rank: RankContext) -> None:
        self.guard = Guard("the check of resumed weights", rank.warn)
        self.has_other_steps = False
        """The global batch or the optimizers' settings have changed, so repeated steps cannot be compared."""
        self._has_other_weights = False
        """The script resumes from an average on purpose, so nothing can be compared."""

        # `follow_script_saves` sets these three.
        self._references: References | None = None
        self._resume_finder: ResumeFinder | None = None
        self._pause_file_tracking: Callable[[], AbstractContextManager[None]] = nullcontext
        """Keeps zrun's own file operations from being taken for the script's."""

        self._rank = rank
        self._training = training_of(rank)
        self._steps = optimizer_steps_of(rank)
        self._weights = Weights(rank)
        self.beginning_check = BeginningCheck(rank, self._weights)
        self._beginning_guard = Guard("the comparison with the job's first steps", rank.warn)
        self._reference_recorder = ReferenceRecorder(rank, self._weights, self.beginning_check)
        """Writes the references. Its `open_save` is a save after which training has not continued yet."""
        self._checkpoint_check = CheckpointCheck(rank, self._weights)
        self._step_checks = StepChecks(rank, self._weights)
        self.high_losses = self._step_checks.high_losses

        # The pending work.
        self._restored: RestoredState | None = None
        """The samples of zrun's own state, taken just after its restore."""
        self._resume: Resume | None = None
        """A resume from a checkpoint. Its `candidates` are the saves that may have been loaded, with references."""
        self._looks_for_resume = False
        """The script may have resumed by itself, which `_resume_finder` can tell."""
        self._match_at_load: Match | None = None
        """How the weights compared just after a framework had loaded them. It is reported only if no step follows."""

        self._training.update_listeners.append(self._training_continues)
        self._training.epoch_listeners.append(self._step_checks.epoch_ended)
        self._training.epoch_listeners.append(self.beginning_check.epoch_ended)

    @cached_property
    def recorder(self) -> StepRecorder:
        return self._step_checks.recorder

    @property
    def is_undecided(self) -> bool:
        """Whether one of the next steps may still end this restart."""
        return self.beginning_check.is_undecided or self.high_losses.is_undecided

    @property
    def repeated_steps_check(self) -> RepeatedSteps | None:
        """What compares the steps after the resume. A captured loop sets its own."""
        return self._step_checks.repeated_steps_check

    @repeated_steps_check.setter
    def repeated_steps_check(self, check: RepeatedSteps | None) -> None:
        self._step_checks.repeated_steps_check = check

    def follow_script_saves(
        self, references: References, resume_finder: ResumeFinder, paused: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """Call once if the script's files are tracked. Without that, no references are written."""
        self._references = references
        self._resume_finder = resume_finder
        self._pause_file_tracking = paused
        self._step_checks.pause_file_tracking = paused

    def preserve_differing_saves(self, preserve: Callable[[SaveId], str]) -> None:
        """Have `preserve` called with a save from which the script has got other weights, and is going to train on."""
        self._checkpoint_check.preserve = preserve

    # The start and the end of a framework's loop

    def use_model(self, model: Any) -> None:
        """Call with the wrapped model once a framework has loaded it, and with None when it has left its loop."""
        self._weights.use_model(model)
        self._reference_recorder.open_save = None
        if model is None:
            self._training_ended()
        elif self._resume is not None and self._match_at_load is None and not self.guard.disabled:
            with self.guard, self._pause_file_tracking():
                self._check_load(self._resume)

    def _check_load(self, resume: Resume) -> None:
        """Compare the weights as a framework has loaded them, and load them in another way if they differ."""
        for save, reference in resume.candidates.items():
            # Compare with the weights in the checkpoint, and ignore what the script had `changed` after that save.
            as_saved = replace(reference, changed={}, reliable=True)
            match = Match(save, as_saved, self._weights.compare(as_saved))
            if match.comparison.different and resume.reload is not None:
                match = self._checkpoint_check.repair(resume, match, self._references)
            self._match_at_load = match

    def _training_ended(self) -> None:
        """Drop the pending work, because the framework has left its loop."""
        resume = self._resume
        match_at_load = self._match_at_load
        self._resume = None
        self._match_at_load = None
        self._restored = None
        self.has_other_steps = False
        self._checkpoint_check.has_other_rates = False
        self._step_checks.to_record.clear()
        self._step_checks.stop_comparing()

        if self._references is None or self.guard.disabled:
            return
        with self.guard, self._pause_file_tracking():
            # Delete zrun's copies of the weights that the script has changed after its saves.
            self._references.drop_corrections()
            # A resume that is still pending had no step left to train. The script may go on to use its weights, so
            # report them now. A difference would end the job if zrun counted as the cause. Here it is only a risk.
            if resume is not None and match_at_load is not None:
                self._checkpoint_check.report_weights(replace(resume, is_caused_by_zrun=False), match_at_load)

    # Saves

    def record_save(self, save: SaveId, kept: Iterable[SaveId]) -> None:
        """Record a save. Call before each of its files. `kept` are the saves that still have files."""
        if self._references is None or self.guard.disabled:
            return
        with self.guard:
            is_new_save = self._reference_recorder.record(self._references, save, kept)
            is_plain_loop_or_framework = (
                self._training.source is StepSource.OPTIMIZERS or self._weights.model is not None
            )
            if is_new_save and is_plain_loop_or_framework:
                self._step_checks.record_steps(after_checkpoint=True)

    def record_steps(self, *, after_checkpoint: bool) -> None:
        """Record the next steps, because the training's state has just been saved."""
        self._step_checks.record_steps(after_checkpoint=after_checkpoint)

    # A resume from zrun's state

    def record_restored_state(self, state: Any, step: int) -> None:
        """Record the TrainState that zrun has just restored."""
        with self.guard, self._pause_file_tracking():
            self._restored = RestoredState(self._rank, state)
            if not self._training.uses_session:  # a Session compares its steps itself
                newest_first = range(self._rank.attempt - 1, 0, -1)
                self._step_checks.compare_samples(step, newest_first)
            elif not self.has_other_steps:
                self.high_losses.expect(step)

    def framework_restored(self, save: SaveId) -> None:
        """After `record_restored_state`, compare a framework's next steps with those of the attempt that saved."""
        with self.guard, self._pause_file_tracking():
            self._step_checks.compare_after_own_state(save)
            if not self.has_other_steps:
                self.high_losses.expect(save.step)

    def check_restored(self, *, after_hooks: bool) -> None:
        """Compare the state, once, with the record that `record_restored_state` has made.

        `after_hooks` says that only callbacks such as `on_train_begin` have run since. Different weights then raise
        ResumeRiskError.
        """
        restored = self._restored
        if restored is None:
            return
        self._restored = None
        with self.guard:
            restored.check(after_hooks=after_hooks)

    # A resume from a checkpoint of the script or its framework

    def schedule_resume_check(self, resume: Resume | None) -> None:
        """Check `resume` when training continues, in the place of any that was scheduled before."""
        self._resume = resume
        self._match_at_load = None
        self._looks_for_resume = False

    def look_for_resume(self) -> None:
        """Ask the `ResumeFinder` once, before the next update, unless zrun has started a resume by then."""
        self._looks_for_resume = True

    def stop_looking_for_resume(self) -> None:
        self._looks_for_resume = False

    def expect_other_steps(self) -> None:
        """Compare no repeated step of this training, because its global batch has changed."""
        self.has_other_steps = True
        self._step_checks.stop_comparing()

    def expect_other_rates(self) -> None:
        """Compare neither the learning rates nor the repeated steps, because the optimizers have new settings."""
        self.expect_other_steps()
        self._checkpoint_check.has_other_rates = True
        if self._restored is not None:
            with self.guard:
                self._restored.sample_optimizers()

    def expect_other_weights(self) -> None:
        """Compare nothing after a resume, and only continue the count of steps."""
        self._has_other_weights = True

    def is_loaded(self, resume: Resume) -> bool:
        """Return whether the weights seem to come from one of the saves. True if they cannot be compared."""
        if self._weights.model is not None:  # a framework has finished loading before its first step
            return True
        if self._has_other_weights:
            return True
        with self.guard:
            return self._checkpoint_check.seems_loaded(resume)
        return True  # the guard has absorbed an error

    def check_now(self, resume: Resume, *, comparable: bool) -> None:
        """Check a resume at once, without waiting for an update. `comparable` says that the weights can be compared."""
        if resume.candidates and not self.guard.disabled:
            with self.guard, self._pause_file_tracking():
                # With shared references, `_check` numbers the next steps from the save's step on. That would be wrong
                # for a script that has only read the file, so its weights must show the load too.
                renumbers = resume.has_shared_references and comparable and self.is_loaded(resume)
                self._check(replace(resume, has_shared_references=renumbers), comparable=comparable)

    # When training continues

    def _training_continues(self, optimizer: Any) -> None:
        """Do all that is due. `optimizer` is about to step, or is None at the start of a framework's step."""
        last_call_by_optimizer = self._weights.optimizers
        if optimizer is None and self._weights.model is None:
            return  # without a framework's model, the checks wait for an optimizer's step

        is_new_optimizer = optimizer is not None and optimizer not in last_call_by_optimizer
        if optimizer is not None:
            # An optimizer counts as in use if it has stepped in this *round*, which began at this one's previous step.
            # After A, B, A as calls 7 to 9, the last calls are {A: 9, B: 8}, and the round began at call 7.
            self._weights.round_start_call = last_call_by_optimizer.get(optimizer, self._weights.round_start_call)
            last_call_by_optimizer[optimizer] = self._steps.step_call_count

        has_pending_work = (
            self._restored or self._reference_recorder.open_save or self._resume or self._looks_for_resume
        )
        if has_pending_work and not self.guard.disabled:
            self._continue_from_state(optimizer, is_new_optimizer=is_new_optimizer)

        follows_script_saves = self._references is not None and not self._training.uses_session
        if optimizer is not None and follows_script_saves and not self._beginning_guard.disabled:
            with self._beginning_guard:
                self._follow_beginning(optimizer, is_new_optimizer=is_new_optimizer)

        checks = self._step_checks
        has_step_checks = checks.to_record or checks.is_recording or checks.repeated_steps_check or checks.rates
        if optimizer is not None and has_step_checks and not self.guard.disabled:
            with self.guard:
                checks.before_update(optimizer)

    def _follow_beginning(self, optimizer: Any, *, is_new_optimizer: bool) -> None:
        if self.guard.disabled:  # no reference would get the record
            return
        if is_new_optimizer and not is_capturing() and not optimizer_steps.may_notify_after_update(optimizer):
            self.beginning_check.sample_weights()
        if self._steps.may_complete_step(optimizer):
            self.beginning_check.before_update(optimizer)

    def _continue_from_state(self, optimizer: Any, *, is_new_optimizer: bool) -> None:
        """Complete the record of a save, and compare the state of a resume."""
        open_save = self._reference_recorder.open_save
        resume = self._resume
        resume_finder = self._resume_finder if self._looks_for_resume else None
        self._reference_recorder.open_save = None
        self._resume = None
        self._looks_for_resume = False

        with self.guard, self._pause_file_tracking():
            # The weights cannot be compared during the capture of a CUDA graph, or if this hook runs after the update.
            comparable = not is_capturing() and not (
                optimizer is not None and optimizer_steps.may_notify_after_update(optimizer)
            )
            if open_save:
                save, reference = open_save
                self._complete_reference(save, reference, is_new_optimizer=is_new_optimizer, comparable=comparable)
            if resume is None and resume_finder is not None:
                resume = resume_finder.find_resume(comparable=comparable)
            if resume is not None and resume.candidates:
                self._check(resume, comparable=comparable)
            if optimizer is not None and comparable:
                self.check_restored(after_hooks=False)

    def _complete_reference(
        self, save: SaveId, reference: Reference, *, is_new_optimizer: bool, comparable: bool
    ) -> None:
        """Add to a save's reference what the script has changed between that save and this update."""
        if self._references is None:
            return
        if is_new_optimizer:
            self._reference_recorder.complete_with_new_optimizer(self._references, save, reference)
        elif comparable:
            self._reference_recorder.complete(self._references, save, reference)

    def _check(self, resume: Resume, *, comparable: bool) -> None:
        """Find the save that the weights come from, compare the rest with it, and continue its count of steps."""
        check = self._checkpoint_check
        match = check.best_match(resume, comparable=comparable)
        save = match.save
        self.beginning_check.take_over(match.reference)
        if resume.has_shared_references:  # all ranks see the same references, so they continue the count alike
            self._steps.continue_from(save.step, after_warm_up=resume.after_warm_up)
        if self._has_other_weights:
            return
        # The script had changed its weights after the save, as by swapping out averaged ones. Try to repeat that.
        if match.comparison.different and match.reference.changed:
            match = check.repair(resume, match, self._references)

        starts_over = comparable and self._beginning_guard.call(self.beginning_check.is_start_over, match.reference)
        if not starts_over and not resume.is_caused_by_zrun:  # otherwise any difference ends the job
            with self._beginning_guard:
                self.beginning_check.compare_weights(resume.source, match.reference, match.comparison)

        risks_before = self._rank.count_risks()
        check.report_weights(resume, match)
        if comparable and not match.comparison.different:
            if resume.has_filled_option and match.comparison.equal:
                with self._beginning_guard:
                    self.beginning_check.compare_optimizers(resume.source, match.reference)
            check.report_optimizers(match.reference)

        # The next steps are not the recorded ones if they have other numbers, belong to another of the script's
        # trainings, or have another global batch. They then go unchecked.
        if self._training.step != save.step or resume.of_later_training or self.has_other_steps:
            return
        if not starts_over and self._rank.rank == 0:  # no other records its rates
            with self._beginning_guard:
                earlier_rates = read_recorded_rates(self.recorder, save.attempt, save.step)
                self.beginning_check.expect_rates(resume.source, save.step, earlier_rates)
        if self._rank.count_risks() == risks_before:
            self._step_checks.compare_after_checkpoint(save, match.reference)
            if match.comparison.equal and not match.comparison.different:
                self.high_losses.expect(save.step)
        else:  # other losses and rates would only follow from the difference that has been reported
            self._step_checks.compare_samples(save.step, range(save.attempt, self._rank.attempt))


def verifier_of(rank: RankContext) -> Verifier:
    return rank.part(Verifier)
