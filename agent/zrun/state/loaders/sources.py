"""Takes and loads the state of a stream (an IterableDataset), so that a resume need not read it from its start.

There is one class for each place in which that state can be: `Source` for nowhere, `InProcess` for the rank's own
process, and `InWorkers` for loader workers. loader_cursor.py calls them.

    Mark        the stream's state before one batch. It has a *part* for each process that reads, with that copy's
                state_dict() and random generators. The *origin* is the mark before the first batch.
    Track       the record of one pass over the loader. It counts batches, says when a mark is due, and keeps the marks.
    seek        starting a pass at a mark, with `open`. If it does not lead to the right batches, it is undone.
    obstacle    the reason why no marks can be taken, or ""
"""

# ruff: noqa: SLF001 - torch's iterators have no public attributes

import inspect
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from zrun.state.data import worker_generators
from zrun.state.data.sampler_state import has_state_dict
from zrun.state.loaders.worker_pools import PoolFollower, get_follower, stop_workers
from zrun.state.marks import stream_state
from zrun.state.marks.stream_state import StreamState, TakenState
from zrun.state.marks.track import Mark, Track
from zrun.watch.objects.global_states import preserve_states


def is_stream(loader: Any) -> bool:
    dataset = loader.dataset if isinstance(loader, DataLoader) else loader
    return isinstance(dataset, IterableDataset)


def choose_source(loader: Any) -> "Source":
    """Prefer the loader's own state to that of its dataset."""
    if not isinstance(loader, DataLoader):
        if has_state_dict(loader):
            return InProcess(loader, loader)
        return Source(loader, f"{type(loader).__name__} has no state_dict()")

    if loader.num_workers > 1 and not getattr(loader, "in_order", True):
        return Source(loader, "the loader has in_order=False")
    if has_state_dict(loader) and not _seeks_by_reading(loader):
        return InProcess(loader, loader)

    owner = stream_state.find_owner(loader.dataset)
    if owner is None:
        return Source(loader, f"{type(loader.dataset).__name__} has no state_dict()")
    if type(loader).__iter__ is not DataLoader.__iter__:
        return Source(loader, f"{type(loader).__name__} overrides __iter__")
    if not loader.num_workers:
        return InProcess(loader, owner)
    if (follower := get_follower()) is None:
        return Source(loader, "the hook feature loader-workers is off")
    return InWorkers(loader, follower)


def _seeks_by_reading(loader: Any) -> bool:
    """Whether it is a StatefulDataLoader that would restore its position by reading, without showing progress.

    That happens if neither the stream nor its iterator has a state.
    """
    if not (type(loader).__module__.startswith("torchdata.") and is_stream(loader)):
        return False
    return not has_state_dict(loader.dataset) and inspect.isgeneratorfunction(type(loader.dataset).__iter__)


class Source:
    """Takes the marks of one loader, and starts a pass at one. This class itself stands for a stream without a state.

    A pass calls `before_read` and `after_read` for each batch, and then `end_pass`. `undo` follows a seek that is
    not kept.
    """

    def __init__(self, loader: Any, obstacle: str = "") -> None:
        self.loader = loader
        self.obstacle = obstacle
        self.has_own_state = False
        """The state is the loader's, and not that of its dataset."""

    def begin(self, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return the iterator of a pass without a seek."""
        return iterate()

    def before_read(self, track: Track, iterator: Any) -> None:
        pass

    def after_read(self, track: Track, iterator: Any, digest: int | None) -> None:
        """Call before the track counts the batch."""

    def take_origin(self, track: Track) -> None:
        """Take the mark of a pass that has not yielded a batch yet."""

    def open(self, mark: Mark, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return an iterator that continues at the mark. Raises the stream's errors."""
        raise NotImplementedError

    def undo(self) -> None:
        pass

    def end_pass(self) -> None:
        pass


class InProcess(Source):
    """A loader with a state of its own, or a stream that is read without workers. Either is the `owner`.

    A state counts only once the next batch has arrived: a stream that has just ended may describe its next pass.
    """

    def __init__(self, loader: Any, owner: Any) -> None:
        super().__init__(loader)
        self.has_own_state = owner is loader
        self._owner = owner
        self._limit_mib = stream_state.LOADER_MIB if self.has_own_state else stream_state.DATASET_MIB
        self._state = StreamState(owner, self._limit_mib)
        self._taken: TakenState | None = None
        """The state from `before_read`, which `after_read` turns into a mark. Its `part` is None after a failure."""
        self._takes = 0
        self._generators: dict[str, Any] = {}
        self._loaded_part: dict[str, Any] | None = None
        """The part that `open` has loaded. Its generators are restored just before the first read."""
        self._before_seek: _Backup | None = None
        self._has_stopped_workers = False

    def begin(self, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        if not self._has_stopped_workers:
            return iterate()

        # `end_pass` has stopped persistent workers. Starting them again draws a seed that an undisturbed run would not
        # draw, so the draw is undone. Some loaders start their workers only at the first read.
        self._has_stopped_workers = False
        with preserve_states():
            iterator = iterate()
        return _first_read_isolated(iterator)

    def _find_generators(self) -> None:
        if not getattr(self.loader, "num_workers", 0):
            holders = {name: getattr(self.loader, name, None) for name in ("dataset", "collate_fn")}
            self._generators = worker_generators.find_global()
            held = worker_generators.find_held(holders)
            if len(held) <= worker_generators.MAX_GENERATORS:
                self._generators |= held

    def _take(self) -> TakenState:
        self._takes += 1
        if self._takes.bit_count() == 1:  # a search is slow, so it runs only for takes 1, 2, 4, ...
            self._find_generators()
        states = {name: worker_generators.read(generator) for name, generator in self._generators.items()}
        return self._state.take(states)

    def take_origin(self, track: Track) -> None:
        # An error is no obstacle yet, because many streams have no state before their first sample.
        if track.origin is None and (part := self._take().part) is not None:
            track.origin = Mark(0, [part])

    def before_read(self, track: Track, iterator: Any) -> None:  # noqa: ARG002
        self._taken = None
        if self._loaded_part is not None:
            self._find_generators()
            stream_state.restore_generators(self._loaded_part, self._generators)
            self._loaded_part = None
        elif not track.position:
            self.take_origin(track)
        elif track.wants_mark():
            self._taken = self._take()

    def after_read(self, track: Track, iterator: Any, digest: int | None) -> None:  # noqa: ARG002
        if not track.position and track.origin is not None:
            track.origin.digest = digest
        if self._taken is None:
            return
        if self._taken.part is None:
            track.give_up(self._taken.obstacle)
        else:
            track.add(Mark(track.position, [self._taken.part], digest, track.read_s), self._taken.cost_s)

    def open(self, mark: Mark, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        self._stop_workers()  # they have copies of the dataset, which the load would not reach
        self._before_seek = _Backup(self._owner)
        (self._loaded_part,) = mark.parts
        self._state.load(self._loaded_part)
        iterator = iterate()
        # Note which attributes the load has set, so that `end_pass` can keep them from affecting later epochs.
        self._state.loaded()
        return iterator

    def undo(self) -> None:
        if self._before_seek is not None:
            self._stop_workers()
            self._before_seek.restore()
        self._before_seek = None
        self._loaded_part = None
        self._state = StreamState(self._owner, self._limit_mib)

    def end_pass(self) -> None:
        self._state.end_pass()
        keeps_streams = getattr(self.loader, "persistent_workers", False) and is_stream(self.loader)
        if self._before_seek is not None and keeps_streams:
            self._stop_workers()  # zrun cannot remove what the load has left in the loader's own workers
            self._has_stopped_workers = True
        self._before_seek = None

    def _stop_workers(self) -> None:
        if isinstance(self.loader, DataLoader) and self.loader.num_workers:
            stop_workers(self.loader)


def _first_read_isolated(iterator: Iterator[Any]) -> Iterator[Any]:
    """Yield the batches, and undo what the first read draws from the global generators."""
    with preserve_states():
        first = list(islice(iterator, 1))
    yield from first
    yield from iterator


class _Backup:
    """A stream or a loader as it was before a seek: its attributes, and the state that covers what lies deeper."""

    def __init__(self, owner: Any) -> None:
        streams = stream_state.nested_streams(owner).values()
        self._attributes = [(stream, dict(vars(stream))) for stream in streams]

        # A DataLoader starts each pass from its beginning, and its state_dict() may start workers.
        self._state = StreamState(owner.dataset if isinstance(owner, DataLoader) else owner, stream_state.LOADER_MIB)
        self._part = self._state.take({}).part

    def restore(self) -> None:
        self._restore_attributes()
        if self._part is not None:
            try:
                self._state.load(self._part)
            except Exception:  # the seek has failed in the same way, and the re-read is checked too
                self._part = None
            self._restore_attributes()

    def _restore_attributes(self) -> None:
        for stream, attributes in self._attributes:
            vars(stream).clear()
            vars(stream).update(attributes)


class InWorkers(Source):
    """A stream of which each loader worker has a copy.

    The request for a mark goes through the workers' queues of indices, so each takes its state before its batch of the
    same round, and sends it along with that batch. A worker that has no turn in that round has ended.

    With two workers, the parts may thus arrive with batches 10 and 11. Batch 12 comes without a part, which completes
    the mark for position 10. `follower` gives access to the *pool*, the worker processes of torch's iterator.
    """

    def __init__(self, loader: Any, follower: PoolFollower) -> None:
        super().__init__(loader)
        self._follower = follower
        self._followed = follower.follow(loader)
        self._is_requested = False
        self._mark: Mark | None = None
        """The parts that have arrived."""
        self._cost_s = 0.0

    def before_read(self, track: Track, iterator: Any) -> None:
        if not self._is_requested and track.wants_mark():
            if (pool := self._follower.pool_of(iterator)) is None:
                track.give_up("the loader's workers were started before the training")
            else:
                pool.request_stream_states(iterator)
                self._is_requested = True

    def after_read(self, track: Track, iterator: Any, digest: int | None) -> None:
        if not self._is_requested or (pool := self._follower.pool_of(iterator)) is None:
            return
        pool.collect()
        # `_rcvd_idx` is the number of the next batch that torch will return.
        taken = pool.stream_states.pop(iterator._rcvd_idx - 1, None)
        if taken is None:
            self._complete(track)
        elif taken.part is None:
            self._mark = None
            track.give_up(taken.obstacle)
        elif not track.obstacle:
            self._mark = self._mark or Mark(track.position, [], digest, track.read_s)
            self._mark.parts.append(taken.part | {"seed": pool.seed})
            self._cost_s = max(self._cost_s, taken.cost_s)

    def _complete(self, track: Track) -> None:
        if self._mark is not None:
            track.add(self._mark, self._cost_s)
            # The pass goes on. This only clears the request, so that the next mark can be asked for.
            self.end_pass()

    def open(self, mark: Mark, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        stop_workers(self.loader)
        # The follower hands these to the new workers that `iterate` starts.
        self._followed.seed = mark.parts[0]["seed"]
        self._followed.stream_parts = mark.parts
        try:
            return iterate()
        finally:
            self._followed.seed = None
            self._followed.stream_parts = None

    def undo(self) -> None:
        stop_workers(self.loader)
        self.end_pass()

    def end_pass(self) -> None:
        self._is_requested = False
        self._mark = None
        self._cost_s = 0.0
