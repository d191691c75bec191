"""Records the steps that follow a save, and compares them when a restart repeats them.

After a save at step 100, values such as the loss are measured in steps 101 to 103. An attempt that resumes from that
save measures them again.

Two things can be compared in other steps too. A DataLoader's samples are recorded elsewhere, for every step. Rank 0's
learning rates are recorded here, for every step after the first save.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any, Final

from zrun.core.hooks import optimizer_steps
from zrun.core.host.storage_thread import StorageThread
from zrun.formats.script_saves.history import SaveId
from zrun.formats.step_records import Part, StepRecord
from zrun.restart.verify import live_objects
from zrun.restart.verify.high_losses import HighLosses
from zrun.restart.verify.learning_rates import LearningRates
from zrun.restart.verify.references import Reference
from zrun.restart.verify.repeated_steps import DEVICE_TOLERANCE, HOST_TOLERANCE, STEPS, RepeatedSteps
from zrun.restart.verify.results import report_all
from zrun.restart.verify.step_judges import FrameworkRepeats, ScriptSteps
from zrun.restart.verify.step_recorder import StepRecorder
from zrun.restart.verify.weights import Weights
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import is_capturing, optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of

_SEARCHED_ATTEMPTS: Final = 3
"""How many earlier attempts are searched for the samples of the repeated steps."""


class StepChecks:
    """Each of three fields, while it is set, gives `before_update` something to do:

    - `to_record`: measure these steps, and store the values. A save fills it, through `record_steps`.
    - `repeated_steps_check`: compare the steps with an earlier attempt's. A resume sets it, through `compare_*`.
    - `rates`: record the learning rates, and after a resume also compare them. Only rank 0 has it.
    """

    def __init__(self, rank: RankContext, weights: Weights) -> None:
        self.pause_file_tracking: Callable[[], AbstractContextManager[None]] = nullcontext
        """Returns a context in which zrun's own file operations are not mistaken for the script's."""
        self.repeated_steps_check: RepeatedSteps | None = None
        self.rates: LearningRates | None = None
        self.high_losses = HighLosses(rank, lambda: self.recorder)
        self._saved_step = -1
        """The step of the newest save or resume. The next update still sees its state."""
        self.to_record: dict[int, bool] = {}
        """The coming steps that get a record, each with whether the save before it was a checkpoint."""
        self.is_recording = False
        """Some measurements may still be on their way from the GPU, so that a later step must flush the recorder."""

        self._rank = rank
        self._weights = weights
        self._training = training_of(rank)
        self._optimizer_steps = optimizer_steps_of(rank)

    @cached_property
    def recorder(self) -> StepRecorder:
        return StepRecorder(self._rank, StorageThread())

    def record_steps(self, *, after_checkpoint: bool) -> None:
        """Record the next steps, because the training's state has just been saved."""
        self._saved_step = self._training.step
        self._follow_rates()
        self.high_losses.state_saved(self._saved_step)
        for step in range(self._training.step + 1, self._training.step + STEPS + 1):
            self.to_record[step] = after_checkpoint or self.to_record.get(step, False)

    def compare_samples(self, step: int, attempts: range) -> None:
        """Compare only the samples of the steps after `step`, with the first of `attempts` that has them."""
        self.repeated_steps_check = RepeatedSteps(self._rank, step, {}, attempts[:_SEARCHED_ATTEMPTS])

    def compare_after_own_state(self, save: SaveId) -> None:
        """Compare a framework's steps after a resume from zrun's state."""
        records = self.recorder.read(save.attempt, save.step)
        attempts = range(save.attempt, self._rank.attempt)[:_SEARCHED_ATTEMPTS]
        self.repeated_steps_check = FrameworkRepeats(self._rank, save.step, records, attempts, from_own_state=True)
        self._saved_step = save.step
        self._follow_rates(save)

    def compare_after_checkpoint(self, save: SaveId, reference: Reference) -> None:
        """Compare the steps after a resume from the script's checkpoint. `reference` has samples of its weights."""
        attempts = range(save.attempt, self._rank.attempt)[:_SEARCHED_ATTEMPTS]
        self._saved_step = save.step
        self._follow_rates(save)
        if self._training.source is StepSource.OPTIMIZERS:
            self._compare_plain_loop(save, reference, attempts)
        else:
            records = self.recorder.read(save.attempt, save.step)
            self.repeated_steps_check = FrameworkRepeats(self._rank, save.step, records, attempts, from_own_state=False)

    def _compare_plain_loop(self, save: SaveId, reference: Reference, attempts: range) -> None:
        """Compare a loop without a framework. That includes its loss, within a tolerance that is narrower on a CPU."""
        on_host = all(
            parameter.is_cpu for parameter in live_objects.optimized_tensors(self._weights.optimizers).values()
        )
        # A save in 16 bits rounds the weights, so the loss then needs the wider tolerance even on a CPU. Nothing was
        # rounded if each loaded weight has one of the digests from the time of the save.
        is_unrounded = set(self._weights.take_digest().values()) <= set(reference.saved.values())

        # A forward pass may itself change weights, as an embedding with `max_norm` does (`reference.changed`). Its
        # batch may differ after the resume, so the recorded values need not repeat. They are then not compared.
        records = {} if reference.changed else self.recorder.read(save.attempt, save.step)
        tolerance = HOST_TOLERANCE if on_host and is_unrounded else DEVICE_TOLERANCE
        self.repeated_steps_check = ScriptSteps(self._rank, save.step, records, attempts, tolerance)

    def stop_comparing(self) -> None:
        self.repeated_steps_check = None
        self.high_losses.stop_comparing()
        if self.rates is not None:
            self.rates.stop_comparing()

    def _follow_rates(self, resumed_from: SaveId | None = None) -> None:
        """On rank 0, record the learning rates from now on. After a resume, also compare them with the earlier ones."""
        if self._rank.rank != 0:
            return
        if self.rates is None:
            self.rates = LearningRates(self.recorder)
        if resumed_from is not None:
            self.rates.start_comparing(resumed_from.attempt, resumed_from.step)

    # In each step

    def before_update(self, optimizer: Any) -> None:
        """Record and compare the step that `optimizer` is about to complete."""
        # With several optimizers, as in a GAN, the first update counts the step. The later ones belong to that step,
        # whose number is then `training.step` already.
        completes_step = self._optimizer_steps.may_complete_step(optimizer)
        if self.rates is not None:
            step = self._training.step + 1 if completes_step else self._training.step
            results = self.rates.add(step, live_objects.real_optimizer(optimizer), at_once=step in self.to_record)
            report_all(self._rank, results)

        # Nothing is measured during the capture of a CUDA graph, which a wait for the device would break.
        if completes_step and (self.to_record or self.is_recording or self.repeated_steps_check) and not is_capturing():
            measured = self._measure(self._training.step + 1, optimizer)
            self.high_losses.step_measured(measured)
            if self.repeated_steps_check is not None and self.repeated_steps_check.is_due(measured.step):
                with self.pause_file_tracking():
                    report_all(self._rank, self.repeated_steps_check.compare_until(measured))

    def _measure(self, step: int, optimizer: Any) -> StepRecord:
        """Measure and record the step, if it follows a save or repeats a recorded step.

        Only a repeated step waits for its values to arrive from the device. Otherwise the result may be empty.
        """
        measured = StepRecord(step)
        is_compared = self.repeated_steps_check is not None and step in self.repeated_steps_check.records
        if step in self.to_record or is_compared:
            parts = self._take_measures(step, optimizer)
            # The recorder calls its listener once the values have reached the host, which fills `measured`.
            self.recorder.listener = lambda record: measured.add(record.parts if record.step == step else {})
            self.recorder.add(step, parts, after_checkpoint=self.to_record.pop(step, False))
            self.is_recording = True
        if self.is_recording:
            # `flush` returns whether all values have arrived. If not, the next step calls it again.
            self.is_recording = not self.recorder.flush(wait=is_compared)
        return measured

    def _take_measures(self, step: int, optimizer: Any) -> dict[Part, dict[str, Any]]:
        """Measure the values that can be compared in this kind of loop:

        loop            in each measured step                        only while the state is the saved one
        a framework's   torch's generators                           weights, moments, loss scale
        captured        generators, loss, learning rates, weights
        any other       generators, loss                             loss scale
        """
        from zrun.restart.verify import loop_measures  # it imports torch

        # Before the first update after a save, the state is still the saved one. But under torch.compile, this hook may
        # run only after the update.
        sees_saved_state = step == self._saved_step + 1 and not optimizer_steps.may_notify_after_update(optimizer)

        if self._training.source is StepSource.FRAMEWORK:
            parts = {Part.GENERATORS: loop_measures.measure_torch_generators()}
            if sees_saved_state:
                parts |= loop_measures.measure_state(optimizer)
                parts[Part.SCALER] = loop_measures.measure_scaler(optimizer)
            return parts

        parts = loop_measures.measure_draws_and_loss()
        if self._rank.settings.capture_loop:
            return parts | loop_measures.measure_rates_and_weights(optimizer)
        if sees_saved_state:
            parts[Part.SCALER] = loop_measures.measure_scaler(optimizer)
        return parts

    def epoch_ended(self) -> None:
        if self.repeated_steps_check is not None:
            report_all(self._rank, self.repeated_steps_check.epoch_ended())
