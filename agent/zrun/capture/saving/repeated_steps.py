"""The second check of a resume: the steps after a state must go as they did in the attempt that took the state.

One step is too few, because the state holds its batch. zrun.restart.verify records and compares the steps.
"""

from collections.abc import Callable
from typing import Final

from zrun.capture.refusal import RefusalError
from zrun.formats.step_records import Part, StepComparison
from zrun.restart.verify.repeated_steps import DEVICE_TOLERANCE, STEPS, RepeatedSteps
from zrun.restart.verify.results import Result
from zrun.restart.verify.verification import verifier_of
from zrun.watch.rank.context import RankContext

_EXACT: Final = 1e-5
"""Another machine rounds differently."""
_MEANINGS: Final = {
    Part.GENERATORS: "other random numbers",
    Part.RATES: "other learning rates",
    Part.LOSSES: "another loss",
    Part.WEIGHTS: "other weights",
}


class LoopSteps(RepeatedSteps):
    """Calls `refuse` for a step that differs in more than the indices of its samples."""

    def __init__(
        self,
        rank: RankContext,
        resumed: int,
        attempt: int,
        refuse: Callable[[RefusalError], object],
        *,
        on_device: bool,
    ) -> None:
        recorded = verifier_of(rank).recorder.read(attempt, resumed)
        records = {step: record for step, record in recorded.items() if step <= resumed + STEPS}
        super().__init__(rank, resumed, records, [attempt])
        tolerance = DEVICE_TOLERANCE if on_device else _EXACT
        self.tolerances = {Part.RATES: _EXACT, Part.LOSSES: tolerance, Part.WEIGHTS: tolerance}
        self._refuse = refuse
        self._agreed = 0

    def judge(self, found: StepComparison) -> Result | None:
        if differing := [change.part for change in found.changes if change.part in _MEANINGS]:
            self._refuse(RefusalError(f"step {found.step} has {_MEANINGS[differing[0]]} than before the restart"))
        if Part.GENERATORS in found.compared and not found.changes:
            self._agreed += 1
            if not self.records and self._rank.rank == 0:
                steps = "1 repeated step" if self._agreed == 1 else f"{self._agreed} repeated steps"
                self._rank.say(f"the loop's variables and {steps} agree with the earlier attempt")
        return super().judge(found)
