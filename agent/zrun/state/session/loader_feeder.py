"""Connects a Session to its Loader: restores the data position, skips quarantined batches and records both.

The Loader is zrun's own. Its position is `done`, the number of global batches that it has passed in all epochs, and a
*cursor* is the saved form of that position. A *quarantined* batch is skipped because it has caused faults. A *share* is
this rank's part of a global batch.

The Session calls `attach` and `seek` once, and then `upcoming` and `read` for each step.
"""

from collections.abc import Callable, Generator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

import torch

from zrun.core import env
from zrun.core.batches.batch_id import BatchId, ordinal_of
from zrun.core.batches.data_cursor import DataCursor
from zrun.core.guard import CheckGuard
from zrun.core.host import atomic_files
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.state.components import rng
from zrun.state.components.progress import Progress
from zrun.state.data.loader import Loader
from zrun.state.data.shares import Share
from zrun.state.session.feeder import Feeder
from zrun.state.session.run_seed import RunSeed
from zrun.watch.objects.global_states import preserve_states
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.mesh import DataParallel

_MAX_WARNINGS: Final = 10


class LoaderFeeder(Feeder):
    """Feeds a Session from a Loader, which keeps the position and moves from one epoch to the next by itself."""

    def __init__(self, context: RankContext, loader: Loader) -> None:
        super().__init__(context)
        self.source = self.loader = loader
        self.has_epochs = loader.kind != "stream"
        self._inherited: list[str] = []
        """The batches that were quarantined by another job, from whose checkpoint this job has started."""
        self._epochs_ended = -1
        """How many epochs of a stream had ended when data.json was last written, or -1 before the first write."""
        self._shares: Generator[Share, None, None] | None = None

    def attach(self, replica: DataParallel, rank: int, world_size: int, *, epoch_loop: bool) -> dict[str, Any]:  # noqa: ARG002
        """Give the Loader its data-parallel rank. Return the facts that a checkpoint must match to be restored."""
        loader = self.loader
        self._rank = rank
        self._script_seed = torch.initial_seed()
        loader.attach(replica.rank, replica.size, self._context.part(RunSeed).value)
        if self._rank == 0:
            for remark in CheckGuard("the check of the sampler's cost", self._context.warn).call(loader.remarks) or ():
                self._context.warn(remark)
        return {"data": loader.fingerprint(), "global_batch": loader.global_batch, "order": loader.order}

    def seek(self, progress: Progress | None) -> None:
        """Move the Loader to the restored `progress`, or to the start, and tell it which batches to skip."""
        cursor = progress.cursor if progress is not None else DataCursor()
        # "skip" has the quarantined batches, and "ended" the [batches, samples] of a stream's completed epochs.
        saved_facts = cursor.get("data") or {}
        if progress is not None:
            self.skipped = list(progress.quarantined)
            # From another job's checkpoint, inherit all that it skipped. This job's own saves then carry that list on.
            is_same_job = cursor.get("job") == env.get(env.JOB)
            if is_same_job:
                self._inherited = list(cursor.get("inherited", []))
            else:
                self._inherited = list(saved_facts.get("skip", []))

        quarantined = self._context.settings.quarantined
        if self._rank == 0:
            for batch in sorted({*self._inherited} - {*quarantined})[:_MAX_WARNINGS]:
                self._context.warn(f"batch {batch} is skipped: the run that wrote this checkpoint had found it bad")

        # "ordinal" is the saved value of `done`. Without it, each step is taken to have used one batch.
        done = cursor.get("ordinal", progress.step if progress is not None else 0)
        self.loader.seek(done, {*quarantined, *self._inherited}, saved_facts.get("ended", ()))
        self._write_data_file()

    def cursor_later(self) -> Callable[[], DataCursor]:
        """Return a function that builds the present position's cursor when a save needs it, even after more reads."""
        return partial(self._cursor, self.loader.done)

    def _cursor(self, done: int) -> DataCursor:
        return {**self.loader.cursor(done), "job": env.get(env.JOB), "inherited": self._inherited}

    @property
    def length(self) -> int | None:
        return len(self.loader) if self.has_epochs else None

    @property
    def position(self) -> tuple[int, int]:
        """The epoch, and the number of its batches that are done."""
        if length := self.length:
            return divmod(self.loader.done, length)
        # A stream's epochs may differ in length.
        return self.loader.epochs_ended, self.loader.done - sum(batches for batches, _ in self.loader.facts().ended)

    def upcoming(self) -> BatchId | None:
        return self.loader.upcoming()

    def begin_epoch(self, number: int) -> None:  # noqa: ARG002
        """Seed the code between epochs, unless `rng: stream` leaves the generators to the script.

        The seed derives from the script's own, so it is equal on all ranks only if that is.
        """
        if self.generators.is_derived:
            # Epochs 0, 1, ... are seeded like steps -2, -3, ... of rank 0, so they share no seed with a real step.
            rng.seed_step(self._script_seed, 0, -2 - self.position[0])

    def end_epoch(self, epoch: int, step: int) -> None:
        end = (epoch + 1) * len(self.loader)
        if self.loader.done < end:
            # The script has left the epoch early, or only quarantined batches remain. Jump to its end.
            quarantined = self.loader.facts().skip
            for batch in quarantined:
                if self.loader.done < ordinal_of(batch) <= end:
                    self._record_skipped(batch, step + 1)
            self.close()
            self.loader.seek(end, quarantined)

    def close(self) -> None:
        shares = self._shares
        self._shares = None
        if shares is not None:
            shares.close()

    def read(self, step: int) -> Share | None:
        self._shares = self._shares or cast("Generator[Share, None, None]", iter(self.loader))
        # A Loader without workers reseeds this process, which must not affect the script's RNG streams.
        with nullcontext() if self.generators.is_derived else preserve_states():
            share = next(self._shares, None)
        if share is not None:
            for batch in share.skipped:
                self._record_skipped(str(batch), step)
        self._write_data_file()
        return share

    def _write_data_file(self) -> None:
        """Write the run's data.json for `zrun batches`, at the start and after each epoch of a stream."""
        epochs_ended = self.loader.epochs_ended
        if self._rank != 0 or epochs_ended == self._epochs_ended or not (run_dir := env.get(env.RUN_DIR)):
            return
        self._epochs_ended = epochs_ended
        try:
            atomic_files.write_json(RunFolder(Path(run_dir)).data_order_file, stamp(self.loader.facts().to_dict()))
        except OSError as error:  # not fatal: each checkpoint has the same information
            self._context.warn(f"cannot write data.json, which `zrun batches` needs: {error}")
