"""Connects a Session to its Loader: restores the data position, skips quarantined batches and records both."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.batches.batch_id import BatchId
from zrun.core.host import atomic_files
from zrun.core.ipc.events import RankEventKind
from zrun.core.run_dir import RunFolder
from zrun.data.loader import Loader, Share
from zrun.state.capture import rng
from zrun.state.capture.progress import Progress
from zrun.worker.rank.context import RankContext
from zrun.worker.rank.mesh import DataParallel

_JOB: Final = "job"
_INHERITED: Final = "inherited"


class BatchFeeder:
    """Supplies the batches of a Session that has a Loader."""

    def __init__(self, context: RankContext, loader: Loader, rank: int) -> None:
        self.loader = loader
        self._context = context
        self._rank = rank
        self._skipped: list[str] = []
        self._inherited: list[str] = []
        self._ended = -1
        self._shares: Iterator[Share] | None = None

    def attach(self, replica: DataParallel) -> dict[str, Any]:
        """Attach the Loader and return the fields that a checkpoint must match. Rejects data that cannot seek."""
        loader = self.loader
        loader.attach(replica.rank, replica.size, self._context.settings.seed)
        if self._rank == 0:
            for remark in loader.remarks():
                self._context.warn(remark)
        return {"data": loader.fingerprint(), "global_batch": loader.global_batch, "order": loader.order}

    def seek(self, progress: Progress | None) -> None:
        """Move the Loader to `progress`, or to the beginning.

        It skips the batches that this job has quarantined, and those inherited from another run's checkpoint.
        """
        cursor = progress.cursor if progress is not None else {}
        known = cursor.get("data") or {}
        if progress is not None:
            self._skipped = list(progress.quarantined)
            own = cursor.get(_JOB) == env.get(env.JOB)
            self._inherited = list(cursor.get(_INHERITED, []) if own else known.get("skip", []))
        ordered = self._context.settings.quarantined
        for batch in sorted({*self._inherited} - {*ordered}) if self._rank == 0 else ():
            self._context.warn(f"batch {batch} is skipped: the run that wrote this checkpoint had quarantined it")
        done = cursor.get("ordinal", progress.step if progress is not None else 0)
        self.loader.seek(done, {*ordered, *self._inherited}, known.get("ended", ()))
        self._write_data_file()

    def cursor(self, done: int | None = None) -> dict[str, Any]:
        """Return the position to checkpoint: after batch `done`, or by default the current one."""
        return {**self.loader.cursor(done), _JOB: env.get(env.JOB), _INHERITED: self._inherited}

    def cursor_later(self) -> Callable[[], dict[str, Any]]:
        """Return a function that builds the cursor for the current position on demand."""
        return partial(self.cursor, self.loader.done)

    @property
    def skipped(self) -> list[str]:
        """The ids of the batches skipped so far."""
        return list(self._skipped)

    @property
    def length(self) -> int | None:
        """The number of batches in an epoch, or None for a stream."""
        return None if self.loader.kind == "stream" else len(self.loader)

    @property
    def epoch(self) -> int:
        """The epoch of the next batch."""
        return self.loader.done // self.length if self.length else self.loader.epochs_ended

    @property
    def batch_index(self) -> int:
        """The position of the next batch in its epoch."""
        if self.length:
            return self.loader.done % self.length
        return self.loader.done - sum(batches for batches, _ in self.loader.facts().ended)

    def upcoming(self) -> BatchId | None:
        return self.loader.upcoming()

    def has_next(self, epoch: int) -> bool:
        upcoming = self.upcoming()
        return upcoming is not None and upcoming.epoch == epoch

    def end_epoch(self, epoch: int, step: int) -> None:
        """Move to the start of the next epoch, past quarantined batches and those left by a `break`."""
        end = (epoch + 1) * len(self.loader)
        if self.loader.done < end:
            skip = self.loader.facts().skip
            self._record_skipped(
                [one for one in map(BatchId.parse, skip) if self.loader.done < one.ordinal <= end], step + 1
            )
            self.close()
            self.loader.seek(end, skip)

    def close(self) -> None:
        shares, self._shares = self._shares, None
        if shares is not None:
            shares.close()  # type: ignore[attr-defined]

    def _record_skipped(self, batches: list[BatchId], step: int) -> None:
        for batch in batches:
            self._skipped.append(str(batch))
            self._context.note(RankEventKind.QUARANTINED, step=step, batch=str(batch))

    def read(self, step: int) -> Share | None:
        """Return this rank's share of the next global batch, or None on every rank when the data is exhausted."""
        self._shares = self._shares or iter(self.loader)
        # A Loader without workers reseeds this process, which must not affect the script's RNG streams.
        with rng.preserve_state() if self._context.settings.rng == "stream" else nullcontext():
            share = next(self._shares, None)
        self._record_skipped(share.skipped if share is not None else [], step)
        self._write_data_file()
        return share

    def _write_data_file(self) -> None:
        """Write the run's `data.json` for `zrun batches`, at the start and after each epoch of a stream."""
        run, ended = env.get(env.RUN_DIR), self.loader.epochs_ended
        if self._rank != 0 or not run or ended == self._ended:
            return
        self._ended = ended
        try:
            atomic_files.write_json(RunFolder(Path(run)).data, self.loader.facts().to_dict())
        except OSError as error:  # not fatal: each checkpoint has the same information
            self._context.warn(f"cannot write data.json, which `zrun batches` needs: {error}")
