"""Compares the samples of the steps that a resume repeats with those that an earlier attempt recorded for them."""

from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.ipc.events import RankEventKind
from zrun.core.risks import BATCH_DIFFERS
from zrun.core.run_dir import RunFolder
from zrun.formats.batches.records import RankRecord, may_be_same_samples
from zrun.worker.errors import samples
from zrun.worker.rank.context import RankContext

_HINT: Final = "Seed each epoch's shuffle by its number, and on a resume skip the batches that it has already used."


class RepeatedBatches:
    """Follows one rank after a resume from step `resumed`, which one of `attempts` has trained beyond.

    Reading the record is slow, so the steps are compared in runs that double in length, the first step alone. It ends
    at the first difference, and wherever the records cannot tell: after a change of the dataset's length or of the
    number of ranks, or if a step's record has more or less than its batch, as with a prefetcher.
    """

    def __init__(self, rank: RankContext, resumed: int, attempts: range) -> None:
        self._rank, self._resumed, self._compared = rank, resumed, resumed
        run = RunFolder(Path(env.get(env.RUN_DIR)))
        records = (RankRecord.read(run.batch_records(attempt), rank.rank) for attempt in attempts)
        self._before = next((record for record in records if resumed + 1 in record.steps), RankRecord([]))
        self._last = max(self._before.steps, default=0)
        self._trained: set[str] = set()
        """After a difference in the interrupted epoch: the samples that it had used before the save."""

    def is_due(self, step: int) -> bool:
        return self._compared < min(step, self._last) and step >= min(self._last, 2 * self._compared - self._resumed)

    def compare(self, step: int) -> None:
        """Call before each update of `step`."""
        if not self.is_due(step) or self._rank.batch_record is None:
            return
        now, before, last, self._last = self._rank.batch_record.read(), self._before, self._last, 0
        for one in sorted(before.steps.keys() & range(self._compared + 1, step + 1)):
            old, new = before.used_in(one), now.used_in(one)
            if not (old and new and before.passes[one][1:] == now.passes[one][1:]):
                return
            if not samples.replaced.isdisjoint(old):  # it has become unreadable since
                continue
            if new[-len(old) :] != old[-len(new) :]:  # batches that the script has read and skipped come first
                if not may_be_same_samples(old, new):
                    self._differs(one)
                return
            if one == self._resumed + 1:
                self._rank.note(RankEventKind.STATE_CHECKED, part="data")
        self._compared, self._last = step, last

    def _differs(self, step: int) -> None:
        before = self._before
        done = [one for one, name in before.passes.items() if one <= self._resumed and name == before.passes[step]]
        self._trained = {sample for one in done for sample in before.used_in(one)}
        effect = ", so its epoch may repeat some and omit others" if done else ""
        what = f"after the resume, step {step} got other samples than before{effect}"
        self._rank.report_risk(BATCH_DIFFERS, what, _HINT)

    def epoch_ended(self) -> None:
        """Rank 0 counts the samples that it has now used twice."""
        trained, self._trained, rank = self._trained, set(), self._rank
        if trained and rank.rank == 0 and rank.batch_record is not None:
            now, first = rank.batch_record.read(), self._resumed + 1
            later = [one for one, name in now.passes.items() if one > first and name == now.passes.get(first)]
            used = set(now.used_in(first)[-len(self._before.used_in(first)) :]).union(*map(now.used_in, later))
            if count := len(trained & used):
                amount = f"at least {count}" if rank.world_size > 1 else count
                rank.report_risk(BATCH_DIFFERS, f"after the resume, this epoch repeats {amount} samples", _HINT)
