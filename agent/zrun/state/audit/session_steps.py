"""Reports a risk if a step that a resumed Session repeats differs from its record of the previous attempt."""

from typing import Final

from torch.utils.data import IterableDataset

from zrun.formats.step_records import Part, StepComparison, StepRecord, compare
from zrun.restart.verify.repeated_steps import DEVICE_TOLERANCE, HOST_TOLERANCE, STATE_TOLERANCE, STEPS, RepeatedSteps
from zrun.restart.verify.results import FoundRisk, Result, Risk, stream_differs
from zrun.state.components.train_state import DataSource
from zrun.watch.rank.context import RankContext

BACKWARD_LOSSES: Final = ("backward 1", "backward 2")
"""The names of the losses of a step's first backward passes. A GAN has two."""
_RISKS: Final = {
    "batch": (Risk.BATCH_DIFFERS, "the batch"),
    "input": (Risk.BATCH_DIFFERS, "the batch passed to the model"),
    "loss": (Risk.LOSS_DIFFERS, "the reported loss"),
    "rates": (Risk.LEARNING_RATE_DIFFERS, "the learning rate"),
}
"""For each value that is recorded in a step: the risk if a repeated step has another, and the words for the value."""


class SessionSteps(RepeatedSteps):
    """Chooses what is compared in a Session's repeated steps, and words the differences.

    Say that attempt 1 failed in step 103, and attempt 2 has `resumed` from step 100. `records` has what attempt 1
    measured, by step. From step 101 on, the base class compares each part of a record that has an entry in
    `tolerances`, and passes the result to `judge`. `on_device` says that the training runs on an accelerator.
    """

    def __init__(
        self,
        rank: RankContext,
        resumed: int,
        records: dict[int, StepRecord],
        loader: DataSource | None,
        *,
        on_device: bool,
    ) -> None:
        super().__init__(rank, resumed, records)
        self.tolerances = {
            Part.SAMPLES: HOST_TOLERANCE,
            Part.RATES: HOST_TOLERANCE,
            Part.LOSSES: DEVICE_TOLERANCE if on_device else HOST_TOLERANCE,
            Part.SCALER: STATE_TOLERANCE,
        }
        dataset = getattr(loader, "dataset", None)
        is_stream = isinstance(dataset, IterableDataset) or getattr(loader, "kind", "") == "stream"
        self.stream = dataset if is_stream else None
        """The dataset if it is read as a stream, and otherwise None."""
        self.last_backward_step = resumed + 1
        """The last step in which BACKWARD_LOSSES are compared. Rounding differences grow with each update."""
        self._compares_backward = resumed > 0

    def compare_values(self, now: StepRecord) -> list[Result]:
        if now.parts.get(Part.LOSSES, {}).keys().isdisjoint(BACKWARD_LOSSES):
            return super().compare_values(now)

        before = self.records.get(now.step)
        if before is None or not self._compares_backward or now.step > self.last_backward_step:
            return []
        is_reported = "loss" in before.parts.get(Part.LOSSES, {}) and now.step <= self._resumed_step + STEPS
        if is_reported or not compare(before, now, self.tolerances).changes:
            return []
        self._compares_backward = False
        return [FoundRisk(Risk.BACKWARD_LOSS_DIFFERS, f"the loss in step {now.step} differs from the previous attempt")]

    def judge(self, comparison: StepComparison) -> Result | None:
        """Return the risk for the first value that differs, or else whether the step confirms the resume."""
        # `changes` lists the values that differ, such as "loss", and `causes` their parts, such as Part.LOSSES.
        # The base class handles a step without differences, and one in which the loss scaler is the first to differ.
        if not comparison.changes or comparison.causes[0] is Part.SCALER:
            return super().judge(comparison)

        if comparison.changes[0].name == "batch" and self.stream is not None:
            return stream_differs(self.stream, f"in step {comparison.step}")
        risk, subject = _RISKS[comparison.changes[0].name]
        return FoundRisk(risk, f"{subject} in step {comparison.step} differs from the previous attempt")
