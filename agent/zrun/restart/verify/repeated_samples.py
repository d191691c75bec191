"""Finds the samples that a step had in an earlier attempt, and reports what it means if a resume gives it others.

Each attempt has a record of its batches, a `RankRecord`. There, `used_in(step)` gives the indices of a step's samples,
and `loader_pass_by_step[step]` identifies its epoch: [2, 5000, 8] is the loader's pass 2, over 5,000 samples, on 8
ranks. A stream has no indices, so RepeatedStream compares digests of its content instead.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.run_dir import RunFolder
from zrun.formats.batches.records import RankRecord, may_be_same_samples
from zrun.restart.verify.repeated_stream import RepeatedStream
from zrun.restart.verify.results import FoundRisk, Result, Risk, hint_for
from zrun.watch.rank.context import RankContext

_ORDER_HINT: Final = (
    "Make each epoch's order depend only on a seed and the epoch's number, not on the epochs before it, and on a "
    "resume skip the batches that it has already used."
)
_STREAM_HINT: Final = f"Unless just a random augmentation differs, samples may be repeated or omitted. {_ORDER_HINT}"
_RESTARTED_HINT: Final = (
    "The loader has not skipped the trained batches. Unless the stream finds its position or resamples, the training "
    "repeats its first samples, and may never reach its last."
)


class RepeatedSamples:
    """Holds one rank's batches from the first of `attempts` that has taken the step after `resumed`.

    RepeatedSteps compares what `old_and_new` returns, and calls `report_difference` if they differ. How many samples
    were used twice as a result is known only at `epoch_ended`.
    """

    def __init__(self, rank: RankContext, resumed: int, attempts: Sequence[int]) -> None:
        self._rank = rank
        self._resumed_step = resumed
        run = RunFolder(Path(env.get(env.RUN_DIR)))
        batches = (RankRecord.read(run.batch_records(attempt), rank.rank) for attempt in attempts)
        self.earlier_batches = next((record for record in batches if resumed + 1 in record.steps), RankRecord([]))
        self._stream = RepeatedStream(self.earlier_batches)
        self._samples_before_save: set[str] = set()
        """After a difference in the interrupted epoch: the samples that it had used before the save."""

    def old_and_new(
        self, step: int, old_indices: list[str], new_batches: RankRecord
    ) -> tuple[list[str], list[str]] | None:
        """Return the step's samples in both attempts, or None if they prove nothing."""
        if not self._has_same_layout(step, new_batches):
            return None
        if old_indices:
            return old_indices, new_batches.used_in(step)
        return self._stream.comparable_digests(step, new_batches)

    def _has_same_layout(self, step: int, batches: RankRecord) -> bool:
        """Return whether both attempts have read the step from a dataset of one length, on as many ranks."""
        earlier = self.earlier_batches.loader_pass_by_step
        if step not in earlier or step not in batches.loader_pass_by_step:
            return False
        return earlier[step][1:] == batches.loader_pass_by_step[step][1:]  # all but the number of the pass

    def has_other_position(self, steps: Iterable[int]) -> bool:
        """Return whether one of these steps is known to have had other indices, or another position in a stream."""
        earlier = self.earlier_batches
        now = RankRecord([]) if self._rank.batch_record is None else self._rank.batch_record.read()
        return any(
            not self._has_same_layout(step, now)
            or not may_be_same_samples(earlier.used_in(step), now.used_in(step))
            or _position_in_stream(earlier, step) != _position_in_stream(now, step)
            for step in steps
            if step in earlier.steps and step in now.steps
        )

    def has_same_indices(self, step: int) -> bool:
        """Return whether the step is known to have had the same sample indices as before."""
        before = self.earlier_batches.used_in(step)
        now = [] if self._rank.batch_record is None else self._rank.batch_record.read().used_in(step)
        return bool(before and now) and may_be_same_samples(before, now)

    def report_difference(self, repeated_step: int) -> FoundRisk:
        """Return the risk for a step that has got other samples, and remember those that its epoch might now repeat."""
        subject = f"after the resume, step {repeated_step}"
        # If the step has no recorded indices, its samples came from a stream.
        if not self.earlier_batches.used_in(repeated_step):
            return FoundRisk(Risk.BATCH_DIFFERS, f"{subject} got other data from the stream than before", _STREAM_HINT)

        steps_before_save = self._steps_before_save(repeated_step)
        self._samples_before_save = {
            sample for step in steps_before_save for sample in self.earlier_batches.used_in(step)
        }
        effect = ", so its epoch may repeat some and omit others" if steps_before_save else ""
        return FoundRisk(Risk.BATCH_DIFFERS, f"{subject} got other samples than before{effect}", _ORDER_HINT)

    def mention_restarted_stream(self, difference: FoundRisk, step: int, new_batches: RankRecord) -> FoundRisk:
        """Add to a step's risk that its batch has come earlier in the loader's pass than before, if it has.

        That alone is no risk, because the batches also count from 1 if the script has moved the stream itself.
        """
        if not 0 < _position_in_stream(new_batches, step) < _position_in_stream(self.earlier_batches, step):
            return difference
        return difference._replace(
            what=f"{difference.what}, and its stream may have begun again",
            hint=f"{_RESTARTED_HINT} {difference.hint or hint_for(difference.risk)}",
        )

    def _steps_before_save(self, repeated_step: int) -> list[int]:
        """Return the steps that the epoch of `repeated_step` had taken before the save."""
        passes = self.earlier_batches.loader_pass_by_step
        return [step for step in passes if step <= self._resumed_step and passes[step] == passes[repeated_step]]

    def epoch_ended(self) -> list[Result]:
        """On rank 0, report how many samples the interrupted epoch has used both before and after the resume."""
        rank = self._rank
        samples_before_save = self._samples_before_save
        self._samples_before_save = set()
        if not samples_before_save or rank.rank != 0 or rank.batch_record is None:
            return []

        batches = rank.batch_record.read()
        first = self._resumed_step + 1
        # The first step's record may begin with batches that the script has read only to skip them.
        batch_size = len(self.earlier_batches.used_in(first))
        samples_after_resume = set(batches.used_in(first)[-batch_size:])
        for step, loader_pass in batches.loader_pass_by_step.items():
            if step > first and loader_pass == batches.loader_pass_by_step.get(first):
                samples_after_resume.update(batches.used_in(step))

        if not (count := len(samples_before_save & samples_after_resume)):
            return []
        # Only rank 0's samples were counted, and other ranks may have repeated more.
        amount = f"at least {count}" if rank.world_size > 1 else count
        return [FoundRisk(Risk.BATCH_DIFFERS, f"after the resume, this epoch repeats {amount} samples", _ORDER_HINT)]


def _position_in_stream(record: RankRecord, step: int) -> int:
    """Return the number of the step's last batch in its pass over a stream, or 0 if it has read no stream."""
    return max(
        (part.number for batch in record.steps.get(step, ()) for part in record.stream_batches(batch)), default=0
    )
