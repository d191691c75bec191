"""Takes and loads the state of a stream (an IterableDataset), so that a resume need not read it from its start.

`Source` has one subclass for each place in which that state can be: `InProcess` for the rank's own process, and
`InWorkers` for loader workers. loader_cursor.py calls them.

    Mark        the stream's state before one batch. It has a *part* for each process that reads, with that copy's
                state_dict() and random generators. The *origin* is the mark before the first batch.
    Track       the record of one pass over the loader. It counts batches, says when a mark is due, and keeps the marks.
    seek        starting a pass at a mark, with `open`. If it does not lead to the right batches, it is undone.
    obstacle    the reason why no marks can be taken, such as a stream without a state_dict(), or ""
"""

from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from zrun.state.marks.track import Mark, Track


def is_stream(loader: Any) -> bool:
    dataset = loader.dataset if isinstance(loader, DataLoader) else loader
    return isinstance(dataset, IterableDataset)


class Source:
    """Takes the marks of one loader, and starts a pass at one. This class itself stands for a stream without a state.

    A pass calls `before_read` and `after_read` for each batch, and then `end_pass`. `undo` follows a seek that is
    not kept.
    """

    def __init__(self, loader: Any, obstacle: str = "") -> None:
        self.loader = loader
        self.obstacle = obstacle
        self.has_own_state = False
        """True if the marks come from the loader's own state_dict(), and False if they come from its dataset's."""

    def begin(self, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return the iterator of a pass without a seek."""
        return iterate()

    def before_read(self, track: Track, iterator: Any) -> None:
        pass

    def after_read(self, track: Track, iterator: Any, digest: int | None) -> None:
        """Note a batch with this `digest` of its content. Call it before the track counts the batch."""

    def take_origin(self, track: Track) -> None:
        """Take the mark of a pass that has not yielded a batch yet."""

    def open(self, mark: Mark, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return an iterator that continues at the mark. Raises the stream's errors."""
        raise NotImplementedError

    def doubted_workers(self) -> int:
        """Return the number of workers if a mark may hold outdated states of those that had not yielded, or else 0."""
        return 0

    def has_left_epoch(self, mark: Mark) -> bool:  # noqa: ARG002
        """Return whether `open` has taken the stream out of its epoch, because the mark holds an outdated state."""
        return False

    def undo(self) -> None:
        """Put back the state that the stream had before `open`."""

    def end_pass(self) -> None:
        pass
