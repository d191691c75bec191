"""Checks the resume of a captured loop, by comparing its first steps with the same steps of the earlier attempt.

If zrun has failed to restore something that the loop depends on, those steps go differently. One step is too few: its
batch is part of the saved state, so a wrong position in the data shows only in the next.

The base class, RepeatedSteps, compares each step with its record, and passes the result to `judge`.
"""

from typing import Final

from zrun.formats.step_records import Part, StepComparison
from zrun.restart.verify.repeated_steps import DEVICE_TOLERANCE, STEPS, RepeatedSteps
from zrun.restart.verify.results import Result
from zrun.restart.verify.verification import verifier_of
from zrun.watch.rank.context import RankContext

_EXACT: Final = 1e-5
"""The tolerance for values that should be equal. Another machine rounds differently."""
_MEANINGS: Final = {
    Part.SAMPLES: "other samples",
    Part.GENERATORS: "other random numbers",
    Part.RATES: "other learning rates",
    Part.LOSSES: "another loss",
    Part.WEIGHTS: "other weights",
}


class LoopSteps(RepeatedSteps):
    """Collects this rank's `differences` in the first `STEPS` steps after `resumed_step`.

    It does not report them, because one rank's difference changes the weights of all. resuming/resume.py has the ranks
    exchange them, so that after a difference on any rank, all of them refuse the resume or report a risk.
    """

    def __init__(self, rank: RankContext, resumed_step: int, earlier_attempt: int, *, on_device: bool) -> None:
        recorded = verifier_of(rank).recorder.read(earlier_attempt, resumed_step)
        records = {step: record for step, record in recorded.items() if step <= resumed_step + STEPS}
        super().__init__(rank, resumed_step, records, [earlier_attempt])
        tolerance = DEVICE_TOLERANCE if on_device else _EXACT
        self.tolerances = {Part.RATES: _EXACT, Part.LOSSES: tolerance, Part.WEIGHTS: tolerance}
        self.last_step = resumed_step + STEPS
        self.differences: dict[Part, str] = {}
        self.matching_step_count = 0
        """The number of steps that went as before, for the message to the user."""

    def judge(self, comparison: StepComparison) -> Result | None:
        """Note how a step differs. Return what this rank should report by itself, if anything."""
        # Other samples matter to all ranks once they change the loss or the weights. If only their indices differ,
        # nothing shows that another rank is affected, so this rank reports them by itself, below.
        if any(change.part is not Part.SAMPLES for change in comparison.changes):
            for change in comparison.changes:
                self.differences[change.part] = f"step {comparison.step} has {_MEANINGS[change.part]} than before"
            return None

        # The earlier attempt logged its samples apart from its records of generators, losses and weights. A step
        # without such a record is compared only with that log, which is too little to count as a match.
        has_full_record = Part.GENERATORS in comparison.compared_parts
        if has_full_record and not comparison.changes:
            self.matching_step_count += 1
        # At most the samples' indices differ. The base class reports that as a resume risk, as for any other script.
        return super().judge(comparison)
