"""Returns a framework's data loader to a batch inside an epoch, without ever seeding it.

The order of an epoch follows from the generators at its start, and a batch from those at the moment it was loaded,
which is one read earlier if the loader prefetches. So the generators are recorded at the start of the epoch and before
the last two reads. A resume starts the epoch from the first record, skips, and repeats the last reads from theirs. The
last batch must then be the one that was trained on; if it is not, the data depends on something else, and that is
reported.

Loader workers have generators of their own, which loader_workers.py saves and restores. epoch_order.py does so for
the other attributes of the samplers. A map-style loader skips by index. In a stream, the data cursor seeks if it can.
Otherwise the stream is read again, unless its first batches show that it has another order now.

For example, after a save at batch 100, a resume skips 97 batches and reads the 98th. It reads the 99th and the 100th
with their recorded generators, and compares the digest of the 100th.

The *global* generators are those of Python, torch and NumPy. A loader's *own* ones are attributes of the loader, or of
its samplers, dataset or collate_fn.
"""

import random
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from types import SimpleNamespace
from typing import Any, Final

import torch

from zrun.restart.verify.results import Agreed
from zrun.state.components import rng
from zrun.state.data import generators, worker_generators
from zrun.state.loaders.batch_seeding import get_seeder
from zrun.state.loaders.cursor import Cursor
from zrun.state.loaders.epoch_datasets import EpochDatasets
from zrun.state.loaders.epoch_order import EpochOrder
from zrun.state.loaders.first_batches import OTHER_ORDER, FirstBatches
from zrun.state.loaders.loader_workers import OtherLoaders, TrainingWorkers, base_of, undescribed
from zrun.state.loaders.outcome import Quality
from zrun.state.loaders.progress import RereadProgress, rereading
from zrun.state.loaders.sources import is_stream
from zrun.watch.guard import Guard
from zrun.watch.objects import digests
from zrun.watch.objects.global_states import current_states
from zrun.watch.rank.context import current_rank
from zrun.watch.steps.training import training_of

_RECORDED_READS: Final = 2
_REREAD_WITH_WORKERS: Final = 256
"""If the workers' states are unknown, as in a save of an earlier release, up to this many batches are loaded again."""
_LINKS: Final = ("base_dataloader", "batch_sampler", "sampler", "_sampler", "collate_fn", "data_collator", "dataset")
"""The attributes through which the search for a loader's own generators goes."""
_LEAVES: Final = 16
"""How many of a batch's tensors and other values go into its digest."""

_Places = dict[str, tuple[Any, str]]
"""The owner and attribute of each of a loader's own generators, by path."""


class _GeneratorRecord:
    """The generators at one moment. Taking it is cheap; it is converted only if it is saved."""

    def __init__(self, places: _Places, saved: dict[str, Any] | None = None) -> None:
        self._saved = saved
        if saved is None:
            self._states = current_states()
            self._own = _own_states(places)

    def saved(self) -> dict[str, Any]:
        if self._saved is None:
            self._saved = {"global": rng.capture(devices=False, states=self._states), "own": self._own}
        return self._saved

    def apply(self, places: _Places) -> None:
        rng.apply(self.saved()["global"])
        _set_own_states(places, self.saved()["own"])


class EpochReader:
    """Follows one training's reads from `loader`. Its state is saved with the model's.

    In an epoch, the framework's adapter calls `begin_epoch`, `read` for each batch, and `end_epoch`.
    To resume from a save at batch 100, it calls:

    1. `load_state_dict`, which only keeps the state, in `_restored`.
    2. `prepare`, which starts persistent workers as they were before the epoch.
    3. `begin_epoch`, which returns generators, samplers and datasets to the epoch's start, so that it shuffles as
       before. If the workers' states after 97 batches were saved, it *plans* to send them when the pass skips there.
    4. `seek`, which moves a stream past 97 batches if it can.
    5. `replay`, which skips or reads up to batch 100, and then gives the loader's own generators, samplers and
       datasets their state at the save.

    Samplers and datasets are thus saved for two moments: "start" is the start of the epoch, and "now" is the save.

    Several loaders that are read together are given as an object with the list `loaders`. `others` are the training's
    other loaders, of which only the generators and persistent workers are saved. The `cursor` moves a stream forward by
    the stream's own state_dict(). Without one, the datasets are the caller's to save, and a stream is read again.
    `guard` turns an error in the bookkeeping into a warning.
    """

    _order_class = EpochOrder

    def __init__(
        self, guard: Guard, loader: Any, others: OtherLoaders | None = None, cursor: Cursor | None = None
    ) -> None:
        self.batches = 0
        """How many batches of the current epoch have been read."""
        self._guard = guard
        self._others = others or OtherLoaders()

        loaders = _base_loaders(loader)
        self._workers = [TrainingWorkers(base) for base in loaders]
        self._order = self._order_class(loaders)
        self.cursor = cursor or Cursor([])
        self.datasets = EpochDatasets(loaders if cursor else [], _RECORDED_READS)
        self._first_batches = FirstBatches(_members(loader))

        direct_places = _find_generators(loader)
        self._places = direct_places | _find_nested_generators(loaders, direct_places)
        self._places_of_read = direct_places if self._has_workers else self._places
        """The generators that a read can change. Workers use their own copies of the nested ones."""
        self._planned = False
        """The workers' states at the position to which `replay` will skip are known."""
        self._start: _GeneratorRecord | None = None
        """The generators at the start of the epoch. None between two epochs."""
        self._recent: deque[_GeneratorRecord] = deque(maxlen=_RECORDED_READS)
        """The generators before each of the last reads."""
        self._last: list[tuple[Any, int]] | None = None
        """The values in the last batch, with the versions of tensors."""
        self._restored: dict[str, Any] | None = None
        """The loaded state, until the resume has used or dropped it."""
        self._seeded = False
        self._reads = 0

    @property
    def _has_workers(self) -> bool:
        return any(workers.loader.num_workers for workers in self._workers)

    def state_dict(self) -> dict[str, Any]:
        of_others = {name: _own_states(_find_generators(loader)) for name, loader in self._others.find(()).items()}
        datasets = self.datasets.state_dict()
        self._report_missing()
        return {
            "batches": self.batches,
            "own": _own_states(self._places),
            "start": self._start.saved() if self._start is not None else None,
            "order": self._order.state_dict(),
            "recent": [record.saved() for record in self._recent],
            "digest": self._digest(),
            "first_batches": self._first_batches.state_dict(),
            "workers": [workers.state_dict(_unread(self.batches)) for workers in self._workers],
            "others": self._others.state_dict([workers.loader for workers in self._workers]),
            "own_of_others": {name: states for name, states in of_others.items() if states},
            "streams": self.cursor.state_dict(_unread(self.batches), self.batches),
            "datasets": datasets,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._restored = state

    def move_to(self, batches: int) -> None:
        """Return to another batch of the restored epoch, because the global batch has changed."""
        if self._restored is not None:
            self._restored |= {"batches": batches, "recent": [], "digest": None, "first_batches": None}

    def share_order(self) -> None:
        """Restore the samplers and streams although other ranks have saved them: all ranks deal out one order.

        Such state is normally ignored at another world size. The saving world size is the first item of each "layout",
        and part of each nested generator's path, so it is replaced there by the present one.
        """
        saved = self._restored
        if saved is None:
            return
        ranks = current_rank().world_size
        if saved.get("order"):
            saved["order"]["layout"][0] = ranks

        if saved.get("datasets") and all(is_stream(workers.loader) for workers in self._workers):
            old_prefix = f"nested.{saved['datasets']['layout'][0]}."
            saved["datasets"]["layout"][0] = ranks
            # Inside an epoch, the generators that matter are those at its start. Between epochs, they are the current.
            record = saved["start"] or saved
            states = record["own"].items()
            record["own"] = {path.replace(old_prefix, f"nested.{ranks}.", 1): state for path, state in states}
            if saved["start"] is not None:
                saved["own"] = {}  # these belong to the old position, and the reads up to the new one set them

    def forget(self) -> None:
        """Do not return to the restored position, because the framework has chosen another."""
        self.cursor.forget()
        self._restored = None
        self._end_plans()

    def prepare(self, epoch: int, *, seeded: bool = False) -> None:
        """After a resume in `epoch`, before the global generators are restored: give the loaders their history.

        With `seeded`, each read is seeded, so that it is no loss if the workers' generators were not saved.
        """
        saved = self._restored
        if saved is None:
            return
        self._seeded = seeded
        self.cursor.load_state_dict(saved.get("streams"))
        # A save of an earlier release describes no workers. Persistent ones were running after the first epoch.
        states = saved.get("workers", [undescribed(running=epoch > 0)] * len(self._workers))
        for workers, state in zip(self._workers, states, strict=False):
            workers.restore(state, quietly=seeded, seeks=self.cursor.restores_workers())
        if "others" in saved:
            self._others.restore(saved["others"], quietly=seeded or "workers" not in saved)
        of_others = saved.get("own_of_others", {})
        for name, loader in self._others.find(list(of_others)).items():
            _set_own_states(_find_generators(loader), of_others.get(name, {}))

        if saved["start"] is None:  # between two epochs
            self.datasets.restore(saved.get("datasets"), "now")
            self._order.restore(saved.get("order"), "now")
        else:
            self.datasets.restore(saved.get("datasets"), "start")
        _set_own_states(self._places, saved["own"])

    def begin_epoch(self, skipped: int = 0) -> None:
        """Call just before the epoch's iterator is created. The framework skips `skipped` batches by itself."""
        with self._guard:
            self.end_epoch()
            for workers in self._workers:
                workers.begin_epoch()
            if self._restored is not None and self._restored["start"] is not None:
                self._start = _GeneratorRecord(self._places, self._restored["start"])
                self._return_to_start(self._restored)
                position = _unread(self._restored["batches"])
                self._planned = len(self._workers) == 1 and self._workers[0].plan(position)
            else:
                self.forget()
                self._start = _GeneratorRecord(self._places)
                self.batches = skipped
            self._order.begin_epoch()
            self.datasets.begin_epoch()
            self.cursor.begin_pass()

    def _return_to_start(self, saved: dict[str, Any]) -> None:
        assert self._start is not None
        self._start.apply(self._places)
        self._order.restore(saved.get("order"), "start")
        self.datasets.restore(saved.get("datasets"), "start")

    def end_epoch(self) -> None:
        self.cursor.end_pass()
        self.datasets.end_epoch()
        self._first_batches.clear()
        self.batches = 0
        self._start = None
        self._last = None
        self._recent.clear()
        for workers in self._workers:
            workers.end_epoch()

    @property
    def knows_workers(self) -> bool:
        """Whether `replay` can skip batches of loader workers without changing what they draw."""
        return self._planned

    def _end_plans(self) -> None:
        self._planned = False
        for workers in self._workers:
            workers.end_plan()

    def read(self, fetch: Callable[[], Any]) -> Any:
        """Return the batch that `fetch` reads."""
        record = None
        attributes = None
        if not self._guard.disabled:
            with self._guard:
                record = _GeneratorRecord(self._places_of_read)
                if self.datasets.are_changing:
                    attributes = self.datasets.before_read()

        batch = fetch()
        self._first_batches.add(self.batches, batch)
        self.batches += 1

        if record is not None:
            with self._guard:
                self._recent.append(record)
                self.datasets.recent.append(attributes)
                self._reads += 1
                # Look for changed attributes after 1, 2, 4, ... reads: it is slow, but snapshots may be rare.
                if self._reads.bit_count() == 1:
                    self.datasets.survey()
                    self._report_missing()
                if self.cursor.is_used:
                    self.cursor.report_cost()
                self._last = [(leaf, digests.version_of(leaf)) for leaf in islice(digests.leaves(batch), _LEAVES)]
        return batch

    def _report_missing(self) -> None:
        missing = self.datasets.missing
        for workers in self._workers:
            missing += [f"{name} in the loader's workers" for name in sorted(workers.changed_counters)]
        training_of(current_rank()).protection.note_missing(missing)

    def seek(self) -> None:
        """Pass over most of the trained batches of a stream. Call before the first read, then `replay`. Collective."""
        if (saved := self._restored) is not None:
            unread = max(0, saved["batches"] - len(saved["recent"]) - 1)
            if self.cursor.seek(unread, partial(self._undo_seek, saved)):
                self.batches = unread

    def replay(self, iterator: Iterator[Any], *, by_index: bool, may_give_up: bool = True) -> None:
        """After a resume, advance a new iterator to the saved position. Errors of the loader are the script's.

        With `by_index`, each batch is one index of the underlying DataLoader, so that it can be skipped unread.
        With `may_give_up`, the reading stops early if a stream has another order now. The stream then counts as being
        at the saved position, so its epoch gets longer.
        """
        saved = self._restored
        self._restored = None
        if saved is None:
            return
        target = saved["batches"]
        # Skipping would not advance the workers' generators. If their states are unknown, a short way is read again.
        rereads = self._has_workers and not self._planned and target <= _REREAD_WITH_WORKERS
        self._first_batches.load_state_dict(saved.get("first_batches"))
        skips = by_index and not (rereads or self.cursor.is_used)
        has_given_up = self._read_up_to(iterator, saved, by_index=skips, may_give_up=may_give_up)

        self._end_plans()
        _set_own_states(self._places, saved["own"])
        self._order.restore(saved.get("order"), "now")
        # With 0 reads left, the attributes get the values that they had at the save.
        self.datasets.catch_up(saved.get("datasets"), 0)
        if target:
            for workers in self._workers:
                workers.check_order()

        # After an error, such as a peer's death in the seek, the reads have left no record to compare.
        if self._guard.disabled:
            return

        differs = self.batches != target or saved["digest"] not in {None, self._digest()}
        if has_given_up:
            self._report_other_order()
        elif differs and not self.cursor.has_reported_risk:
            self._report_difference()
        elif self.cursor.outcome.quality == Quality.EXACT and saved["digest"] is not None:
            # Report that the resumed data was checked, and is as recorded.
            Agreed.DATA.report(current_rank())

    def drop(self, iterator: Iterator[Any], batches: int) -> None:
        """Read the first `batches` of an epoch of which nothing is saved, in the place of the framework's skipping."""
        self.batches = 0
        self._read_up_to(iterator, {"batches": batches, "recent": []}, by_index=False, may_give_up=False)

    def _undo_seek(self, saved: dict[str, Any]) -> None:
        self.datasets.undo_changes(saved.get("datasets"))  # persistent workers got their copies in the first epoch
        for workers, state in zip(self._workers, saved["workers"], strict=False):
            workers.restore(state, quietly=self._seeded)
            workers.begin_epoch()
        self._return_to_start(saved)

    def _read_up_to(self, iterator: Iterator[Any], saved: dict[str, Any], *, by_index: bool, may_give_up: bool) -> bool:
        """Read up to the saved position. Return True if that was given up, because the stream has another order now."""
        target = saved["batches"]
        recent = [_GeneratorRecord(self._places, record) for record in saved["recent"]]
        unread = _unread(target)
        may_skip = by_index and unread > 0
        progress = RereadProgress(target, self.cursor.outcome.reason)

        while self.batches < target:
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
            may_skip = False
            progress.advance(self.batches)

            if may_give_up and self.cursor.ends_reread(self._first_batches, self.batches, target):
                self.batches = target
                return True
        return False

    def _skip_and_read(self, iterator: Iterator[Any], unread: int) -> None:
        """Make the first read of a pass, which leaves out `unread` batches if the loader can skip by index."""
        seeder = get_seeder()
        if seeder is None:
            self.read(iterator.__next__)
            return

        # The seeder's hook drops the first indices of a pass that begins in this block, and counts that in `skips`.
        earlier_skips = seeder.skips
        with seeder.skipping(unread):
            self.read(iterator.__next__)
        if seeder.skips > earlier_skips:  # otherwise it is a stream, or was created earlier
            self.batches += unread

    def _report_other_order(self) -> None:
        OTHER_ORDER.report(current_rank())

    def _report_difference(self) -> None:
        hint = "Make the order of the samples depend only on a seed and on the epoch."
        if self._has_workers:
            hint = (
                "zrun restores only the random generators that it finds in loader workers. If just the augmentation "
                "depends on something else in them, such as a counter, no sample is repeated or lost."
            )
        current_rank().report_risk(
            "batch-differs",
            "after the resume, the training data differs from what an uninterrupted run would read",
            hint,
        )

    def _digest(self) -> int | None:
        """Return the digest of the last batch, or None if there is none or the step has changed it in place."""
        if self._last is None or any(digests.version_of(leaf) != version for leaf, version in self._last):
            return None

        total = 0
        for leaf, _ in self._last:
            sample = leaf
            if digests.is_dense(leaf):
                sample = digests.sample_of(leaf).cpu()
            total = digests.sampled_digest(sample, total)
        return total


def _members(loader: Any) -> list[Any]:
    """Return the loaders that are read together."""
    return loader.loaders if isinstance(loader, SimpleNamespace) else [loader]


def _base_loaders(loader: Any) -> list[Any]:
    """Return the DataLoaders inside a framework's loader, or inside several that are read together."""
    return [base for base in map(base_of, _members(loader)) if base is not None]


def _unread(batches: int) -> int:
    """Return how many of the `batches` that were read a resume does not read again."""
    return max(0, batches - _RECORDED_READS - 1)


# A loader's own generators


def _find_generators(loader: Any) -> _Places:
    places: _Places = {}
    seen = {id(loader)}
    owners = [("loader", loader)]
    # The list grows during the loop.
    for path, owner in owners:
        for name, value in getattr(owner, "__dict__", {}).items():
            is_created_late = value is None and name == "generator"  # as by a collator
            if is_created_late or generator_state(value) is not None:
                places[f"{path}.{name}"] = owner, name
            elif name in _LINKS and id(value) not in seen:
                seen.add(id(value))
                owners.append((f"{path}.{name}", value))
            elif name == "loaders" and isinstance(value, list):
                owners += [(f"{path}.{number}", member) for number, member in enumerate(value)]
    return places


def _find_nested_generators(loaders: list[Any], known: _Places) -> _Places:
    """Return the generators that lie deeper in the loaders, such as those of a dataset's transforms.

    Their paths include the number of ranks. With another number, each rank keeps its own and does not get rank 0's.
    """
    holders: dict[str, Any] = {}
    for number, loader in enumerate(loaders):
        holders |= {f"{number}.dataset": loader.dataset, f"{number}.collate_fn": loader.collate_fn}
    held = worker_generators.find_held(holders)
    if len(held) > worker_generators.MAX_GENERATORS:
        return {}

    seen = {id(vars(owner)[name]) for owner, name in known.values()}
    owner = SimpleNamespace(**held)
    prefix = f"nested.{current_rank().world_size}"
    return {f"{prefix}.{name}": (owner, name) for name, generator in held.items() if id(generator) not in seen}


def generator_state(generator: Any) -> Any:
    """Return the state of a random generator, or None for any other value."""
    kind = type(generator)
    of_numpy = kind.__module__.startswith("numpy.random") and kind.__name__ in {"Generator", "RandomState"}
    if of_numpy or kind is random.Random or isinstance(generator, torch.Generator):
        return generators.get_state(generator)
    return None


def _own_states(places: _Places) -> dict[str, Any]:
    states = {}
    for path, (owner, name) in places.items():
        generator = vars(owner).get(name)
        if generator is not None and (state := generator_state(generator)) is not None:
            states[path] = state
    return states


def _set_own_states(places: _Places, states: dict[str, Any]) -> None:
    for path in states.keys() & places.keys():
        owner, name = places[path]
        state = states[path]
        if vars(owner)[name] is None and isinstance(state, torch.Tensor):
            setattr(owner, name, torch.Generator())
        generators.set_state(vars(owner)[name], state)
