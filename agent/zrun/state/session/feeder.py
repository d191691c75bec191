"""The protocol between a Session's loop and its data.

A feeder has a position: an epoch, and the next batch in it. There is one for a Loader (loader_feeder.py), one for the
script's own DataLoader (dataloader_feeder.py), and the base class for a Session without data. The loop calls:

    attach, note_plan, seek                 once; the feeder is then at the restored position
    steps():   before_step, upcoming, read, after_step                  for each step
    epochs():  begin_epoch, (upcoming, read, has_next)..., end_epoch    for each epoch
    close                                   once, also after an error

Invariants:
    `upcoming` names a batch without reading it, so that a batch that crashes its reader can be identified.
    Only `read` and `end_epoch` move the position. Looking ahead does not, so a cursor taken between two steps always
    points to the first batch that the script has not used.
    All ranks make the same calls in the same step. Only a DataLoader's stream under `steps()` may end its epochs at
    different steps on different ranks.
    A *quarantined* batch, which has caused faults, is passed without taking a step, and is added to `skipped`.

Errors: an exception from the dataset reaches the script unchanged, and nothing is retried. The feeder is then closed,
and the next attempt seeks to the saved cursor.
"""

import time
from collections.abc import Callable, Iterable
from typing import Any

from zrun.core.batches.batch_id import BatchId
from zrun.core.batches.data_cursor import DataCursor
from zrun.core.errors import UsageError
from zrun.core.ipc.events import RankEventKind
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import DataSource
from zrun.state.data.shares import Share
from zrun.state.session.generators import Generators
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.mesh import DataParallel


class Feeder:
    """The feeder of a Session without data, and the base class of the others."""

    source: DataSource | None = None
    """What TrainState saves and audits of the data."""
    has_epochs = False
    """Whether `epochs()` can be used."""
    repeats = False
    """Whether `steps()` goes on to the next epoch when `read` returns None. Otherwise the data is exhausted."""
    dataloader: Any = None
    """The script's own DataLoader, without its wrappers."""

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self.generators = Generators(context)
        """The script's random generators, which both the loop and the reads have to respect."""
        self.skipped: list[str] = []
        """The ids of the quarantined batches that have been passed."""
        self.added_steps = 0
        """After `seek`: how far changes of the global batch have moved the last step.

        If the batch is halved with 100 steps left, the same samples take 100 steps more.
        """
        self.read_ahead_s = 0.0
        """How long `has_next` took. It counts towards the next step."""

    @property
    def length(self) -> int | None:
        """The number of batches in an epoch, if it is known."""
        return None

    @property
    def position(self) -> tuple[int, int]:
        """The epoch of the next batch, and its index in that epoch."""
        return 0, 0

    def attach(self, replica: DataParallel, rank: int, world_size: int, *, epoch_loop: bool) -> dict[str, Any]:  # noqa: ARG002
        """Bind the data to this rank, and return the fields that a checkpoint must match. Collective."""
        if self._context.settings.save_every_epochs:
            raise UsageError(
                "checkpoint.every is in epochs, but this Session has no data",
                "pass your loader as Session(data=...), or give the interval in steps or as a duration",
            )
        return {}

    def note_plan(self, schedulers: Iterable[Any], limit: int | None, planned_steps: int | None) -> None:
        """Call before the restore, with the `limit` that `steps()` has got, and the length of the training."""

    def seek(self, progress: Progress | None) -> None:
        """Move to `progress`, or to the beginning."""

    def cursor_later(self) -> Callable[[], DataCursor]:
        """Return a function that builds the cursor of the current position on demand, even after further reads."""
        return DataCursor  # calling the class builds the cursor of the beginning

    def completed_epochs(self) -> int:
        """The number of epochs that all ranks have completed. Collective."""
        return self.position[0]

    def upcoming(self) -> BatchId | None:
        """The id of the next batch, or None if there is none."""

    def read(self, step: int) -> Share | None:
        """Return this rank's share of the next batch, or None at an end, after which `repeats` says what follows."""

    def has_next(self, epoch: int) -> bool:
        """Whether `epoch` continues. Call it after the script has used a batch."""
        began_at = time.monotonic()
        continues = self._look_ahead(epoch)
        self.read_ahead_s = time.monotonic() - began_at
        return continues

    def _look_ahead(self, epoch: int) -> bool:
        upcoming = self.upcoming()
        return upcoming is not None and upcoming.epoch == epoch

    def before_step(self) -> None:
        """Under `steps()`: do what the script would do at the start of an epoch, if one starts."""

    def after_step(self, step: int) -> None:
        """Under `steps()`: end the epoch if this was its last batch."""

    def begin_epoch(self, number: int) -> None:
        """Seed the shuffle. `number` is the epoch as the script counts it."""

    def require_equal_steps(self, step: int) -> None:
        """Under `epochs()`: raise UsageError unless all ranks end the epoch at `step`. Collective."""

    def end_epoch(self, epoch: int, step: int) -> None:
        """Move to the start of the next epoch, past quarantined batches and those left by a `break`."""

    def close(self) -> None:
        """Stop reading, which ends the workers."""

    def _record_skipped(self, batch: str, step: int) -> None:
        self.skipped.append(batch)
        self._context.note(RankEventKind.QUARANTINED, step=step, batch=batch)
