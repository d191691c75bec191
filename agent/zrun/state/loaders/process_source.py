"""Lets a resume jump into a stream (an IterableDataset) or a stateful loader, instead of reading it from its start.

Here only the rank's own process calls state_dict(), so a mark has one part.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from torch.utils.data import DataLoader

from zrun.state.data import worker_generators
from zrun.state.loaders.sources import Source, is_stream
from zrun.state.loaders.worker_pools import stop_workers
from zrun.state.marks import stream_state
from zrun.state.marks.stream_epochs import StreamEpochs, find_hub_streams
from zrun.state.marks.stream_state import StreamState, TakenState
from zrun.state.marks.track import Mark, Track
from zrun.watch.objects.global_states import preserve_states


class InProcess(Source):
    """Marks and seeks through the state_dict() of `owner`: the loader itself, or a stream that is read without workers.

    A pass's `track` counts the batches, says when a mark is due, and keeps the marks. After a resume, the calls come in
    this order:

        open                      seeks: it backs up the owner, and loads a mark
        before_read, after_read   around every batch; the first `before_read` restores the mark's generators
        end_pass                  keeps the seek from affecting later passes, for which it may stop persistent workers
        begin                     starts the next pass, like any pass without a seek
    """

    def __init__(self, loader: Any, owner: Any) -> None:
        super().__init__(loader)
        self.has_own_state = owner is loader
        """Whether the state_dict() is the loader's own, as with a StatefulDataLoader, and not its stream's."""
        self._owner = owner
        self._limit_mib = stream_state.LOADER_MIB if self.has_own_state else stream_state.DATASET_MIB
        self._state = StreamState(owner, self._limit_mib)
        """Takes and loads the owner's state_dict()."""
        self._taken: TakenState | None = None
        """The state from `before_read`, which `after_read` turns into a mark."""
        self._take_count = 0
        self._generators: dict[str, Any] = {}

        # The remaining fields are used only after a seek.
        self._loaded_part: dict[str, Any] | None = None
        """The part that `open` has loaded. Its generators are restored just before the first read."""
        self._backup_before_seek: _Backup | None = None
        self._has_stopped_workers = False

    # Taking marks

    def before_read(self, track: Track, iterator: Any) -> None:  # noqa: ARG002
        self._taken = None
        if self._loaded_part is not None:  # the first read after a seek
            self._find_generators()
            stream_state.restore_generators(self._loaded_part, self._generators)
            self._loaded_part = None
        elif not track.position:  # the first read of an ordinary pass
            self.take_origin(track)
        elif track.wants_mark():
            self._taken = self._take()

    def after_read(self, track: Track, iterator: Any, digest: int | None) -> None:  # noqa: ARG002
        """Make a mark of the state that was taken before this batch. A seek checks itself by the batch's `digest`.

        This has to wait for the batch. Had the stream ended instead, the state might already describe its next pass.
        """
        if not track.position and track.origin is not None:
            track.origin.digest = digest
        if self._taken is None:
            return
        if self._taken.part is None:  # the state could not be taken, and `obstacle` says why
            track.give_up(self._taken.obstacle)
        else:
            track.add(Mark(track.position, [self._taken.part], digest, track.read_s), self._taken.cost_s)

    def take_origin(self, track: Track) -> None:
        """Take the track's `origin`, which is the mark before the first batch."""
        # A failure is ignored here, because many streams have no state before their first sample.
        if track.origin is None and (part := self._take().part) is not None:
            track.origin = Mark(0, [part])

    def _take(self) -> TakenState:
        self._take_count += 1
        if self._take_count.bit_count() == 1:  # a search is slow, so it runs only for takes 1, 2, 4, ...
            self._find_generators()
        states = {name: worker_generators.read(generator) for name, generator in self._generators.items()}
        return self._state.take(states)

    def _find_generators(self) -> None:
        """Find the random generators that a read may draw from. With workers, reads happen in other processes."""
        if not getattr(self.loader, "num_workers", 0):
            holders = {name: getattr(self.loader, name, None) for name in ("dataset", "collate_fn")}
            self._generators = worker_generators.find_global()
            held = worker_generators.find_held(holders)
            # Reading too many would slow the loader down, so the marks then have only the global generators. A seek
            # does not restore the others, and fails its check if that changes the batches' digests.
            if len(held) <= worker_generators.MAX_GENERATORS:
                self._generators |= held

    # Seeking

    def open(self, mark: Mark, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Load the mark, and return an iterator that continues there. `iterate` creates the loader's iterator."""
        self._stop_workers()  # they have copies of the dataset, which the load would not reach
        self._backup_before_seek = _Backup(self._owner)
        (self._loaded_part,) = mark.parts
        self._state.load(self._loaded_part)
        iterator = iterate()
        # Note which attributes the load has set, so that `end_pass` can keep them from affecting later epochs.
        self._state.note_loaded_attributes()
        return iterator

    def doubted_workers(self) -> int:
        return getattr(self.loader, "num_workers", 0) if find_hub_streams(self._owner) else 0

    def has_left_epoch(self, mark: Mark) -> bool:
        assert self._backup_before_seek is not None
        epochs = self._backup_before_seek.epochs
        workers = getattr(self.loader, "num_workers", 0)
        if mark.position < max(workers, 1):  # a copy of the stream had not yielded yet
            return epochs.has_gone_back() or epochs.has_overridden_script()
        # A worker's state is also outdated just after an earlier seek, and with `snapshot_every_n_steps`.
        return bool(workers) and epochs.has_gone_back()

    def undo(self) -> None:
        """Take back a seek, for example because it has led to the wrong batches."""
        if self._backup_before_seek is not None:
            self._stop_workers()
            self._backup_before_seek.restore()
        self._backup_before_seek = None
        self._loaded_part = None
        self._state = StreamState(self._owner, self._limit_mib)

    # From one pass to the next

    def end_pass(self) -> None:
        """Keep a seek from affecting later epochs, as it would if the stream began each at the loaded offset."""
        self._state.end_pass()

        # Persistent workers have their own copies of the stream, which zrun cannot reset. So they are replaced.
        workers_keep_streams = getattr(self.loader, "persistent_workers", False) and is_stream(self.loader)
        if self._backup_before_seek is not None and workers_keep_streams:
            self._stop_workers()
            self._has_stopped_workers = True
        self._backup_before_seek = None

    def begin(self, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Start an ordinary pass, from the beginning of the data."""
        if not self._has_stopped_workers:
            return iterate()

        # `end_pass` has stopped persistent workers. Starting them again draws a seed that an undisturbed run would not
        # draw, so the draw is undone. Some loaders start their workers only at the first read.
        self._has_stopped_workers = False
        with preserve_states():
            iterator = iterate()
        return _first_read_isolated(iterator)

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
    """A stream or a loader as it was before a seek.

    It has a shallow copy of the attributes, and the state_dict() for what a load changes inside their values.
    """

    def __init__(self, owner: Any) -> None:
        streams = stream_state.nested_streams(owner).values()
        self._attributes = [(stream, dict(vars(stream))) for stream in streams]
        self.epochs = StreamEpochs(owner)

        # Of a DataLoader, take only the dataset's state. The loader starts each pass from its beginning anyway, and
        # its own state_dict() may start workers.
        self._state = StreamState(owner.dataset if isinstance(owner, DataLoader) else owner, stream_state.LOADER_MIB)
        self._part = self._state.take({}).part

    def restore(self) -> None:
        self._restore_attributes()
        if self._part is not None:
            try:
                self._state.load(self._part)
            except Exception:
                # A broken load_state_dict() may be the very reason for this undo. The attributes must then suffice.
                # The batches that follow are still checked.
                self._part = None
        self.epochs.restore()  # the backup's own state may be of an earlier epoch too
        self._restore_attributes()  # again, because these calls may have set attributes

    def _restore_attributes(self) -> None:
        for stream, attributes in self._attributes:
            vars(stream).clear()
            vars(stream).update(attributes)
