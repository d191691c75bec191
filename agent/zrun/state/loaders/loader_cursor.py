"""Follows one loader over a stream on one rank, and records what loader_seek.py needs to return it to a batch."""

import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from torch.utils.data import DataLoader

from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.state.loaders import dispatch
from zrun.state.loaders.process_source import InProcess
from zrun.state.loaders.progress import RereadTimer, rereading
from zrun.state.loaders.source_choice import choose_source
from zrun.state.loaders.sources import Source
from zrun.state.loaders.worker_pools import get_follower
from zrun.state.marks import packing
from zrun.state.marks.track import Mark, Track
from zrun.watch.objects.digests import host_digest
from zrun.watch.pytorch.batch_names import last_digest
from zrun.watch.rank.context import current_rank

_LOOK_BACK: Final = 5
"""How many of the framework's batches a Track must be able to go back from its newest read.

A seek aims at an earlier position than that read, because frameworks read ahead, and a resume rereads the last batches.
"""


class LoaderCursor:
    """Follows the passes over `base`, which is the loader inside the framework's wrapper `loader`.

    A pass consists of `follow`, a `read` for each batch, `state_dict` at each save, and `end_pass`. A seek starts its
    pass earlier, with `open_at`, and the next `follow` hands that one to the framework.

    An error in the bookkeeping costs the pass its marks, and never a batch.
    """

    def __init__(self, loader: Any, base: Any, patches: Patches) -> None:
        self.base_loader = base
        self.name = type(getattr(base, "dataset", base)).__name__
        self.track: Track | None = None
        """The record of the current pass: its position, its marks, and the digests of its first and last batches."""
        self.loader = loader
        self.patches = patches
        self._guard = Guard("the data cursor", current_rank().warn)
        self.worker_count: int = base.num_workers if isinstance(base, DataLoader) else 0
        follower = get_follower() if self.worker_count else None
        self._followed = None if follower is None else follower.follow(base)
        """What the loader's workers have reported, such as how long each was busy."""

        known_reads_per_batch = dispatch.reads_per_batch(loader, base)
        self.reads_per_batch = 1 if known_reads_per_batch is None else known_reads_per_batch
        """How many batches of `base_loader` make one batch of the framework. Positions count the former.

        This is normally 1. Under Accelerate's *dispatcher*, rank 0 reads for all: on 4 ranks, it may be 4 there, and is
        0 on the others.
        """
        self.rank_reads = self.reads_per_batch > 0
        """Whether this rank reads from the loader at all."""
        self._is_dispatched = dispatch.is_dispatcher(loader)

        self.source = choose_source(base)
        """Takes and loads the marks, in this process or in the workers. If it cannot, its `obstacle` says why."""
        if known_reads_per_batch is None and not self.source.obstacle:
            # The batches of an unknown wrapper cannot be converted to positions. A plain Source takes no marks.
            self.source = Source(base, f"the loader is wrapped in {type(loader).__name__}")

        self._counters = _Counters(base, self.source)
        """The loader's integer attributes, such as a count of its epochs."""
        self._padding = dispatch.Padding()
        """The first samples of the pass, with which a dispatcher fills up the last batch."""
        self._opened: _Batches | None = None
        """A pass that was started from a mark, until `follow` hands it to the framework."""
        self._timer = RereadTimer(0.0, self.worker_count, self._followed)

    # Reading

    def follow(self, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return the iterator of a pass that the framework begins."""
        opened = self._opened
        self._opened = None
        if opened is not None:
            return opened

        self._counters.at_pass_start = self._counters.changed(self.source)
        track = self._begin_track(None)
        return _Batches(self, track, self.source.begin(iterate))

    def _begin_track(self, mark: Mark | None) -> Track:
        """Begin the record of a pass that starts at `mark`, or at the first batch if that is None."""
        self.track = Track(max(self.worker_count, 1), _LOOK_BACK * self.reads_per_batch)
        self.track.obstacle = self.source.obstacle
        if mark is not None:
            self.track.position = mark.position
            self.track.read_s = mark.read_s

        # A dispatcher fills up a short last batch with the first samples of the pass, which a seek would skip.
        # So a pass that starts at position 0 collects one sample for each rank. `Padding(0)` collects none: with
        # `drop_last` there is no short batch, and with an obstacle there will be no seek.
        ranks = current_rank().world_size
        is_padded = self._is_dispatched and ranks > 1 and not (self.base_loader.drop_last or self.track.obstacle)
        self._padding = dispatch.Padding(ranks if is_padded and not self.track.position else 0)
        self._timer = RereadTimer(self.track.read_s, self.worker_count, self._followed)
        return self.track

    def read(self, track: Track, iterator: Iterator[Any]) -> Any:
        """Return the iterator's next batch, and record it unless a newer pass has replaced this `track`."""
        if track is not self.track or self._guard.disabled:
            return next(iterator)
        with self._guard:
            self.source.before_read(track, iterator)

        # Another hook may compute the batch's digest during the read, and leave it in `last_digest` for reuse.
        last_digest.clear()
        began_at = time.monotonic()
        try:
            batch = next(iterator)
        except StopIteration:
            raise
        except Exception:
            track.give_up("a read has raised an exception")
            raise

        with self._guard:
            track.read_s = self._timer.add_read(began_at, time.monotonic())
            digest = None if track.obstacle else _digest_of(batch, iterator)
            self.source.after_read(track, iterator, digest)
            # The samples for the padding come from the reads that make up the framework's first batch.
            if self._padding.missing_rows and track.position < self.reads_per_batch:
                self._padding.add(batch)
            track.count(digest)
        return batch

    def end_pass(self) -> None:
        if self.track is not None:
            with self._guard:
                self.source.end_pass()
        self.track = None
        self._opened = None

    def resume_cost_s(self) -> float:
        """Return for how long a resume at the current position would read, if its seek passes the check."""
        if self.track is None:
            return 0.0
        mark = self.track.mark_before(self.track.position)
        return self.track.read_s - (0.0 if mark is None else mark.read_s)

    # Saving

    def layout(self) -> list[Any]:
        """What a mark depends on. The number of ranks does not matter to a stream that one rank reads for all."""
        ranks = 0 if self._is_dispatched else current_rank().world_size
        batch_size = self.base_loader.batch_size if isinstance(self.base_loader, DataLoader) else None
        return [type(self.base_loader).__name__, self.name, ranks, self.worker_count, batch_size]

    def state_dict(self, unread: int, batches: int) -> dict[str, Any]:
        """Return the state after the framework has trained on `batches` of its batches.

        A resume will seek past the first `unread` of those, and read the others again. So with `batches=100` and
        `unread=98`, the saved "mark" is one from before batch 98. `Track.state_dict` chooses it.
        """
        track = self.track
        if track is None or self._guard.disabled:
            return {"layout": self.layout(), "counters": self._counters.changed(self.source)}

        # Nothing has been read yet, so there may be no mark. Take the *origin*, the mark before the first batch.
        if not track.position and self.rank_reads:
            with self._guard:
                self.source.take_origin(track)
        state = track.state_dict(unread * self.reads_per_batch)
        # If this pass has yielded fewer batches than were trained on, the loader has started over within the epoch, as
        # one that is cycled does. The positions of its marks then do not count from the epoch's start.
        has_begun_again = self.rank_reads and track.position <= (batches - 1) * self.reads_per_batch
        if has_begun_again and state["mark"] is not None:
            state |= {"mark": None, "obstacle": "a loader has begun again within the epoch"}
        return state | {
            "layout": self.layout(),
            "counters": self._counters.at_pass_start,
            "padding": list(self._padding.packed),
            "ranks": current_rank().world_size,
        }

    # Resuming

    def restore_counters(self, saved: Mapping[str, Any]) -> None:
        self._counters.restore(saved)

    def restores_workers(self, saved: Mapping[str, Any]) -> bool:
        """Return whether a seek gives each persistent worker the state that it takes into later epochs."""
        # A mark has one part for each worker that had batches left, unless it is the loader's own state_dict().
        has_part_for_each_worker = bool(saved.get("mark")) and len(saved["mark"]["parts"]) == self.worker_count
        return has_part_for_each_worker and not self.source.has_own_state

    def open_at(self, mark: Mark) -> "_Batches":
        """Load a mark, and start a pass from there."""
        track = self._begin_track(mark)
        if mark.position:
            track.add(mark, cost_s=0.0)
        else:
            track.origin = mark
        self._opened = _Batches(self, track, self.source.open(mark, lambda: iter(self.base_loader)))
        return self._opened

    def inherit_saved_track(self, saved: Mapping[str, Any]) -> None:
        """Give a pass that a seek has opened what the earlier attempt knew about the batches that it has skipped."""
        if self._opened is None or self.track is None:
            return
        self.track.state_changes = True  # the stream's state is known to vary with the position
        self.track.first_digests = list(saved["first_digests"])
        self.track.origin = saved["origin"] and Mark(**saved["origin"])

        if saved["ranks"] == current_rank().world_size:  # the saved padding has one sample for each rank
            # A dispatcher keeps the first samples that it gets, to pad the epoch's last batch. So it is served
            # the epoch's true first samples, in the place of batches that the resume drops anyway.
            self._padding = dispatch.Padding(packed=saved["padding"])
            self._opened.substitutes = self._padding.as_round(self.reads_per_batch)

    def undo_seek(self) -> None:
        """Drop the pass that `open_at` has started."""
        if self.track is not None:
            self.track = None
            self._opened = None
            self.source.undo()

    def load_unchecked(self, state: Any, position: int) -> None:
        """Start a pass from the loader's own state, as a release up to 0.5.0 has saved it.

        If that state is of another epoch, read up to the position instead.
        """
        self.source = InProcess(self.base_loader, self.base_loader)
        mark = Mark(position, [{"state": packing.pack(state), "generators": packing.pack({}), "changed": []}])
        self.open_at(mark)
        if self.source.has_left_epoch(mark):
            self.undo_seek()
            batches = _Batches(self, self._begin_track(None), iter(self.base_loader))
            with rereading():
                for _ in range(position):
                    next(batches, None)
            self._opened = batches


def _digest_of(batch: Any, iterator: Iterator[Any]) -> int | None:
    """Return a batch's digest, from `last_digest` if it was just computed for the batch's id.

    That is safe only with torch's own iterator, because another may have changed the batch since.
    """
    if type(iterator).__module__ == DataLoader.__module__ and id(batch) in last_digest:
        return last_digest[id(batch)]
    return host_digest(batch)


class _Counters:
    """The integer attributes of a DataLoader with its own state_dict(). litData's, for example, counts its epochs.

    They are saved apart from the marks, because a pass without a seek needs them too.
    """

    def __init__(self, loader: Any, source: Source) -> None:
        self._loader = loader
        self._initial = self._read(source)
        self.at_pass_start: dict[str, int] = {}
        """Those that had changed when the current pass began."""

    def _read(self, source: Source) -> dict[str, int]:
        if not (source.has_own_state and isinstance(self._loader, DataLoader)):
            return {}
        return {name: value for name, value in vars(self._loader).items() if type(value) is int}

    def changed(self, source: Source) -> dict[str, int]:
        return dict(self._read(source).items() - self._initial.items())

    def restore(self, saved: Mapping[str, Any]) -> None:
        if self._initial and "counters" in saved:
            vars(self._loader).update(self._initial | saved["counters"])
            self.at_pass_start = saved["counters"]


class _Batches:
    """Stands in for a loader's iterator. Only the framework keeps it, so workers end when they otherwise would."""

    def __init__(self, cursor: LoaderCursor, track: Track, iterator: Iterator[Any]) -> None:
        self._cursor = cursor
        self._track = track
        self._batches: Any = iterator
        self.substitutes: list[Any] = []
        """These take the place of the next batches."""

    def __iter__(self) -> "_Batches":
        return self

    def __next__(self) -> Any:
        batch = self._cursor.read(self._track, self._batches)
        return self.substitutes.pop(0) if self.substitutes else batch

    def __len__(self) -> int:
        return len(self._batches)

    def __bool__(self) -> bool:
        return True  # otherwise Python would call `__len__`, which raises for a stream without a length

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batches, name)

    def __reduce__(self) -> Any:
        """A copy of Lightning's trainer has None in the place of torch's iterators."""
        return type(None), ()
