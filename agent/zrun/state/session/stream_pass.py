"""Reads one epoch of a script's own loader that cannot skip by index, starting at any batch.

A stream has no indices, so the only ways to a batch are the stream's own state and reading all batches before it.
DataLoaderFeeder uses a StreamPass for such a loader, and an IndexedPass (zrun.state.data.passes) for any other.

The *plan* says at which batch the pass starts, and which batches it skips as *quarantined*, because they have caused
faults. The *cursor* saves the stream's own state, and seeks with it. Positions count from 0: after 100 trained batches,
the cursor seeks to 99, batch 99 is read again and dropped, and the script gets batch 100.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from zrun.state.data.passes import END, EpochPlan
from zrun.state.data.seeding import PrivateRng
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.progress import RereadProgress


class StreamPass:
    """One pass over a stream. Call `begin` for a new epoch or `resume` for a saved one, and then `read`.

    In a resume, the cursor seeks to just before the plan's start if it can. The first `read` then drops the batches up
    to that start. A stream shows its end only when it is read, so `has_next` fetches one batch ahead and keeps it.

    A resume with `plan.start` = 100 takes one of three courses:

        the seek succeeds             one batch, number 99, is read and dropped
        it fails                      batches 0 to 99 are read and dropped
        the stream has no position    its first batch counts as number 100

    The reads draw from generators of their own. With `seeds_reads`, those are seeded by each position. With
    `starts_at_first_read`, the read of batch 0 is a part of the loader's start, and draws from the global generators.
    """

    def __init__(
        self, loader: Any, plan: EpochPlan, cursor: Cursor, *, seeds_reads: bool, starts_at_first_read: bool = False
    ) -> None:
        self.end: int | None = None
        """The number of batches in the epoch, once its end has been read."""
        self.is_left_unread = False
        """The stream has no position, so it was not read up to the plan's start."""

        self._loader = loader
        self._plan = plan
        self._cursor = cursor
        self._seeds_reads = seeds_reads
        self._starts_at_first_read = starts_at_first_read
        self._generators = PrivateRng(plan.order_seeds)

        self._batches: Iterator[Any] = iter(())
        self._loader_position = 0
        """The position of the next batch that the loader will yield."""
        self._script_position = plan.start
        """The position after the last batch that the script has received."""
        self._fetched_ahead: tuple[int, Any] | None = None
        """The position and the batch that `has_next` has fetched ahead."""
        self._progress = RereadProgress(plan.start)

    def begin(self) -> None:
        self._cursor.forget()
        self._cursor.begin_pass()
        self._iterate()

    def resume(self, saved: Mapping[str, Any], return_to_origin: Callable[[], None]) -> None:
        """Start the pass from its `saved` state.

        `return_to_origin` resets the loader to the start of the epoch, after a failed seek.
        """

        def reset() -> None:
            return_to_origin()
            self._generators = PrivateRng(self._plan.order_seeds)

        start = self._plan.start
        self._cursor.load_state_dict(saved.get("streams"))

        # Releases up to 0.5.0 saved the loader's own state.
        if saved.get("loader") is not None:
            self._cursor.load_unchecked([saved["loader"]], start)
            self._loader_position = start
        elif self._cursor.seek(_seek_position(start), reset, self._reading):
            self._loader_position = _seek_position(start)
        elif self._cursor.skips_reading:
            self._loader_position = start
            self.is_left_unread = True
        self._progress = RereadProgress(start, self._cursor.outcome.reason)
        self._iterate()

    def _iterate(self) -> None:
        self._batches = iter(self._loader)
        # The argument says whether the whole epoch's order has been drawn in advance, which a stream never does.
        self._plan.on_order(False)

    def read(self) -> Any:
        position, batch = self._fetched_ahead or self._fetch()
        self._fetched_ahead = None
        self._script_position = position + 1
        self._cursor.report_cost()
        return batch

    def has_next(self) -> bool:
        if self._fetched_ahead is None:
            self._fetched_ahead = self._fetch()
        return self._fetched_ahead[1] is not END

    def state_dict(self) -> dict[str, Any]:
        """Return what `resume` needs.

        "next" has the position and the digest of the batch that was fetched ahead. It is None if the script has left
        the loop in the middle of a step.
        """
        return {
            "next": self._plan.identify(self._fetched_ahead),
            "streams": self._cursor.state_dict(_seek_position(self._script_position), self._script_position),
        }

    def close(self) -> None:
        self._batches = iter(())
        self._cursor.close()

    @contextmanager
    def _reading(self, position: int) -> Iterator[None]:
        """Let the block read the batch at `position` without drawing from the script's random generators."""
        with self._generators.use():
            if self._seeds_reads:
                self._plan.order_seeds.derive(0, position).apply()
            yield

    def _fetch(self) -> tuple[int, Any]:
        """Return the next batch to train on, or END, with its position. Drops earlier and quarantined batches."""
        while True:
            position = self._loader_position
            self._loader_position += 1
            if position == 0 and self._starts_at_first_read:
                batch = next(self._batches, END)
                self._plan.on_order(False)
            else:
                with self._reading(position):
                    batch = next(self._batches, END)
            if batch is END:
                # A further read after the end has a higher position, so only the first one counts.
                self.end = position if self.end is None else self.end
                return position, END

            # The plan is told of every batch that the loader yields, including those that are dropped below.
            self._plan.on_pass(position, batch)
            if position < self._plan.start:
                self._progress.advance(position + 1)
            elif position not in self._plan.quarantined:
                return position, batch


def _seek_position(batches: int) -> int:
    """Return how many of the trained batches a seek passes over. The cursor needs the last one read again."""
    return max(0, batches - 1)
