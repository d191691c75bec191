"""Compares the steps that a resume repeats with their records from an earlier attempt, and says what that means.

If a job saves at step 100 and fails at step 140, the restart repeats the steps from 101 on, which should go as before.
Two records show whether they do. A `StepRecord` has values that were measured in the first steps after the save, such
as the loss. A `RankRecord`, the *record of batches*, has the samples of each step, and in `passes` a list for each
step: [the number of the loader's pass, the dataset's length, the number of ranks].
"""

from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.ipc.events import RankEventKind
from zrun.core.run_dir import RunFolder
from zrun.formats.batches.records import RankRecord
from zrun.formats.step_records import Part, StepComparison, StepRecord, Tolerances, compare
from zrun.restart.verify.repeated_stream import RepeatedStream
from zrun.restart.verify.results import Agreed, FoundRisk, Result, Risk
from zrun.watch.errors import samples
from zrun.watch.rank.context import RankContext

STEPS: Final = 3
"""Computed values are compared only this soon after a resume, because rounding differences grow with every step."""
HOST_TOLERANCE: Final = 1e-3
DEVICE_TOLERANCE: Final = 2e-2
"""More than two units in the last place of bfloat16."""
STATE_TOLERANCE: Final = 1e-5
"""For sums of values that are restored exactly."""
_STATE_PARTS: Final = (Part.SCALER, Part.WEIGHTS, Part.MOMENTS)
"""These parts are compared in the first step only, because the first update changes them."""
_STATE_HINT: Final = "Check that no callback resets a part of the training's state in its first step."
_ORDER_HINT: Final = (
    "Make each epoch's order depend only on a seed and the epoch's number, not on the epochs before it, and on a "
    "resume skip the batches that it has already used."
)
_STREAM_HINT: Final = f"Unless just a random augmentation differs, samples may be repeated or omitted. {_ORDER_HINT}"
_LOSS_HINT: Final = (
    "Save and load all that the loss depends on: the position in the data, the states of the random generators, "
    "buffers, and any other model."
)


class RepeatedSteps:
    """Follows one rank after a resume from step `resumed`, until the first difference.

    Before each update, the verifier asks `is_due`, and if so calls `compare_until`. `records` has the earlier
    measurements. The earlier samples come from the first of `attempts` that has taken the step after `resumed`. Reading
    the record of batches is slow, so the distance from the resume doubles between comparisons, as in steps 103, 106,
    112 and 124.

    Samples are compared by their indices, or in a stream by digests of their content. That ends once it can prove
    nothing: after a change of the dataset's length or of the number of ranks, or if a step's record has more or less
    than its batch, as with a prefetcher.

    A subclass sets the `tolerances`, and overrides `judge`, which is called with the `StepComparison` of each step:

        compared    the parts, such as SAMPLES or LOSSES, that clearly agree or clearly differ
        identical   those that agree without any tolerance
        changes     the values that differ
        causes      the parts of those values, without a loss that other samples or random numbers explain
    """

    def __init__(
        self, rank: RankContext, resumed: int, records: dict[int, StepRecord], attempts: Sequence[int] = ()
    ) -> None:
        self.records = records
        self.tolerances: Tolerances = {}
        self._rank = rank
        self._resumed_step = resumed
        self._compared_step = resumed
        """The last step that has been compared."""
        self._has_agreed = False
        run = RunFolder(Path(env.get(env.RUN_DIR)))
        batches = (RankRecord.read(run.batch_records(attempt), rank.rank) for attempt in attempts)
        self._earlier_batches = next((record for record in batches if resumed + 1 in record.steps), RankRecord([]))
        self._last_step_with_samples = max(self._earlier_batches.steps, default=0)
        """The last step whose samples can be compared, or 0 once none can."""
        self._stream = RepeatedStream(self._earlier_batches)
        self._samples_before_save: set[str] = set()
        """After a difference in the interrupted epoch: the samples that it had used before the save."""

    def is_due(self, step: int) -> bool:
        """Return whether `step` has measured values to compare, or ends a run of steps whose samples are compared."""
        has_uncompared = self._compared_step < min(step, self._last_step_with_samples)
        # After a resume from 100 and a comparison at 106, twice the distance is reached at 2 * 106 - 100 = 112.
        ends_run = has_uncompared and step >= min(
            self._last_step_with_samples, 2 * self._compared_step - self._resumed_step
        )
        return ends_run or (step in self.records and step > self._compared_step)

    def compare_until(self, newest: StepRecord) -> list[Result]:
        """Compare the steps up to `newest`, which has what was measured. Call it before the update, if it `is_due`."""
        writer = self._rank.batch_record
        new_batches = (
            writer.read()
            if writer is not None and self._compared_step < self._last_step_with_samples
            else RankRecord([])
        )
        results: list[Result] = []
        for step in range(self._compared_step + 1, newest.step + 1):
            now = newest if step == newest.step else StepRecord(step)
            before = self.records.pop(step, StepRecord(step))
            old_indices = self._earlier_batches.used_in(step) if step <= self._last_step_with_samples else []
            if not samples.replaced.isdisjoint(old_indices):  # a sample has become unreadable, so the weights go apart
                self.records.clear()
                continue

            old_and_new_samples = None
            if step <= self._last_step_with_samples and self._has_same_layout(step, new_batches):
                old_and_new_samples = (
                    (old_indices, new_batches.used_in(step))
                    if old_indices
                    else self._stream.evidence(step, new_batches)
                )
            if old_and_new_samples is not None:
                before.add({Part.SAMPLES: {"indices": old_and_new_samples[0]}})
                now.add({Part.SAMPLES: {"indices": old_and_new_samples[1]}})

            comparison = self._compare(before, now)
            if step in self._earlier_batches.steps and Part.SAMPLES not in comparison.compared:
                self._last_step_with_samples = 0  # the records are not comparable here, so stop comparing samples
            results += self._conclude(comparison)
        self._compared_step = newest.step
        return results

    def _has_same_layout(self, step: int, batches: RankRecord) -> bool:
        """Return whether both attempts have read the step from a dataset of one length, on as many ranks."""
        earlier = self._earlier_batches.passes
        return step in earlier and step in batches.passes and earlier[step][1:] == batches.passes[step][1:]

    def compare_values(self, now: StepRecord) -> list[Result]:
        """Compare some values of a step, as they arrive."""
        before = self.records.get(now.step)
        return [] if before is None else self._conclude(self._compare(before, now))

    def _compare(self, before: StepRecord, now: StepRecord) -> StepComparison:
        return compare(before, now, self.tolerances if now.step <= self._resumed_step + STEPS else {})

    def _conclude(self, comparison: StepComparison) -> list[Result]:
        """Return what is to be reported: the first agreement, or a difference, which ends the comparing."""
        result = self.judge(comparison)
        if isinstance(result, FoundRisk):
            self.records.clear()
            self._last_step_with_samples = 0
        elif result is None or self._has_agreed:
            return []
        self._has_agreed = True
        return [result]

    def judge(self, comparison: StepComparison) -> Result | None:
        """Return a risk for the first part that differs.

        If none does, return Agreed.DATA provided that the samples or the loss are identical, and otherwise None.
        """
        if not comparison.changes:
            return Agreed.DATA if comparison.identical & {Part.SAMPLES, Part.LOSSES} else None

        subject = f"after the resume, step {comparison.step}"
        if comparison.causes[0] is Part.GENERATORS:
            return FoundRisk(Risk.GENERATORS_DIFFER, f"{subject} drew other random numbers than before")
        if comparison.causes[0] is Part.SCALER:
            hint = "Save and load the state_dict() of the scaler."
            return FoundRisk(Risk.OPTIMIZER_DIFFERS, "after the resume, the loss scaler's state is not as before", hint)
        if comparison.causes[0] is not Part.SAMPLES:
            return FoundRisk(Risk.LOSS_DIFFERS, f"{subject} has another loss than before", _LOSS_HINT)
        if not self._earlier_batches.used_in(comparison.step):
            return FoundRisk(Risk.BATCH_DIFFERS, f"{subject} got other data from the stream than before", _STREAM_HINT)

        # The samples differ. Note those that this epoch had used before the save, for `epoch_ended` to count repeats.
        passes = self._earlier_batches.passes
        steps_before_save = [
            earlier_step
            for earlier_step, loader_pass in passes.items()
            if earlier_step <= self._resumed_step and loader_pass == passes[comparison.step]
        ]
        self._samples_before_save = {
            sample for earlier_step in steps_before_save for sample in self._earlier_batches.used_in(earlier_step)
        }
        effect = ", so its epoch may repeat some and omit others" if steps_before_save else ""
        return FoundRisk(Risk.BATCH_DIFFERS, f"{subject} got other samples than before{effect}", _ORDER_HINT)

    def epoch_ended(self) -> list[Result]:
        """On rank 0, report how many samples the interrupted epoch has used both before and after the resume."""
        rank = self._rank
        trained_samples = self._samples_before_save
        self._samples_before_save = set()
        if not trained_samples or rank.rank != 0 or rank.batch_record is None:
            return []

        batches = rank.batch_record.read()
        first = self._resumed_step + 1
        later_steps = [
            step
            for step, loader_pass in batches.passes.items()
            if step > first and loader_pass == batches.passes.get(first)
        ]
        # The first step's record may also have batches that the script has read only to skip them, so take just its
        # end.
        used_samples = set(batches.used_in(first)[-len(self._earlier_batches.used_in(first)) :]).union(
            *map(batches.used_in, later_steps)
        )
        if not (count := len(trained_samples & used_samples)):
            return []
        amount = f"at least {count}" if rank.world_size > 1 else count
        return [FoundRisk(Risk.BATCH_DIFFERS, f"after the resume, this epoch repeats {amount} samples", _ORDER_HINT)]


class ScriptSteps(RepeatedSteps):
    """Judges the steps after a plain script's own resume, which counts as verified only if the loss was compared too.

    Most scripts restore no random generator, and many need none. So a generator that differs is reported only if each
    recorded step has drawn from it, and the loss is not identical.
    """

    def __init__(
        self, rank: RankContext, resumed: int, records: dict[int, StepRecord], attempts: Sequence[int], tolerance: float
    ) -> None:
        records = _first_steps(records, resumed)
        super().__init__(rank, resumed, records, attempts)
        self.tolerances = {Part.LOSSES: tolerance, Part.SCALER: STATE_TOLERANCE}
        self._knows_draws = len(records) > 1
        """It takes two recorded steps to see which generators the script draws from."""

    def judge(self, comparison: StepComparison) -> Result | None:
        has_loss = Part.LOSSES in comparison.compared
        is_identical = Part.LOSSES in comparison.identical
        if is_identical or not has_loss:
            comparison.changes = [change for change in comparison.changes if change.part is not Part.GENERATORS]
        return (
            super().judge(comparison)
            if comparison.changes or is_identical or (has_loss and self._knows_draws)
            else None
        )


class FrameworkRepeats(RepeatedSteps):
    """After a resume under Trainer or Lightning. zrun does not see their loss, so it compares what the loss depends on.

    The weights and moments count only `from_own_state`. Those of the framework's checkpoint have a check of their own,
    which allows for a save in 16 bits.
    """

    def __init__(
        self,
        rank: RankContext,
        resumed: int,
        records: dict[int, StepRecord],
        attempts: Sequence[int],
        *,
        from_own_state: bool,
    ) -> None:
        super().__init__(rank, resumed, _first_steps(records, resumed), attempts)
        self.tolerances = dict.fromkeys(_STATE_PARTS if from_own_state else [Part.SCALER], STATE_TOLERANCE)

    def judge(self, comparison: StepComparison) -> Result | None:
        if Part.WEIGHTS in comparison.causes:
            self._rank.note(RankEventKind.WEIGHTS_CHECKED, equal=False)
            return FoundRisk(Risk.WEIGHTS_DIFFER, "after the resume, the first update has other weights", _STATE_HINT)
        if Part.MOMENTS in comparison.causes:
            what = "after the resume, the first update has another momentum or other state of the optimizer"
            return FoundRisk(Risk.OPTIMIZER_DIFFERS, what, _STATE_HINT)

        # Other draws are no news if the batches may have another size, or if the resume is known not to be exact.
        if Part.SAMPLES not in comparison.compared or self._rank.has_risk(Risk.INEXACT_RESUME):
            comparison.changes = [change for change in comparison.changes if change.part is not Part.GENERATORS]
        return super().judge(comparison)


def _first_steps(records: dict[int, StepRecord], resumed: int) -> dict[int, StepRecord]:
    """Return the records of the first steps, with only those generators that each of them has drawn from.

    A generator whose state is equal in two successive records was not drawn from. A single record cannot show that, so
    it keeps no generator. Only the first step keeps its `_STATE_PARTS`.
    """
    records = {step: records[step] for step in range(resumed + 1, resumed + STEPS + 1) if step in records}
    for step, record in records.items():
        if step > resumed + 1:
            for part in _STATE_PARTS:
                record.parts.pop(part, None)

    generator_states = [record.parts.pop(Part.GENERATORS, {}) for record in records.values()]
    idle_generators = {
        name for state, following in pairwise(generator_states) for name in state if state[name] == following.get(name)
    }
    if len(generator_states) > 1:
        for record, state in zip(records.values(), generator_states, strict=True):
            record.parts[Part.GENERATORS] = {name: state[name] for name in state.keys() - idle_generators}
    return records
