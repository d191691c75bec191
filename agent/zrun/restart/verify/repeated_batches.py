"""Compares the samples of the steps that a resume repeats with those that an earlier attempt recorded for them."""

from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.run_dir import RunFolder
from zrun.formats.batches.records import RankRecord, may_be_same_samples
from zrun.restart.verify.results import Agreed, FoundRisk, Result, Risk
from zrun.watch.errors import samples
from zrun.watch.rank.context import RankContext

_HINT: Final = (
    "Make each epoch's order depend only on a seed and the epoch's number, not on the epochs before it, and on a "
    "resume skip the batches that it has already used."
)


class RepeatedBatches:
    """Follows one rank after a resume from step `resumed`, which one of `attempts` has trained beyond.

    Reading the record is slow, so the steps are compared in runs that double in length, the first step alone. It ends
    at the first difference, and wherever the records cannot tell: after a change of the dataset's length or of the
    number of ranks, or if a step's record has more or less than its batch, as with a prefetcher.
    """

    def __init__(self, rank: RankContext, resumed: int, attempts: range) -> None:
        self._rank = rank
        self._resumed = resumed
        self._compared = resumed
        run = RunFolder(Path(env.get(env.RUN_DIR)))
        records = (RankRecord.read(run.batch_records(attempt), rank.rank) for attempt in attempts)
        self._before = next((record for record in records if resumed + 1 in record.steps), RankRecord([]))
        self._last = max(self._before.steps, default=0)
        self._trained: set[str] = set()
        """After a difference in the interrupted epoch: the samples that it had used before the save."""

    def is_due(self, step: int) -> bool:
        has_uncompared = self._compared < min(step, self._last)
        return has_uncompared and step >= min(self._last, 2 * self._compared - self._resumed)

    def compare(self, step: int) -> list[Result]:
        """Compare the steps up to `step` if that is due. Call before each of its updates."""
        if not self.is_due(step) or self._rank.batch_record is None:
            return []
        now = self._rank.batch_record.read()
        before = self._before
        last = self._last
        self._last = 0  # any return from the loop ends the comparison
        results: list[Result] = []
        for one in sorted(before.steps.keys() & range(self._compared + 1, step + 1)):
            old = before.used_in(one)
            new = now.used_in(one)
            if not (old and new and before.passes[one][1:] == now.passes[one][1:]):
                return results
            if not samples.replaced.isdisjoint(old):  # it has become unreadable since
                continue
            if new[-len(old) :] != old[-len(new) :]:  # batches that the script has read and skipped come first
                return results if may_be_same_samples(old, new) else [*results, self._differs(one)]
            if one == self._resumed + 1:
                results.append(Agreed.DATA)
        self._compared = step
        self._last = last
        return results

    def _differs(self, step: int) -> FoundRisk:
        before = self._before
        done = [one for one, name in before.passes.items() if one <= self._resumed and name == before.passes[step]]
        self._trained = {sample for one in done for sample in before.used_in(one)}
        effect = ", so its epoch may repeat some and omit others" if done else ""
        return FoundRisk(
            Risk.BATCH_DIFFERS, f"after the resume, step {step} got other samples than before{effect}", _HINT
        )

    def epoch_ended(self) -> list[Result]:
        """On rank 0, count the samples that it has now used twice."""
        rank = self._rank
        trained = self._trained
        self._trained = set()
        if not trained or rank.rank != 0 or rank.batch_record is None:
            return []
        now = rank.batch_record.read()
        first = self._resumed + 1
        later = [one for one, name in now.passes.items() if one > first and name == now.passes.get(first)]
        used = set(now.used_in(first)[-len(self._before.used_in(first)) :]).union(*map(now.used_in, later))
        if not (count := len(trained & used)):
            return []
        amount = f"at least {count}" if rank.world_size > 1 else count
        return [FoundRisk(Risk.BATCH_DIFFERS, f"after the resume, this epoch repeats {amount} samples", _HINT)]
