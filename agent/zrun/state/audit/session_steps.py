"""Words the differences between the steps that a resumed Session repeats and their records from the previous attempt.

`RepeatedSteps` compares the parts that have `tolerances`, and passes each step's result to `judge`.
"""

from typing import Final

from torch.utils.data import IterableDataset

from zrun.formats.step_records import Part, StepComparison, StepRecord
from zrun.restart.verify.repeated_steps import DEVICE_TOLERANCE, HOST_TOLERANCE, STATE_TOLERANCE, RepeatedSteps
from zrun.restart.verify.results import FoundRisk, Result, Risk, stream_differs
from zrun.state.components.train_state import DataSource
from zrun.watch.rank.context import RankContext

_RISKS: Final = {
    "batch": (Risk.BATCH_DIFFERS, "the batch"),
    "input": (Risk.BATCH_DIFFERS, "the batch passed to the model"),
    "loss": (Risk.LOSS_DIFFERS, "the reported loss"),
    "rates": (Risk.LEARNING_RATE_DIFFERS, "the learning rate"),
}
"""For each value that is recorded in a step: the risk if a repeated step has another, and the words for the value."""


class SessionSteps(RepeatedSteps):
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

    def judge(self, comparison: StepComparison) -> Result | None:
        if not comparison.changes or comparison.causes[0] is Part.SCALER:
            return super().judge(comparison)
        if comparison.changes[0].name == "batch" and self.stream is not None:
            return stream_differs(self.stream, f"in step {comparison.step}")
        risk, subject = _RISKS[comparison.changes[0].name]
        return FoundRisk(risk, f"{subject} in step {comparison.step} differs from the previous attempt")
