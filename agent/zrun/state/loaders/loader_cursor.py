"""Follows one loader over a stream on one rank, and returns it to its saved batch after a restart.

    pass        one iteration over the loader
    Mark        the stream's own state_dict() before one batch. The *origin* is the mark before the first.
    Track       the record of a pass: its position, its marks, and the digests of its first and last batches
    Source      takes and loads the marks, in this process or in the loader's workers
    obstacle    the reason why there can be no marks, or ""

Marks are taken only now and then. So a *seek* loads a mark from before the saved position, reads the batches in
between, and checks them by their digests. cursor.py calls this for each loader, and has the ranks agree on the result.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from torch.utils.data import DataLoader

from zrun.core.diagnosis.script_errors import is_for_script
from zrun.core.hooks.patches import Patches
from zrun.state.loaders import dispatch
from zrun.state.loaders.outcome import Quality, SeekOutcome
from zrun.state.loaders.pool import Followed
from zrun.state.loaders.process_source import InProcess
from zrun.state.loaders.progress import rereading
from zrun.state.loaders.seek_check import Reading, judge, read_digests
from zrun.state.loaders.source_choice import choose_source
from zrun.state.loaders.sources import Source
from zrun.state.loaders.worker_pools import get_follower
from zrun.state.marks import packing
from zrun.state.marks.track import Mark, Track
from zrun.watch.guard import Guard, summarize
from zrun.watch.objects.digests import host_digest
from zrun.watch.pytorch.batch_names import last_digest
from zrun.watch.pytorch.received_batches import ReceivedBatches
from zrun.watch.rank.context import current_rank

_LOOK_BACK: Final = 5
"""How many of the framework's batches a Track must be able to go back from its newest read.

A seek aims at an earlier position than that read, because frameworks read ahead, and a resume rereads the last batches.
"""


class LoaderCursor:
    """Follows the passes over `base`, which is the loader inside the framework's wrapper `loader`.

    `follow` gives each pass a new Track. `seek` and `rewind` start a pass by themselves, and the next `follow` hands
    that one to the framework. An error in the bookkeeping costs the pass its marks, and never a batch.

        training    follow, `read` for each batch, state_dict at a save, end_pass
        a resume    restore_counters, seek, then undo and rewind if the ranks do not keep the seek, follow

    For example, a save after batch 1000 has a mark at position 900. Of these 1000 `batches`, the first 997 are
    `unread`, which means that the caller does not read them again in a resume:

    1. `seek` loads the mark, reads up to 997, and compares the digests.
    2. If the ranks keep the seek, `follow` returns that open pass. The caller reads and drops three more batches.
    3. Otherwise `undo` drops it, and `rewind` tries to open one at the origin, from which the caller reads all 1000.

    `unread` and `batches` count the framework's batches, and positions those of `base`. They differ under Accelerate's
    *dispatcher*, where rank 0 reads for all: on 4 ranks, 997 may be position 3988 on rank 0, and is 0 on the others.
    """

    def __init__(self, loader: Any, base: Any, patches: Patches) -> None:
        self.base = base
        self.name = type(getattr(base, "dataset", base)).__name__
        self.track: Track | None = None
        self._loader = loader
        self._patches = patches
        self._guard = Guard("the data cursor", current_rank().warn)
        self._workers: int = base.num_workers if isinstance(base, DataLoader) else 0
        follower = get_follower() if self._workers else None
        self._followed = None if follower is None else follower.follow(base)
        """What the loader's workers have reported, such as how long each was busy."""

        reads = dispatch.reads_per_batch(loader, base)
        self._reads_per_batch = 1 if reads is None else reads
        """Batches of `base` for each batch of the framework."""
        self._rank_reads = self._reads_per_batch > 0
        """False on the ranks that get their batches from a dispatcher on rank 0."""
        self._is_dispatched = dispatch.is_dispatcher(loader)
        self._source = choose_source(base)
        if reads is None and not self._source.obstacle:
            # The batches of an unknown wrapper cannot be converted to positions. A plain Source takes no marks.
            self._source = Source(base, f"the loader is wrapped in {type(loader).__name__}")

        self._initial_counters = self._counters()
        """The loader's initial integer attributes, and those that had changed when this pass began."""
        self._counters_at_start: dict[str, int] = {}
        self._padding = dispatch.Padding()
        """The first samples of the pass, with which a dispatcher fills up the last batch."""
        self._opened: _Batches | None = None
        """A pass that was started from a mark, until `follow` hands it to the framework."""
        self._timer = _RereadTimer(0.0, self._workers, self._followed)

    # Reading

    def follow(self, iterate: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return the iterator of a pass that the framework begins."""
        opened = self._opened
        self._opened = None
        if opened is not None:
            return opened

        self._counters_at_start = self._changed_counters()
        track = self._begin_track(None)
        return _Batches(self, track, self._source.begin(iterate))

    def _begin_track(self, mark: Mark | None) -> Track:
        """Begin the record of a pass that starts at `mark`, or at the first batch if that is None."""
        self.track = Track(max(self._workers, 1), _LOOK_BACK * self._reads_per_batch)
        self.track.obstacle = self._source.obstacle
        if mark is not None:
            self.track.position = mark.position
            self.track.read_s = mark.read_s

        # A dispatcher fills up a short last batch with the first samples of the pass, which a seek would skip.
        # So a pass that starts at position 0 collects one sample for each rank. `Padding(0)` collects none.
        ranks = current_rank().world_size
        is_padded = self._is_dispatched and ranks > 1 and not (self.base.drop_last or self.track.obstacle)
        self._padding = dispatch.Padding(ranks if is_padded and not self.track.position else 0)
        self._timer = _RereadTimer(self.track.read_s, self._workers, self._followed)
        return self.track

    def read(self, track: Track, batches: Iterator[Any]) -> Any:
        """Return the next of the `batches`, and record it unless a newer pass has replaced this `track`."""
        if track is not self.track or self._guard.disabled:
            return next(batches)
        with self._guard:
            self._source.before_read(track, batches)

        # Another hook may compute the batch's digest during the read, and leave it in `last_digest` for reuse.
        last_digest.clear()
        began_at = time.monotonic()
        try:
            batch = next(batches)
        except StopIteration:
            raise
        except Exception:
            track.give_up("a read has raised an exception")
            raise

        with self._guard:
            track.read_s = self._timer.add_read(began_at)
            digest = None if track.obstacle else _digest_of(batch, batches)
            self._source.after_read(track, batches, digest)
            # The samples for the padding come from the reads that make up the framework's first batch.
            if self._padding.missing_rows and track.position < self._reads_per_batch:
                self._padding.add(batch)
            track.count(digest)
        return batch

    def end_pass(self) -> None:
        if self.track is not None:
            with self._guard:
                self._source.end_pass()
        self.track = None
        self._opened = None

    def resume_cost_s(self) -> float:
        """Return for how long a resume at the current position would read, if its seek passes the check."""
        if self.track is None:
            return 0.0
        mark = self.track.mark_before(self.track.position)
        return self.track.read_s - (0.0 if mark is None else mark.read_s)

    # Saving

    def _counters(self) -> dict[str, int]:
        """Return the integer attributes of a loader with its own state. litData's, for example, counts its epochs.

        They are saved apart from the marks, because a pass without a seek needs them too.
        """
        if not (self._source.has_own_state and isinstance(self.base, DataLoader)):
            return {}
        return {name: value for name, value in vars(self.base).items() if type(value) is int}

    def _changed_counters(self) -> dict[str, int]:
        return dict(self._counters().items() - self._initial_counters.items())

    def _layout(self) -> list[Any]:
        """What a mark depends on. The number of ranks does not matter to a stream that one rank reads for all."""
        ranks = 0 if self._is_dispatched else current_rank().world_size
        batch_size = self.base.batch_size if isinstance(self.base, DataLoader) else None
        return [type(self.base).__name__, self.name, ranks, self._workers, batch_size]

    def state_dict(self, unread: int, batches: int) -> dict[str, Any]:
        """Return the state after `batches` were trained on, of which a resume passes over the first `unread`.

        The Track gives `position`, `mark`, `origin`, `digests` (of the last batches before the position),
        `first_digests`, `obstacle`, and `read_s` (how long it would take to read the pass again).
        """
        track = self.track
        if track is None or self._guard.disabled:
            return {"layout": self._layout(), "counters": self._changed_counters()}

        if not track.position and self._rank_reads:
            with self._guard:
                self._source.take_origin(track)
        state = track.state_dict(unread * self._reads_per_batch)
        # If this pass has yielded fewer batches than were trained on, the loader has started over within the epoch, as
        # one that is cycled does. The positions of its marks then do not count from the epoch's start.
        has_begun_again = self._rank_reads and track.position <= (batches - 1) * self._reads_per_batch
        if has_begun_again and state["mark"] is not None:
            state |= {"mark": None, "obstacle": "a loader has begun again within the epoch"}
        return state | {
            "layout": self._layout(),
            "counters": self._counters_at_start,
            "padding": list(self._padding.packed),
            "ranks": current_rank().world_size,
        }

    # Resuming

    def restore_counters(self, saved: Mapping[str, Any]) -> None:
        if self._initial_counters and "counters" in saved:
            vars(self.base).update(self._initial_counters | saved["counters"])
            self._counters_at_start = saved["counters"]

    def restores_workers(self, saved: Mapping[str, Any]) -> bool:
        """Return whether a seek gives each persistent worker the state that it takes into later epochs."""
        has_part_for_each_worker = bool(saved.get("mark")) and len(saved["mark"]["parts"]) == self._workers
        return has_part_for_each_worker and not self._source.has_own_state

    def seek(self, saved: Mapping[str, Any], unread: int, reading: Reading) -> SeekOutcome:
        """Try to start a pass after `unread` batches of the framework. Call `undo` unless that pass is used.

        `saved` comes from `state_dict`. `reading(position)` is the caller's context manager around each read.
        """
        if not self._source.obstacle:
            dispatch.set_epoch(self._loader)
        if not self._rank_reads:
            return SeekOutcome(Quality.IDLE)
        target = unread * self._reads_per_batch
        if self._source.obstacle or not saved.get("mark"):
            return SeekOutcome(Quality.FAILED, self._source.obstacle or saved.get("obstacle", ""))
        if saved["layout"] != self._layout() or saved["mark"]["position"] >= target:
            return SeekOutcome(Quality.FAILED, "the number of ranks or the loader's settings have changed")

        mark = Mark(**saved["mark"])
        outcome = self._open_and_check(mark, target, saved, reading)
        if self._opened is not None and self.track is not None:
            # The new track takes over what the earlier attempt knew, including that the state varies with the position.
            self.track.state_changes = True
            self.track.first_digests = list(saved["first_digests"])
            self.track.origin = saved["origin"] and Mark(**saved["origin"])
            if saved["ranks"] == current_rank().world_size:
                # A dispatcher keeps the first samples that it gets, to pad the epoch's last batch. So it is served
                # the epoch's true first samples, in the place of batches that the resume drops anyway.
                self._padding = dispatch.Padding(packed=saved["padding"])
                self._opened.substitutes = self._padding.as_round(self._reads_per_batch)
        return outcome._replace(read_s=saved["read_s"])

    def rewind(self, saved: Mapping[str, Any], reading: Reading, reset: Callable[[], None]) -> None:
        """Give a stream the state with which it began the epoch, if that leads to the epoch's first batch.

        After a trial read, `reset` returns the random generators and the datasets' attributes to the epoch's start.
        """
        if not self._rank_reads or not saved.get("origin"):
            return
        if saved["layout"] != self._layout() or self._source.obstacle:
            return
        origin = Mark(**saved["origin"])

        # Before its first sample, a stream may still describe the previous pass, so the origin needs a trial. Without
        # a digest to compare, it is trusted only if it is the loader's own state and no counter has changed.
        is_usable = self._source.has_own_state and not saved["counters"]
        if origin.digest is not None:
            # Read one batch from the origin, and compare its digest.
            is_usable = self._open_and_check(origin, 1, saved, reading).quality == Quality.EXACT
            self.undo()
            reset()
        if is_usable:
            self._open(origin)

    def load_unchecked(self, state: Any, position: int) -> None:
        """Start a pass from the loader's own state, as a release up to 0.5.0 has saved it."""
        self._source = InProcess(self.base, self.base)
        self._open(Mark(position, [{"state": packing.pack(state), "generators": packing.pack({}), "changed": []}]))

    def undo(self) -> None:
        if self.track is not None:
            self.track = None
            self._opened = None
            self._source.undo()

    def _open(self, mark: Mark) -> "_Batches":
        track = self._begin_track(mark)
        if mark.position:
            track.add(mark, cost_s=0.0)
        else:
            track.origin = mark
        self._opened = _Batches(self, track, self._source.open(mark, lambda: iter(self.base)))
        return self._opened

    def _open_and_check(self, mark: Mark, target: int, saved: Mapping[str, Any], reading: Reading) -> SeekOutcome:
        """Load the mark and read up to `target`. If the stream raises, a read from its start will show that again."""
        counting = Patches(self._patches.feature, self._patches.module)
        counting.around("_BaseDataLoaderIter.__next__", partial(self._count_from, mark))
        try:
            # Tell zrun's other hooks that these batches are not trained on, and bypass the script's wrappers.
            with rereading(), current_rank().part(ReceivedBatches).dropping():
                digests = read_digests(self._open(mark), mark, target, reading, has_workers=bool(self._workers))
        except StopIteration:
            return SeekOutcome(Quality.FAILED, f"after load_state_dict(), {self.name} ends too early")
        except Exception as error:
            if is_for_script(error):
                raise
            return SeekOutcome(Quality.FAILED, f"the seek in {self.name} raised {summarize(error)}")
        finally:
            counting.remove()
        return judge(self.name, mark, digests, saved, has_own_state=self._source.has_own_state)

    def _count_from(self, mark: Mark, original: Callable[..., Any], batches: Any) -> Any:
        """Make torch's iterator count on from the mark, because a batch's id and seed follow from its count."""
        is_first = self.track is not None and self.track.position == mark.position
        is_of_loader = batches._dataset is getattr(self.base, "dataset", None)  # noqa: SLF001
        # A new iterator counts from 0. StatefulDataLoader's restores its count, but doubles it if it has to read up to
        # the position. Both cases are corrected before the first read.
        if is_first and is_of_loader and batches._num_yielded in (0, 2 * mark.position):  # noqa: SLF001
            batches._num_yielded = mark.position  # noqa: SLF001
        return original(batches)


class _RereadTimer:
    """Estimates how long reading a pass again would take: as long as the rank's reads, or its busiest worker's.

    `earlier_s` is that time for the batches before the mark at which the pass has started.
    """

    def __init__(self, earlier_s: float, workers: int, followed: Followed | None) -> None:
        self._earlier_s = earlier_s
        self._workers = workers
        self._followed = followed
        self._last_read_at = 0.0
        self._waited_s = 0.0

    def add_read(self, began_at: float) -> float:
        """Count a read that has just ended, and return the new estimate."""
        now = time.monotonic()
        busy_s = self._followed.busy_s if self._followed is not None else None
        # Workers that do not report may have been busy all along, so all the time since the last read counts.
        if self._workers and not busy_s:
            began_at = self._last_read_at or began_at
        self._last_read_at = now
        self._waited_s += now - began_at
        longest_s: float = max([self._waited_s, *(busy_s or ())])
        return self._earlier_s + longest_s


def _digest_of(batch: Any, batches: Iterator[Any]) -> int | None:
    """Return a batch's digest, from `last_digest` if it was just computed for the batch's id.

    That is safe only with torch's own iterator, because another may have changed the batch since.
    """
    if type(batches).__module__ == DataLoader.__module__ and id(batch) in last_digest:
        return last_digest[id(batch)]
    return host_digest(batch)


class _Batches:
    """Stands in for a loader's iterator. Only the framework keeps it, so workers end when they otherwise would."""

    def __init__(self, cursor: LoaderCursor, track: Track, batches: Iterator[Any]) -> None:
        self._cursor = cursor
        self._track = track
        self._batches: Any = batches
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
        return True

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batches, name)

    def __reduce__(self) -> Any:
        """A copy of Lightning's trainer has None in the place of torch's iterators."""
        return type(None), ()
