"""Checks that a restarted script goes on with the weights, optimizer state and data that it had when it saved.

A *digest* has a few sampled values of each weight. A *reference* is a file with the digest and a sample of the
optimizers at one save. For a checkpoint of the script's after step 100, the order is:

    attempt 1   at the save           saving writes the reference
                before update 101     _complete_reference adds what the script has changed since
                in steps 101 to 103   _follow_step records values such as the loss
    attempt 2   in the set-up         expect names the checkpoint, or look_for_resume has it found from the reads
                before update 101     _check compares the weights and the optimizers with the reference
                from step 101 on      _follow_step compares the repeated steps with their records

The weights are not `comparable` during the capture of a CUDA graph, or if zrun's hook may run after the update.

These fields of a `Resume` decide what a check may do:

    candidates   the reference of each save that the script may have loaded, newest first
    by_zrun      zrun has started the resume unasked, so weights that differ end the job
    shared       all ranks see the same references, so they can repair weights and continue the step count alike
    reload       loads the weights in another way, if they differ
"""

import time
import weakref
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import cached_property
from typing import Any, Final, NoReturn

from zrun.core.diagnosis.risks import WEIGHTS_NOT_RESTORED, ResumeRiskError
from zrun.core.hooks import optimizer_steps
from zrun.core.host.storage_thread import StorageThread
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Phase
from zrun.formats.script_saves.history import SaveId
from zrun.formats.step_records import Part, StepRecord
from zrun.restart.verify import digests, live_objects, optimizer_state
from zrun.restart.verify.digests import Digest, DigestComparison
from zrun.restart.verify.learning_rates import LearningRates
from zrun.restart.verify.references import Reference, References
from zrun.restart.verify.repeated_steps import (
    DEVICE_TOLERANCE,
    HOST_TOLERANCE,
    STEPS,
    FrameworkRepeats,
    RepeatedSteps,
    ScriptSteps,
)
from zrun.restart.verify.results import Agreed, FoundRisk, Result, Risk, hint_for
from zrun.restart.verify.resume import Resume, ResumeFinder
from zrun.restart.verify.step_recorder import StepRecorder
from zrun.restart.verify.weights import Tensors, Weights, describe
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import is_capturing, optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of

_FREE_S: Final = 2.0
_MAX_SHARE: Final = 0.01
"""A script that saves in every step gets digests only while they cost `_FREE_S` and this share of its CPU time."""


class Verifier:
    """Records what a resume has to bring back, and compares with it when training continues after a restart.

    There are three ways to record. `saving` is for a checkpoint of the script or its framework. `restored` is for
    zrun's own state, which was read under checksums, so that its record is taken just after the restore.
    `record_steps` is for the steps that follow either kind of save. A DataLoader's samples are always on record, and
    the learning rates are from the first save on.

    "When training continues" is the same point in both attempts: the start of the next step if a framework has given
    its model to `use_model`, and otherwise the start of the next optimizer step. The digest of a save is taken again at
    that point, so hooks that change weights in between are no false alarm, and a save of the wrong weights is noticed.

    If the weights differ after a resume that zrun started, they are repaired where possible, and otherwise the job
    ends. Any other difference is a resume risk. What cannot be compared is neither.
    No method is collective, and the only exception that reaches the script is ResumeRiskError.
    """

    def __init__(self, rank: RankContext) -> None:
        self.guard = Guard("the check of resumed weights", rank.warn)
        self._repair_guard = Guard("the repair of resumed weights", rank.warn)
        self._references: References | None = None
        self._resume_finder: ResumeFinder | None = None
        self._looks_for_resume = False
        self._paused: Callable[[], AbstractContextManager[None]] = nullcontext

        self._rank = rank
        self._training = training_of(rank)
        self._steps = optimizer_steps_of(rank)
        self._weights = Weights(rank)

        self.repeats: RepeatedSteps | None = None
        """Compares the steps after the resume."""
        self.rates: LearningRates | None = None
        self._saved_step = -1
        """The step of the newest save or resume. The next update still sees its state."""
        self._to_record: dict[int, bool] = {}
        """The coming steps that get a record, and whether they follow a checkpoint."""
        self._is_recording = False
        """Some measurements may not have reached the host yet."""
        self._round_began = 0
        """Where the present round of optimizers began, in the count of all their `step()` calls.

        If A, B and A make the calls 7, 8 and 9, this is 7. An optimizer whose last call is older is no longer in use.
        """

        self._restored: tuple[weakref.ref[Any], Digest, optimizer_state.Sample] | None = None
        """The TrainState that zrun has restored, with its digest and its optimizers' sample, until they are compared.
        """
        self._resume: Resume | None = None
        """The resume from a checkpoint that is to be checked when training continues."""
        self._open_save: tuple[SaveId, Reference] | None = None
        """The newest save, until training continues."""
        self._loaded: tuple[Reference, DigestComparison] | None = None
        """The result for the weights as a framework has loaded them. It counts if no step follows."""
        self._changes_weights = False
        """The script has been seen to change its weights between a save and the next step."""
        self.has_other_steps = False
        """The global batch has changed, so repeated steps cannot be compared."""
        self._spent_s = 0.0

        self._training.update_listeners.append(self._training_continues)
        self._training.epoch_listeners.append(self._epoch_ended)

    @cached_property
    def recorder(self) -> StepRecorder:
        return StepRecorder(self._rank, StorageThread())

    def follow_script_saves(
        self, references: References, resume_finder: ResumeFinder, paused: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """Call once if the script's files are tracked. Inside `paused`, file operations are not the script's."""
        self._references = references
        self._resume_finder = resume_finder
        self._paused = paused

    def use_model(self, model: Any) -> None:
        """Call with the wrapped model once a framework has loaded it, and with None when it has left its loop."""
        self._weights.use_model(model)
        self._open_save = None
        resume = self._resume
        loaded = self._loaded
        if model is None:
            self._resume = None
            self._loaded = None
            self._restored = None
            self.repeats = None
            self._to_record.clear()
            self.has_other_steps = False
            if self.rates is not None:
                self.rates.stop_comparing()

        if self.guard.disabled:
            return
        with self.guard, self._paused():
            if model is not None and resume is not None and loaded is None:
                self._check_load(resume)
            elif model is None and self._references is not None:
                self._references.drop_corrections()
                if resume is not None and loaded is not None:  # no step was left, and the script goes on with the model
                    self._conclude(replace(resume, by_zrun=False), *loaded)

    # Recording

    def saving(self, save: SaveId, kept: Iterable[SaveId]) -> None:
        """Record a save. Call before each of its files. `kept` are the saves that still have files."""
        if self._references is None or self.guard.disabled:
            return
        with self.guard:
            is_too_costly = self._spent_s > _FREE_S + _MAX_SHARE * time.process_time()
            if is_too_costly or self._weights.is_copy_of_rank_zero():
                return

            digest = self._digest()
            if self._open_save is not None and self._open_save[0] == save:
                reference = self._open_save[1]
                if reference.reliable and digests.compare(reference.saved, digest).different:
                    reference.reliable = False  # its files hold different weights, such as averaged ones
                    self._references.write(save, reference)
            elif digest:
                self._open_save = save, self._new_reference(digest)
                self._references.write(*self._open_save)
                self._references.keep_only({save, *kept})
                if self._training.source is StepSource.OPTIMIZERS or self._weights.model is not None:
                    self.record_steps(after_checkpoint=True)

    def restored(self, state: Any, step: int) -> None:
        """Record the TrainState that zrun has just restored."""
        with self.guard, self._paused():
            optimizers = optimizer_state.take(state.optimizers.values())
            self._restored = weakref.ref(state), digests.take(_weights_of(state)), optimizers
            if not self._training.uses_session:  # it measures its steps
                # There are no measured values to compare. The samples come from one of the last three attempts.
                self.repeats = RepeatedSteps(self._rank, step, {}, range(self._rank.attempt - 1, 0, -1)[:3])

    def framework_restored(self, save: SaveId) -> None:
        """After `restored`: compare a framework's next steps with those of the attempt that has saved the state."""
        with self.guard, self._paused():
            records = self.recorder.read(save.attempt, save.step)
            attempts = range(save.attempt, self._rank.attempt)[:3]
            self.repeats = FrameworkRepeats(self._rank, save.step, records, attempts, from_own_state=True)
            self._saved_step = save.step
            self._follow_rates(save)

    def _follow_rates(self, resumed_from: SaveId | None = None) -> None:
        if self._rank.rank != 0:
            return
        if self.rates is None:
            self.rates = LearningRates(self.recorder)
        if resumed_from is not None:
            self.rates.expect(resumed_from.attempt, resumed_from.step)

    def record_steps(self, *, after_checkpoint: bool) -> None:
        """Record the next steps, because the training's state has just been saved."""
        self._saved_step = self._training.step
        self._follow_rates()
        for step in range(self._training.step + 1, self._training.step + STEPS + 1):
            self._to_record[step] = after_checkpoint or self._to_record.get(step, False)

    def _measure(self, step: int, optimizer: Any) -> StepRecord:
        """Record the step if it follows a save. Return its values if they are to be compared, which waits for them."""
        measured = StepRecord(step)
        is_compared = self.repeats is not None and step in self.repeats.records
        if step in self._to_record or is_compared:
            parts = self._take_measures(step, optimizer)
            # The recorder calls its listener once the values have reached the host, which fills `measured`.
            self.recorder.listener = lambda record: measured.add(record.parts if record.step == step else {})
            self.recorder.add(step, parts, after_checkpoint=self._to_record.pop(step, False))
            self._is_recording = True
        if self._is_recording:
            self._is_recording = not self.recorder.flush(wait=is_compared)
        return measured

    def _take_measures(self, step: int, optimizer: Any) -> dict[Part, dict[str, Any]]:
        from zrun.restart.verify import loop_measures  # it imports torch

        # If the hook `is_late`, the update may have happened already.
        sees_saved_state = step == self._saved_step + 1 and not optimizer_steps.is_late(optimizer)
        if self._training.source is StepSource.FRAMEWORK:
            parts = {Part.GENERATORS: loop_measures.measure_torch_generators()}
            if sees_saved_state:
                parts |= loop_measures.measure_state(optimizer)
        else:
            parts = loop_measures.measure_draws_and_loss()
            if self._rank.settings.capture_loop:
                return parts | loop_measures.measure_rates_and_weights(optimizer)
        if sees_saved_state:
            parts[Part.SCALER] = loop_measures.measure_scaler(optimizer)
        return parts

    def _new_reference(self, digest: Digest) -> Reference:
        swaps_weights = any(
            hasattr(optimizer, "eval") for optimizer in self._weights.optimizers
        )  # schedule-free optimizers
        return Reference(
            self._rank.rank,
            self._rank.world_size,
            named=self._weights.model is not None,
            saved=digest,
            reliable=not (self._changes_weights or swaps_weights),
            optimizer=self._sample_optimizers(),
        )

    def _digest(self) -> Digest:
        began = time.thread_time()
        digest = self._weights.take()
        self._spent_s += time.thread_time() - began
        return digest

    def _sample_optimizers(self) -> optimizer_state.Sample | None:
        """Sample the optimizers that are in use now. A resume need not restore one from an earlier stage."""
        began = time.thread_time()
        current = [
            optimizer for optimizer, last_call in self._weights.optimizers.items() if last_call >= self._round_began
        ]
        sample = optimizer_state.take(current) if current else None
        self._spent_s += time.thread_time() - began
        return sample

    def _complete_reference(self, references: References, save: SaveId, reference: Reference) -> None:
        """Complete the record of a save with what training continues from."""
        digest = self._digest()
        changed = {name: digest[name] for name in digests.compare(reference.saved, digest).different}
        self._changes_weights |= bool(changed)
        optimizer = self._sample_optimizers()
        references.write(save, replace(reference, changed=changed, reliable=True, optimizer=optimizer, continued=True))
        if changed and reference.named and self._rank.rank == 0 and self._weights.can_repair(changed):
            previous_phase = self._rank.phase()
            self._rank.enter_phase(Phase.SAVE)
            try:  # the digest may have missed changes of other tensors
                references.write_correction(save, self._weights.trained())
            finally:
                self._rank.enter_phase(*previous_phase)

    # Comparing

    def expect(self, resume: Resume | None) -> None:
        """Check `resume` when training continues, in the place of any that was expected before."""
        self._resume = resume
        self._loaded = None
        self._looks_for_resume = False

    def look_for_resume(self) -> None:
        """Ask the `ResumeFinder` once, before the next update, unless zrun has started a resume by then."""
        self._looks_for_resume = True

    def stop_looking_for_resume(self) -> None:
        self._looks_for_resume = False

    def expect_other_steps(self) -> None:
        """Compare no repeated step of this training, because its global batch has changed."""
        self.has_other_steps = True
        self.repeats = None
        if self.rates is not None:
            self.rates.stop_comparing()

    def _training_continues(self, optimizer: Any) -> None:
        """Do all that is due. `optimizer` is about to step, or is None at the start of a framework's step.

        The other methods leave their work for this one in these fields:

            field               set by            the work
            _open_save          saving            add to the reference what has changed since the save
            _resume             expect            compare the state with that checkpoint's reference
            _looks_for_resume   look_for_resume   find the checkpoint from the script's reads, and do the same
            _restored           restored          compare the state with what zrun has restored
            _to_record          record_steps      measure this step, for a later attempt
            repeats             a resume          compare this step with the earlier attempt's
        """
        optimizers = self._weights.optimizers
        if optimizer is None and self._weights.model is None:
            return
        is_new_stage = optimizer is not None and optimizer not in optimizers
        if optimizer is not None:
            self._round_began = optimizers.get(optimizer, self._round_began)
            optimizers[optimizer] = self._steps.calls

        follows_save_or_load = self._restored or self._open_save or self._resume or self._looks_for_resume
        if follows_save_or_load and not self.guard.disabled:
            self._continue_from_state(optimizer, is_new_stage=is_new_stage)

        follows_steps = self._to_record or self._is_recording or self.repeats or self.rates
        if optimizer is not None and follows_steps and not self.guard.disabled:
            with self.guard:
                self._follow_step(optimizer)

    def _continue_from_state(self, optimizer: Any, *, is_new_stage: bool) -> None:
        """Complete the record of a save, and compare the state of a resume."""
        open_save = self._open_save
        resume = self._resume
        resume_finder = self._resume_finder if self._looks_for_resume else None
        self._open_save = None
        self._resume = None
        self._looks_for_resume = False

        with self.guard, self._paused():
            comparable = not is_capturing() and not (optimizer is not None and optimizer_steps.is_late(optimizer))
            if open_save and self._references is not None:
                save, reference = open_save
                if is_new_stage:  # a new optimizer takes over, so a resume need not restore the old one's state
                    self._references.write(save, replace(reference, optimizer=None))
                elif comparable:
                    self._complete_reference(self._references, save, reference)
            if resume is None and resume_finder is not None:
                resume = resume_finder.find_resume(comparable=comparable)
            if resume is not None and resume.candidates:
                self._check(resume, comparable=comparable)
            if optimizer is not None and comparable:
                self.check_restored(after_hooks=False)

    def _follow_step(self, optimizer: Any) -> None:
        """Record and compare the step that `optimizer` is about to complete."""
        completes_step = self._steps.may_complete_step(optimizer)
        if self.rates is not None:
            step = self._training.step + 1 if completes_step else self._training.step
            self._report(self.rates.add(step, live_objects.real_optimizer(optimizer), at_once=step in self._to_record))

        if completes_step and (self._to_record or self._is_recording or self.repeats) and not is_capturing():
            measured = self._measure(self._training.step + 1, optimizer)
            if self.repeats is not None and self.repeats.is_due(measured.step):
                with self._paused():
                    self._report(self.repeats.compare_until(measured))

    def _epoch_ended(self) -> None:
        if self.repeats is not None:
            self._report(self.repeats.epoch_ended())

    def check_restored(self, *, after_hooks: bool) -> None:
        """Compare the state, once, with the record that `restored` has made.

        A difference counts only `after_hooks`. By the first update, the script's loop may have made it on purpose.

        Raises:
            ResumeRiskError: If the weights differ `after_hooks` for the start of training, which an uninterrupted run
                would not have run again.

        """
        if self._restored is None:
            return
        state_reference, digest, sample = self._restored
        self._restored = None
        if (state := state_reference()) is None:
            return
        with self.guard:
            trained = _weights_of(state, trained_only=True)
            result = digests.compare(digest, digests.take(trained, limit=None))
            if result.different and after_hooks:
                self._rank.note(RankEventKind.WEIGHTS_CHECKED, equal=False)
                what = f"after the resume, a callback changed {describe(result)}"
                self._fail(what, "Initialize weights only at step 0.")
            if result.equal and not result.different:
                self._report([Agreed.WEIGHTS])
            optimizers = list(state.optimizers.values())
            self._report(optimizer_state.compare_with_restore(sample, optimizers, after_hooks=after_hooks))

    def is_loaded(self, resume: Resume) -> bool:
        """Return whether the weights seem to come from one of the saves. True if they cannot be compared.

        Before the first step, most tensors must agree. After it all must, since training alone may leave many alike.
        """
        if self._weights.model is not None:  # a framework has finished loading before its first step
            return True
        with self.guard:
            results = [self._weights.compare(reference) for reference in resume.candidates.values()]
            allowed_differences = [0 if resume.after_warm_up else len(result.equal) for result in results]
            return not results or any(
                len(result.different) <= limit for result, limit in zip(results, allowed_differences, strict=True)
            )
        return True  # the guard has absorbed an error

    def check_now(self, resume: Resume, *, comparable: bool) -> None:
        """Check a resume whose next update cannot be awaited. Its steps keep their numbers if the weights differ."""
        if resume.candidates and not self.guard.disabled:
            with self.guard, self._paused():
                renumbers = resume.shared and comparable and self.is_loaded(resume)
                self._check(replace(resume, shared=renumbers), comparable=comparable)

    def _check_load(self, resume: Resume) -> None:
        """Compare the weights as a framework has loaded them, and load them in another way if they differ."""
        for save, reference in resume.candidates.items():
            as_saved = replace(reference, changed={}, reliable=True)
            result = self._weights.compare(as_saved)
            if result.different and resume.reload is not None:
                result = self._repair(resume, save, as_saved, result)
            self._loaded = as_saved, result

    def _check(self, resume: Resume, *, comparable: bool) -> None:
        """Find the save that the weights come from, compare the rest with it, and continue its count of steps."""
        candidates = resume.candidates
        results = {
            save: self._weights.compare(reference) if comparable else DigestComparison()
            for save, reference in candidates.items()
        }
        # Prefer a save without differences, and among those one with tensors that could be compared.
        save = min(results, key=lambda candidate: (bool(results[candidate].different), not results[candidate].equal))
        result = results[save]
        reference = candidates[save]

        if resume.shared:
            self._steps.continue_from(save.step, after_warm_up=resume.after_warm_up)
        if result.different and reference.changed:
            result = self._repair(resume, save, reference, result)

        risks_before = self._rank.count_risks()
        self._conclude(resume, reference, result)
        if comparable and not result.different and reference.optimizer is not None:
            stepped = list(self._weights.optimizers) or self._weights.engines()
            is_own = self._weights.is_own(reference)
            self._report(
                optimizer_state.compare_with_save(
                    reference.optimizer, stepped, is_own=is_own, has_final_rates=reference.continued
                )
            )

        if self._training.step == save.step and not resume.of_later_training and not self.has_other_steps:
            self.repeats = self._repeats_after(save, reference, is_as_saved=self._rank.count_risks() == risks_before)

    def _repeats_after(self, save: SaveId, reference: Reference, *, is_as_saved: bool) -> RepeatedSteps:
        """Return the comparer for the steps that this attempt repeats after `save`.

        If the state `is_as_saved`, it compares measured values and samples. Otherwise a difference has been reported
        already, from which other losses and rates follow, so it compares only the samples.
        """
        attempts = range(save.attempt, self._rank.attempt)[:3]
        if not is_as_saved:
            return RepeatedSteps(self._rank, save.step, {}, attempts)
        self._saved_step = save.step
        self._follow_rates(save)
        if self._training.source is not StepSource.OPTIMIZERS:
            records = self.recorder.read(save.attempt, save.step)
            return FrameworkRepeats(self._rank, save.step, records, attempts, from_own_state=False)

        on_host = all(parameter.is_cpu for parameter in live_objects.optimized(self._weights.optimizers).values())
        # A save in 16 bits rounds the weights, so the loss then needs the wider tolerance even on a CPU.
        is_unrounded = set(self._weights.take().values()) <= set(reference.saved.values())
        # If the weights changed after the save, compare no measured values: a forward pass may have made that change,
        # and on another batch than now.
        records = {} if reference.changed else self.recorder.read(save.attempt, save.step)
        tolerance = HOST_TOLERANCE if on_host and is_unrounded else DEVICE_TOLERANCE
        return ScriptSteps(self._rank, save.step, records, attempts, tolerance)

    def _repair(self, resume: Resume, save: SaveId, reference: Reference, result: DigestComparison) -> DigestComparison:
        """Put the right weights in place if zrun has started the resume and can do so. Return how they compare then.

        There are two repairs. If the script saved averaged weights and then swapped the trained ones back in,
        `_complete_reference` has written those to a *correction* file, which is loaded now. Otherwise the framework has
        loaded the checkpoint only in part, and `resume.reload` reads it again.
        """
        if not (resume.by_zrun and resume.shared and self._weights.can_repair(result.different)):
            return result
        with self._repair_guard:
            if reference.changed and self._references is not None:
                self._weights.repair(self._references.read_correction(save))
            elif resume.reload is not None:
                self._weights.repair(resume.reload(self._weights.model))
        repaired = self._weights.compare(reference)
        if not repaired.different and self._rank.rank == 0:
            cause = "was saved with other weights swapped in" if reference.changed else "was not loaded completely"
            self._rank.warn(f"{resume.source} {cause}. zrun restored {describe(result)}")
        return repaired

    # Reporting

    def _report(self, results: Iterable[Result]) -> None:
        for result in results:
            result.report(self._rank)

    def _conclude(self, resume: Resume, reference: Reference, result: DigestComparison) -> None:
        """Report how the weights compare, and end the job if they differ after a resume that zrun has started."""
        if result.equal and reference.rank != self._rank.rank and not self._repair_guard.disabled:
            # The reference is another rank's, and some tensors match, so this rank has loaded the checkpoint. The rest
            # may rightly differ: DDP does not synchronize parameters that were unfrozen after wrapping.
            result = DigestComparison(result.equal, {}, [*result.missing, *result.different])
        if not result.different:
            self._report([Agreed.WEIGHTS] if result.equal and not result.missing else [])
            return
        self._rank.note(RankEventKind.WEIGHTS_CHECKED, equal=False)
        what = f"after the resume from {resume.source}, {describe(result)} differ from the trained weights"
        hint = hint_for(Risk.WEIGHTS_DIFFER)
        if reference.changed.keys() & result.different.keys():
            hint = "The script changed them after the save. If it swaps in averaged weights, save the trained ones too."
        if resume.by_zrun:
            self._fail(what, hint)
        self._report([FoundRisk(Risk.WEIGHTS_DIFFER, what, hint)])

    def _fail(self, what: str, hint: str) -> NoReturn:
        hint += " To leave resuming to the script, set checkpoint.resume to never."
        self._rank.report_risk(WEIGHTS_NOT_RESTORED, what, hint)
        raise ResumeRiskError(what, hint)


def _weights_of(state: Any, *, trained_only: bool = False) -> Tensors:
    """Return this rank's weights in a TrainState."""
    return {
        f"{component}/{name}": tensor
        for component, model in state.indexes().items()
        for name, tensor in live_objects.weights_of(model, trained_only=trained_only).items()
    }


def verifier_of(rank: RankContext) -> Verifier:
    return rank.part(Verifier)
