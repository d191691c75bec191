"""Decides which differences in the repeated steps count, for a plain script and for a framework.

After a resume, a job repeats the steps between its save and the fault. `RepeatedSteps` compares each with its earlier
record, part by part: the samples, the loss, the random generators and so on. Computed parts, such as the loss, are
compared only if they have an entry in `tolerances`.

It passes each comparison to `judge`. The base version returns a risk if `comparison.changes` lists a differing value,
an agreement if the samples or the loss are identical, and otherwise None, which reports nothing.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from zrun.core.ipc.events import RankEventKind
from zrun.formats.step_records import Part, StepComparison, StepRecord
from zrun.restart.verify.repeated_steps import STATE_TOLERANCE, STEPS, RepeatedSteps
from zrun.restart.verify.results import FoundRisk, Result, Risk
from zrun.watch.rank.context import RankContext

_STATE_PARTS: Final = (Part.SCALER, Part.WEIGHTS, Part.MOMENTS)
"""These parts are compared in the first step only, because the first update changes them."""
_STATE_HINT: Final = "Check that no callback resets a part of the training's state in its first step."


class ScriptSteps(RepeatedSteps):
    """Judges the steps after a plain script's own resume from step `resumed`."""

    def __init__(
        self, rank: RankContext, resumed: int, records: dict[int, StepRecord], attempts: Sequence[int], tolerance: float
    ) -> None:
        records = _first_steps(records, resumed)
        super().__init__(rank, resumed, records, attempts)
        self.tolerances = {Part.LOSSES: tolerance, Part.SCALER: STATE_TOLERANCE}
        self._can_check_generators = len(records) > 1
        """It takes two recorded steps to see which generators the script draws from."""

    def judge(self, comparison: StepComparison) -> Result | None:
        is_loss_compared = Part.LOSSES in comparison.compared_parts
        is_loss_identical = Part.LOSSES in comparison.identical_parts
        # Most scripts restore no random generator, and many need none. So ignore other random numbers if the loss is
        # identical despite them, or if there is no loss to show that they matter.
        if is_loss_identical or not is_loss_compared:
            comparison.changes = [change for change in comparison.changes if change.part is not Part.GENERATORS]

        # Report a difference, an identical loss, or a loss within its tolerance if the generators could be checked too.
        # Anything less, such as equal samples alone, does not verify a resume.
        is_conclusive = comparison.changes or is_loss_identical or (is_loss_compared and self._can_check_generators)
        return super().judge(comparison) if is_conclusive else None


class FrameworkRepeats(RepeatedSteps):
    """Judges the steps after a resume under Trainer or Lightning.

    zrun does not see their loss, so it compares what the loss depends on. That includes the weights and the optimizer's
    moments only after a resume from zrun's own state. A framework's checkpoint has a separate check of those, which
    allows for a save in 16 bits.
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
        # `causes` lists the parts that differ.
        if Part.WEIGHTS in comparison.causes:
            self._rank.note(RankEventKind.WEIGHTS_CHECKED, equal=False)
            return FoundRisk(Risk.WEIGHTS_DIFFER, "after the resume, the first update has other weights", _STATE_HINT)
        if Part.MOMENTS in comparison.causes:
            what = "after the resume, the first update has another momentum or other state of the optimizer"
            return FoundRisk(Risk.OPTIMIZER_DIFFERS, what, _STATE_HINT)

        # Other random numbers are to be expected if the samples could not be compared, because the batches may then
        # have another size. The same holds if the resume was already reported as inexact.
        if Part.SAMPLES not in comparison.compared_parts or self._rank.has_risk(Risk.INEXACT_RESUME):
            comparison.changes = [change for change in comparison.changes if change.part is not Part.GENERATORS]
        return super().judge(comparison)


def _first_steps(records: dict[int, StepRecord], resumed: int) -> dict[int, StepRecord]:
    """Return the records of the first STEPS steps after `resumed`, without the values that must not be compared."""
    records = {step: records[step] for step in range(resumed + 1, resumed + STEPS + 1) if step in records}
    for step, record in records.items():
        if step > resumed + 1:
            for part in _STATE_PARTS:
                record.parts.pop(part, None)

    # Keep only the generators that every step has drawn from. One whose state is equal in two successive records was
    # idle. A single record cannot show that, so it keeps no generator.
    generator_states = [record.parts.pop(Part.GENERATORS, {}) for record in records.values()]
    idle_generators = {
        name for state, following in pairwise(generator_states) for name in state if state[name] == following.get(name)
    }
    if len(generator_states) > 1:
        for record, state in zip(records.values(), generator_states, strict=True):
            record.parts[Part.GENERATORS] = {name: state[name] for name in state.keys() - idle_generators}
    return records
