"""The second check of a resume: the steps after a state must go as they did in the attempt that took the state.

One step is too few, because the state holds its batch. zrun.restart.verify records and compares the steps.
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
    """Collects the `differences` of the first `STEPS` steps, which the ranks must then settle together.

    Other indices of samples alone are only a risk, as in any resume.
    """

    def __init__(self, rank: RankContext, resumed: int, attempt: int, *, on_device: bool) -> None:
        recorded = verifier_of(rank).recorder.read(attempt, resumed)
        records = {step: record for step, record in recorded.items() if step <= resumed + STEPS}
        super().__init__(rank, resumed, records, [attempt])
        tolerance = DEVICE_TOLERANCE if on_device else _EXACT
        self.tolerances = {Part.RATES: _EXACT, Part.LOSSES: tolerance, Part.WEIGHTS: tolerance}
        self.last_step = resumed + STEPS
        self.differences: dict[Part, str] = {}
        self.agreed = 0
        """How many recorded steps have agreed."""

    def judge(self, comparison: StepComparison) -> Result | None:
        if any(change.part is not Part.SAMPLES for change in comparison.changes):
            for change in comparison.changes:
                self.differences[change.part] = f"step {comparison.step} has {_MEANINGS[change.part]} than before"
            return None
        if Part.GENERATORS in comparison.compared and not comparison.changes:
            self.agreed += 1
        return super().judge(comparison)
