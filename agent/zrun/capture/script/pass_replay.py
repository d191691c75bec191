"""After a restart, brings a new iterator of a DataLoader to the batch at which its pass was saved.

An EpochReader does the work. While the job is healthy, it counts the batches and records the random generators. After a
save at batch 40, it skips 37 batches without loading them, loads 38 to 40 again, and compares the last with its digest.
A stream cannot skip, and is read again.
"""

from collections import deque
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final

from torch.utils.data import DataLoader

from zrun.core.guard import Guard
from zrun.state.components import rng
from zrun.state.loaders import resampling
from zrun.state.loaders.epoch_order import RewoundOrder
from zrun.state.loaders.loader_workers import OtherLoaders
from zrun.state.loaders.reading import EpochReader

_RECORDED_READS: Final = 2
"""An EpochReader saves the random generators' states from before each of its last two reads, and replays them.

One would not be enough, because a prefetcher loads a batch one read early.
"""


class _NoOtherLoaders(OtherLoaders):
    """Keeps a reader from saving the workers' states of the script's other loaders, such as one for validation.

    Those are saved once for the whole script, and not with each pass.
    """

    def state_dict(self, training: Collection[Any]) -> dict[str, Any]:  # noqa: ARG002 - an override
        return {"named": {}, "unknown": []}


class PassReader(EpochReader):
    """Overrides EpochReader's two reports of a failed replay, to keep them in `difference` for the resume to judge."""

    _order_class = RewoundOrder

    def __init__(self, guard: Guard, loader: Any) -> None:
        super().__init__(guard, loader, _NoOtherLoaders())
        self.difference = ""
        self._is_resampled = False
        with guard:
            # The loop may last for whole passes, so an epoch that has an end must keep its number of batches.
            self._is_resampled = not (resampling.has_position(loader) or resampling.has_declared_end(loader))

    def _skips_reading(self) -> bool:
        return self._is_resampled

    def _report_too_many_generators(self) -> None:
        """Report nothing: a captured loop saves the datasets' generators with its variables, however many they are."""

    def _report_difference(self) -> None:
        self.difference = "gives other batches than before"

    def _report_unread(self) -> None:
        self.difference = "declares that it has no position, and was not read again"


def replay_pass(reader: PassReader, loader: Any, state: Mapping[str, Any]) -> tuple[Any, deque[Any]]:
    """Return a new iterator that stands after the saved batch, and the last few batches before that."""
    reader.load_state_dict(state["reader"])
    # Restore the state of the loader's workers. The argument is the epoch, which only saves of old releases need.
    reader.prepare(0)
    reader.begin_epoch()  # sets the random generators as they were before `iter(loader)`

    replay = _Replay(loader, state["first_read"])
    if state["reader"]["batches"] <= _RECORDED_READS:
        # So early in a pass, the reader skips nothing, and sets the generators even before the first read. The iterator
        # must be created before that, while the generators are still those of the pass's start.
        replay.iterator = _begin_again(loader)

    reader.replay(replay, by_index=True)
    # If the reader has had no batch to read again, there is no iterator yet.
    iterator = _begin_again(loader) if replay.iterator is None else replay.iterator
    return iterator, replay.recent


def _begin_again(loader: Any) -> Any:
    """Create an iterator with DataLoader's own `__iter__`, since a subclass's may yield only a part of the pass."""
    return DataLoader.__iter__(loader)


class _Replay(Iterator[Any]):
    """The iterator through which an EpochReader returns to its saved batch. It keeps the last batches.

    It creates the loader's iterator only at the first read, because the reader makes the loader skip batches only
    during that read. `first_read` has the random generators' states from before the pass's original first batch.
    Applying them makes the sampler shuffle as it did then.
    """

    def __init__(self, loader: Any, first_read: dict[str, Any] | None) -> None:
        self.iterator: Any = None
        self.recent: deque[Any] = deque(maxlen=_RECORDED_READS + 1)
        self._loader = loader
        self._first_read = first_read

    def __next__(self) -> Any:
        if self.iterator is None:
            self.iterator = _begin_again(self._loader)
            if self._first_read is not None:
                rng.apply(self._first_read)
        self.recent.append(next(self.iterator))
        return self.recent[-1]
