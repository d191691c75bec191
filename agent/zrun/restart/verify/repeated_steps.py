"""Compares the steps that a resume repeats with their records from an earlier attempt, and says what that means.

If a job saves at step 100 and fails at step 140, the restart repeats the steps from 101 on, which should go as before.
Two things show whether they do: the values that were measured in the first steps after the save, such as the loss, and
the samples of every step (repeated_samples.py).
"""

from collections.abc import Sequence
from typing import Final

from zrun.formats.batches.records import RankRecord
from zrun.formats.step_records import Part, StepComparison, StepRecord, Tolerances, compare
from zrun.restart.verify.repeated_samples import RepeatedSamples
from zrun.restart.verify.results import Agreed, FoundRisk, Result, Risk
from zrun.watch.errors import samples
from zrun.watch.rank.context import RankContext

STEPS: Final = 3
"""Computed values are compared only this soon after a resume, because rounding differences grow with every step."""
HOST_TOLERANCE: Final = 1e-3
"""For values that a CPU has computed."""
DEVICE_TOLERANCE: Final = 2e-2
"""For values that a GPU has computed. It is more than two units in the last place of bfloat16."""
STATE_TOLERANCE: Final = 1e-5
"""For sums of values that are restored exactly."""
_LOSS_HINT: Final = (
    "Save and load all that the loss depends on: the position in the data, the states of the random generators, "
    "buffers, and any other model."
)


class RepeatedSteps:
    """Follows one rank after a resume from step `resumed`, until the first difference.

    Before each update, the verifier asks `is_due`, and if so calls `compare_until`. `records` has the earlier
    measurements by step, and `attempts` are those in which to look for the earlier samples.

    A subclass sets the `tolerances`, and overrides `judge`.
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
        self._has_reported = False
        self._samples = RepeatedSamples(rank, resumed, attempts)
        self._last_step_with_samples = max(self._samples.earlier_batches.steps, default=0)
        """The last step whose samples can be compared, or 0 once none can."""

    def is_due(self, step: int) -> bool:
        """Return whether it is time to compare the samples up to `step`, or the values that were measured in it."""
        if self._compared_step < min(step, self._last_step_with_samples):
            # Reading this attempt's samples is slow, so the distance from the resume doubles between comparisons.
            # After a resume from step 100 and a comparison at 103, the next ones are at 106, 112 and 124.
            distance = self._compared_step - self._resumed_step
            if step >= min(self._resumed_step + 2 * distance, self._last_step_with_samples):
                return True
        return step in self.records and step > self._compared_step

    def compare_until(self, newest: StepRecord) -> list[Result]:
        """Compare the steps up to `newest`, which has what was measured. Call it before the update, if it `is_due`."""
        writer = self._rank.batch_record
        needs_samples = self._compared_step < self._last_step_with_samples
        new_batches = writer.read() if writer is not None and needs_samples else RankRecord([])

        results: list[Result] = []
        for step in range(self._compared_step + 1, newest.step + 1):
            # The steps in between have no measured values, so only their samples are compared.
            results += self._compare_step(newest if step == newest.step else StepRecord(step), new_batches)
        self._compared_step = newest.step
        return results

    def _compare_step(self, now: StepRecord, new_batches: RankRecord) -> list[Result]:
        """Add each attempt's samples to its record of the step, and compare the two records."""
        step = now.step
        before = self.records.pop(step, StepRecord(step))
        if step <= self._last_step_with_samples:
            old_indices = self._samples.earlier_batches.used_in(step)
            if not samples.replaced.isdisjoint(old_indices):
                # This attempt has replaced one of the step's samples, which had become unreadable. The weights
                # rightly differ from here on, so the earlier measurements no longer apply.
                self.records.clear()
                return []
            if evidence := self._samples.old_and_new(step, old_indices, new_batches):
                old_samples, new_samples = evidence
                before.add({Part.SAMPLES: {"indices": old_samples}})
                now.add({Part.SAMPLES: {"indices": new_samples}})

        comparison = self._compare(before, now)
        if step in self._samples.earlier_batches.steps and Part.SAMPLES not in comparison.compared_parts:
            # The step's samples were recorded, but proved nothing. The cause, such as another number of ranks or a
            # prefetcher that reads ahead of the steps, will affect the later steps too.
            self._stop_comparing_samples()
        return [
            self._samples.mention_restarted_stream(result, step, new_batches)
            if isinstance(result, FoundRisk)
            else result
            for result in self._conclude(comparison)
        ]

    def compare_values(self, now: StepRecord) -> list[Result]:
        """Compare single measurements as they arrive, such as a loss. A Session uses this, not `compare_until`."""
        before = self.records.get(now.step)
        return [] if before is None else self._conclude(self._compare(before, now))

    def _compare(self, before: StepRecord, now: StepRecord) -> StepComparison:
        # Floats without a tolerance are not compared. So after the first STEPS steps, only exact values count.
        return compare(before, now, self.tolerances if now.step <= self._resumed_step + STEPS else {})

    def _conclude(self, comparison: StepComparison) -> list[Result]:
        """Return what is to be reported: the first agreement, or a difference, which ends the comparing."""
        result = self.judge(comparison)
        if isinstance(result, FoundRisk):
            self.records.clear()
            self._stop_comparing_samples()
        elif result is None or self._has_reported:
            # The step proves nothing, or it agrees, which is reported only once.
            return []
        self._has_reported = True
        return [result]

    def _stop_comparing_samples(self) -> None:
        self._last_step_with_samples = 0

    def judge(self, comparison: StepComparison) -> Result | None:
        """Return a risk if the step differs, Agreed.DATA if its samples or its loss are identical, and otherwise None.

        `comparison.changes` has the values that differ, and `causes` their kinds, of which the first is reported. A
        loss is not among the causes if other samples or other random numbers explain it.
        """
        if not comparison.changes:
            return Agreed.DATA if comparison.identical_parts & {Part.SAMPLES, Part.LOSSES} else None

        if comparison.causes[0] is Part.SAMPLES:
            return self._samples.report_difference(comparison.step)

        subject = f"after the resume, step {comparison.step}"
        if comparison.causes[0] is Part.GENERATORS:
            return FoundRisk(Risk.GENERATORS_DIFFER, f"{subject} drew other random numbers than before")
        if comparison.causes[0] is Part.SCALER:
            hint = "Save and load the state_dict() of the scaler."
            return FoundRisk(Risk.OPTIMIZER_DIFFERS, "after the resume, the loss scaler's state is not as before", hint)
        return FoundRisk(Risk.LOSS_DIFFERS, f"{subject} has another loss than before", _LOSS_HINT)

    def epoch_ended(self) -> list[Result]:
        """On rank 0, report how many samples the interrupted epoch has used both before and after the resume."""
        return self._samples.epoch_ended()
