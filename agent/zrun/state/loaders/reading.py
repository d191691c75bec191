"""Returns a framework's data loader to a batch inside an epoch, without ever seeding it.

The order of an epoch follows from the random generators at its start. A batch's content follows from those at the
moment it was loaded, which is one read earlier if the loader prefetches. So the generators are recorded at the start
of the epoch, and before the last two reads.

After a save at batch 100, a resume starts the epoch from the first record, skips 97 batches and reads the 98th. It
reads the 99th and the 100th with their recorded generators, and checks that the 100th is the one that was trained on.

The *global* generators are those of Python, torch and NumPy. A loader's *own* ones are attributes of the loader, or of
its samplers, dataset or collate_fn.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from types import SimpleNamespace
from typing import Any, Final, cast

from zrun.core.guard import Guard
from zrun.restart.verify.results import Agreed
from zrun.state.loaders import last_batch, resampling
from zrun.state.loaders.batch_seeding import get_seeder
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.epoch_datasets import EpochDatasets
from zrun.state.loaders.epoch_order import EpochOrder
from zrun.state.loaders.loader_workers import OtherLoaders, TrainingWorkers, base_of
from zrun.state.loaders.outcome import Quality
from zrun.state.loaders.own_generators import (
    GeneratorRecord,
    find_nested_places,
    find_places,
    own_states,
    report_too_many_generators,
    set_own_states,
)
from zrun.state.loaders.progress import RereadProgress, rereading
from zrun.state.loaders.saved_epoch import SavedEpoch, relabel_samplers, relabel_streams
from zrun.state.loaders.sources import is_stream
from zrun.state.upgrade import legacy_worker_state
from zrun.watch.objects import digests
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.training import training_of

_RECORDED_READS: Final = 2
_REREAD_WITH_WORKERS: Final = 256
"""If the workers' states are unknown, as in a save of an earlier release, up to this many batches are loaded again."""


class EpochReader:
    """Follows one training's reads from `loader`. Its state is saved with the model's.

    The framework's adapter calls `begin_epoch`, `read` for each batch, and `end_epoch`. To resume, it calls:

        load_state_dict   keeps the saved state, whose keys SavedEpoch explains
        prepare           restores the workers and the datasets
        begin_epoch       puts generators and samplers back to the epoch's start, so that it shuffles as before
        seek              moves a stream forward by the stream's own state, if it has one
        replay            skips or reads the remaining batches, and checks the last

    Args:
        guard: Turns an error in the bookkeeping into a warning.
        loader: The training's loader. Several that are read together are given as an object with the list `loaders`.
        others: Further loaders, as for validation. Only their generators and persistent workers are saved.
        cursor: Moves a stream forward by the stream's own state_dict(). Without one, a resume reads a stream again,
            and the datasets are the caller's to save.

    """

    _order_class = EpochOrder
    """The class that saves and restores the samplers. A subclass may name another."""

    def __init__(
        self, guard: Guard, loader: Any, others: OtherLoaders | None = None, cursor: Cursor | None = None
    ) -> None:
        self.batches = 0
        """How many batches of the current epoch have been read."""
        self._guard = guard
        self._others = others or OtherLoaders()

        loaders = _base_loaders(loader)
        self._workers = [TrainingWorkers(base) for base in loaders]
        """Saves the generators in each DataLoader's worker processes."""
        self._order = self._order_class(loaders)
        self.cursor = cursor or Cursor([])
        self.datasets = EpochDatasets(loaders if cursor else [], _RECORDED_READS)
        """Saves the attributes that the datasets change while they are read."""
        self._reads_stream = any(map(is_stream, [*loaders, *_members(loader)]))

        direct_places = find_places(loader)
        nested_places = find_nested_places(loaders, direct_places)
        self._has_too_many_generators = nested_places is None
        self._places = direct_places | (nested_places or {})
        """The object and the attribute that hold each of the loader's own generators."""
        self._places_of_read = direct_places if self._has_workers else self._places
        """The generators that a read can change. Workers use their own copies of the nested ones."""
        self._start: GeneratorRecord | None = None
        """The generators at the start of the epoch. None between two epochs."""
        self._recent: deque[GeneratorRecord] = deque(maxlen=_RECORDED_READS)
        """The generators before each of the last reads, oldest first."""
        self._last_batch: last_batch.BatchValues | None = None
        """The values of the latest batch. A save stores their digest, against which a resume checks its own batch."""
        self._reads = 0
        """How many reads have been recorded, over all epochs."""

        # Only a resume uses these.
        self._restored: SavedEpoch | None = None
        """The loaded state, until the resume has used or dropped it."""
        self._seeded = False
        """The caller seeds each read, so workers whose generators were not saved need no warning."""
        self.knows_workers = False
        """The workers' generators were saved for the batch to which `replay` skips, so skipping changes no draw."""

    @property
    def _has_workers(self) -> bool:
        return any(workers.loader.num_workers for workers in self._workers)

    # Training

    def begin_epoch(self, skipped: int = 0) -> None:
        """Call just before the epoch's iterator is created. The framework skips `skipped` batches by itself."""
        with self._guard:
            self.end_epoch()
            for workers in self._workers:
                workers.begin_epoch()
            if self._restored is not None and self._restored["start"] is not None:
                self._begin_restored_epoch(self._restored)
            else:
                self.forget()
                self._start = GeneratorRecord(self._places)
                self.batches = skipped
            self._order.begin_epoch()
            self.datasets.begin_epoch()
            self.cursor.begin_pass()

    def read(self, fetch: Callable[[], Any]) -> Any:
        """Record the generators and any changing attributes of the datasets, and return the batch from `fetch`."""
        record = None
        attributes = None
        if not self._guard.disabled:
            with self._guard:
                record = GeneratorRecord(self._places_of_read)
                if self.datasets.are_changing:
                    attributes = self.datasets.before_read()

        batch = fetch()
        self.batches += 1

        if record is not None:
            with self._guard:
                self._recent.append(record)
                self.datasets.recent_changes.append(attributes)
                self._reads += 1
                # Look for changed attributes after 1, 2, 4, ... reads: it is slow, but snapshots may be rare.
                if self._reads.bit_count() == 1:
                    self.datasets.collect_changes()
                    self._report_missing()
                if self.cursor.is_used:
                    self.cursor.report_cost()
                # The digest is computed later, so keep each tensor's version, which shows a change in place.
                leaves = islice(digests.leaves(batch), last_batch.MAX_VALUES)
                self._last_batch = [(leaf, digests.version_of(leaf)) for leaf in leaves]
        return batch

    def _report_missing(self) -> None:
        """Report the state of datasets and workers that changes in training, but that a resume would not restore."""
        missing = self.datasets.unsaved_attributes
        for workers in self._workers:
            missing += [f"{name} in the loader's workers" for name in sorted(workers.changed_counters)]
        training_of(current_rank()).protection_reporter.note_missing(missing)

    def end_epoch(self) -> None:
        self.cursor.end_pass()
        self.datasets.end_epoch()
        self.batches = 0
        self._start = None
        self._last_batch = None
        self._recent.clear()
        for workers in self._workers:
            workers.end_epoch()

    def state_dict(self) -> dict[str, Any]:
        # `find(())` returns the other loaders that exist. With names, as in a restore, it creates those first.
        other_generators = {name: own_states(find_places(loader)) for name, loader in self._others.find(()).items()}
        datasets = self.datasets.state_dict()
        self._report_missing()
        return {
            "batches": self.batches,
            "own": own_states(self._places),
            "start": self._start.saved() if self._start is not None else None,
            "order": self._order.state_dict(),
            "recent": [record.saved() for record in self._recent],
            "digest": last_batch.digest_of(self._last_batch),
            "workers": [workers.state_dict(_skipped_by_resume(self.batches)) for workers in self._workers],
            "others": self._others.state_dict([workers.loader for workers in self._workers]),
            "own_of_others": {name: states for name, states in other_generators.items() if states},
            "streams": self.cursor.state_dict(_skipped_by_resume(self.batches), self.batches),
            "datasets": datasets,
        }

    # Resuming

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Only keep the state. The methods below apply it, each at its moment."""
        self._restored = cast("SavedEpoch", state)

    def prepare(self, epoch: int, *, seeded: bool = False) -> None:
        """Restore the loaders' workers, datasets and own generators for a resume in `epoch`.

        Call this before the global generators are restored.

        With `seeded`, each read is seeded, so that it is no loss if the workers' generators were not saved.
        """
        saved = self._restored
        if saved is None:
            return
        self._seeded = seeded
        self.cursor.load_state_dict(saved.get("streams"))
        self._restore_workers(saved, epoch)
        self._restore_other_loaders(saved)
        if self._has_too_many_generators and not self._has_workers:  # workers report this themselves
            self._report_too_many_generators()

        # Samplers and datasets are saved for two moments: "start" is the start of the epoch, and "now" is the save.
        if saved["start"] is None:  # between two epochs
            self.datasets.restore(saved.get("datasets"), "now")
            self._order.restore(saved.get("order"), "now")
        else:
            self.datasets.restore(saved.get("datasets"), "start")
        set_own_states(self._places, saved["own"])

    def _restore_workers(self, saved: SavedEpoch, epoch: int) -> None:
        """Start persistent workers as they were before the epoch."""
        # A save of an earlier release describes no workers. Persistent ones were running after the first epoch.
        states = saved.get("workers", [legacy_worker_state(running=epoch > 0)] * len(self._workers))
        for workers, state in zip(self._workers, states, strict=False):
            workers.restore(state, quietly=self._seeded, seeks=self.cursor.restores_workers())

    def _restore_other_loaders(self, saved: SavedEpoch) -> None:
        if "others" in saved:
            # Missing generators need no warning if the reads are seeded, or if an earlier release has saved none.
            self._others.restore(saved["others"], quietly=self._seeded or "workers" not in saved)
        other_generators = saved.get("own_of_others", {})
        for name, loader in self._others.find(list(other_generators)).items():
            set_own_states(find_places(loader), other_generators.get(name, {}))

    def _begin_restored_epoch(self, saved: SavedEpoch) -> None:
        """Make the epoch shuffle as before, and prepare the loader's workers for the batches that it will skip."""
        self._start = GeneratorRecord(self._places, saved["start"])
        self._return_to_start(saved)
        unread = _skipped_by_resume(saved["batches"])
        # Workers that skip 97 batches miss the random draws for those. So `plan` has them begin with the generators
        # that they had after batch 97. It returns False if those were not saved.
        self.knows_workers = len(self._workers) == 1 and self._workers[0].plan(unread)

    def _return_to_start(self, saved: SavedEpoch) -> None:
        assert self._start is not None
        self._start.apply(self._places)
        self._order.restore(saved.get("order"), "start")
        self.datasets.restore(saved.get("datasets"), "start")

    def seek(self) -> None:
        """Pass over most of the trained batches of a stream. Call before the first read, then `replay`. Collective."""
        if (saved := self._restored) is not None:
            # Of 100 batches, pass over 97, and leave 3 to `replay`. After a change of the global batch, there are no
            # recorded reads ("recent") to repeat, so pass over 99.
            unread = max(0, saved["batches"] - len(saved["recent"]) - 1)
            if self.cursor.seek(unread, partial(self._undo_seek, saved)):
                self.batches = unread

    def assume_read(self, batches: int) -> None:
        """Count that many batches as read, because the script has moved its stream past them. Call before `replay`."""
        current_rank().say_in_log(f"the script is taken to have moved its stream past batch {batches:,}")
        self.batches = batches
        if self._restored is not None and batches == self._restored["batches"]:
            self._restored["digest"] = None  # no batch is left to read and compare

    def _undo_seek(self, saved: SavedEpoch) -> None:
        """Return to the start of the epoch after a failed seek, whose reads have advanced workers and generators."""
        # Persistent workers copied the datasets in the first epoch, so restore them from datasets without any changes.
        self.datasets.undo_changes(saved.get("datasets"))
        for workers, state in zip(self._workers, saved["workers"], strict=False):
            workers.restore(state, quietly=self._seeded)
            workers.begin_epoch()
        self._return_to_start(saved)

    def replay(self, iterator: Iterator[Any], *, by_index: bool) -> None:
        """After a resume, advance a new iterator to the saved position. Errors of the loader are the script's.

        With `by_index`, each batch is one index of the underlying DataLoader, so that it can be skipped unread.
        """
        saved = self._restored
        self._restored = None
        if saved is None:
            return
        # A stream without a position counts as being just before the saved batch, as after a seek.
        unread = _skipped_by_resume(saved["batches"])
        is_left_unread = self.batches < unread and self._skips_reading()
        if is_left_unread:
            self.batches = unread
        skips_by_index = by_index and self._may_skip_to(saved["batches"])
        self._read_up_to(iterator, saved, by_index=skips_by_index)

        # The loader is at the saved batch, so its parts get the state that they had at the save.
        self._end_plans()
        set_own_states(self._places, saved["own"])
        self._order.restore(saved.get("order"), "now")
        self.datasets.catch_up(saved.get("datasets"), reads_left=0)
        if saved["batches"]:
            for workers in self._workers:
                workers.check_order()

        self._check_replay(saved, is_left_unread=is_left_unread)

    def _skips_reading(self) -> bool:
        return self.cursor.skips_reading

    def _may_skip_to(self, target: int) -> bool:
        """Whether the batches before `target` may be left unread."""
        # Skipping would not advance the workers' generators. If their states are unknown, a short way is read again.
        rereads = self._has_workers and not self.knows_workers and target <= _REREAD_WITH_WORKERS
        # A loader that has a cursor is moved by `seek` instead.
        return not (rereads or self.cursor.is_used)

    def _read_up_to(self, iterator: Iterator[Any], saved: Mapping[str, Any], *, by_index: bool) -> None:
        target = saved["batches"]
        recent = [GeneratorRecord(self._places, record) for record in saved["recent"]]
        unread = _skipped_by_resume(target)
        may_skip = by_index and unread > 0
        progress = RereadProgress(target, self.cursor.outcome.reason)

        while self.batches < target:
            # Repeat the last reads from their records. For a target of 100, batch 99 gets `recent[-2]`.
            if (reads_left := target - self.batches) <= len(recent):
                recent[-reads_left].apply(self._places)
                self.datasets.catch_up(saved.get("datasets"), reads_left)

            with rereading():
                try:
                    if may_skip:
                        self._skip_and_read(iterator, unread)
                    else:
                        self.read(iterator.__next__)
                except StopIteration:
                    break
            may_skip = False  # only the first read of a pass can skip
            progress.advance(self.batches)

    def _skip_and_read(self, iterator: Iterator[Any], unread: int) -> None:
        """Make the first read of a pass, which leaves out `unread` batches if the loader can skip by index."""
        seeder = get_seeder()
        if seeder is None:
            self.read(iterator.__next__)
            return

        # The seeder is zrun's hook on all DataLoaders. If a pass begins in this block, it drops the sampler's first
        # `unread` batches of indices, and increments `skip_request_count`.
        earlier_skips = seeder.skip_request_count
        with seeder.skipping(unread):
            self.read(iterator.__next__)
        if seeder.skip_request_count > earlier_skips:  # it skips nothing in a stream, or in a pass that began earlier
            self.batches += unread

    def _end_plans(self) -> None:
        """Cancel the hand-over of saved states to the loader's workers, which `begin_epoch` may have planned."""
        self.knows_workers = False
        for workers in self._workers:
            workers.end_plan()

    # Checking the resume. A subclass may override the reports.

    def _check_replay(self, saved: SavedEpoch, *, is_left_unread: bool) -> None:
        """Report whether the replay has arrived at the batch that was last trained on."""
        # After an error, such as a peer's death in the seek, the reads have left no record to compare.
        if self._guard.disabled:
            return

        differs = self.batches != saved["batches"] or last_batch.differs(self._last_batch, saved["digest"])
        if is_left_unread:
            self._report_unread()
        elif differs and not self.cursor.has_reported_risk:  # after a doubtful seek, the cursor has warned already
            self._report_difference()
        elif self.cursor.outcome.quality == Quality.EXACT and saved["digest"] is not None:
            # Report that the resumed data was checked, and is as recorded.
            Agreed.DATA.report(current_rank())

    def _report_too_many_generators(self) -> None:
        report_too_many_generators()

    def _report_unread(self) -> None:
        resampling.NOT_READ_AGAIN.report(current_rank())

    def _report_difference(self) -> None:
        last_batch.report_difference(has_workers=self._has_workers, is_stream=self._reads_stream)

    # Resuming at another position, or on other ranks

    def move_to(self, batches: int) -> None:
        """Return to another batch of the restored epoch, because the global batch has changed."""
        if self._restored is not None:
            self._restored.update({"batches": batches, "recent": [], "digest": None})

    def share_order(self) -> None:
        """Use the saved samplers and streams even if the world size has changed, which normally discards them.

        Call this if the global order of the samples stays the same, and is only divided among other ranks.
        """
        saved = self._restored
        if saved is None:
            return
        world_size = current_rank().world_size
        relabel_samplers(saved, world_size)
        if saved.get("datasets") and all(is_stream(workers.loader) for workers in self._workers):
            relabel_streams(saved, world_size)

    def forget(self) -> None:
        """Do not return to the restored position, because the framework has chosen another."""
        self.cursor.forget()
        self._restored = None
        self._end_plans()

    def read_and_discard(self, iterator: Iterator[Any], batches: int) -> None:
        """Read the first `batches` of an epoch of which nothing is saved, in the place of the framework's skipping."""
        self.batches = 0
        self._read_up_to(iterator, {"batches": batches, "recent": []}, by_index=False)


def _members(loader: Any) -> list[Any]:
    """Return the loaders that are read together."""
    return loader.loaders if isinstance(loader, SimpleNamespace) else [loader]


def _base_loaders(loader: Any) -> list[Any]:
    """Return the DataLoaders inside a framework's loader, or inside several that are read together."""
    return [base for base in map(base_of, _members(loader)) if base is not None]


def _skipped_by_resume(batches: int) -> int:
    """Return how many of the `batches` that were read a resume does not read again."""
    return max(0, batches - _RECORDED_READS - 1)
