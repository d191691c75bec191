"""Follows each pass over a DataLoader, so that a resume can continue it in the middle.

An EpochReader does the work. It skips the earlier batches without loading them, and loads the last few again. A loop's
header may wrap the loader in `enumerate`, tqdm or a prefetcher, which must count the skipped batches too. So a restored
pass first *serves* as many batches as had been read, with one batch standing in for all that were skipped.

For example, a pass that was saved after 40 batches keeps up to three reloaded ones. With batches 38 to 40, it serves
batch 38 for the first 38 reads, and then 39 and 40. It is then *in place*, and after `end_serving` it reads batch 41.
The script trains on no stand-in, because the loop skips its body meanwhile.

A `Guard` is a context manager that catches the errors of zrun's own code, so that they do not reach the script. A
RefusalError says that the loop cannot be resumed exactly.
"""

# ruff: noqa: SLF001 - torch's loader has no public names for its iterators

import sys
import threading
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import islice
from types import CodeType, ModuleType
from typing import Any, Final

from torch.utils.data import DataLoader, IterableDataset

from zrun.capture.refusal import RefusalError
from zrun.capture.script import frames
from zrun.core.errors import message_of
from zrun.core.hooks.patches import Patches
from zrun.state.audit.exemptions import Exemptions
from zrun.state.components import rng
from zrun.state.data.passes import length_of
from zrun.state.data.walker import Walker, dict_of, set_attribute
from zrun.state.loaders.epoch_order import RewoundOrder
from zrun.state.loaders.loader_workers import OtherLoaders
from zrun.state.loaders.reading import EpochReader
from zrun.watch.guard import Guard
from zrun.watch.objects import digests
from zrun.watch.objects.global_states import GlobalStates, current_states
from zrun.watch.rank.context import RankContext
from zrun.watch.steps import reads
from zrun.watch.steps.reads import ReadListener
from zrun.watch.steps.training import StepSource, training_of

_ATTRIBUTE: Final = "_zrun_pass"
"""The attribute of torch's iterator that holds its pass.

A WeakKeyDictionary would never drop an entry with persistent workers, because its value would keep its key alive:
pass -> loader -> iterator.
"""
_CALLER_DEPTH: Final = 16
_SETTINGS_DEPTH: Final = 3


class _NoOtherLoaders(OtherLoaders):
    """Keeps a reader from saving the workers of other loaders, which `Passes.state_of_idle` does."""

    def state_dict(self, training: Collection[Any]) -> dict[str, Any]:  # noqa: ARG002 - Passes saves them once
        return {"named": {}, "unknown": []}


class _Reader(EpochReader):
    """Overrides EpochReader's two reports of a failed replay, to keep them in `difference` for the resume to judge."""

    _order_class = RewoundOrder

    def __init__(self, guard: Guard, loader: Any) -> None:
        super().__init__(guard, loader, _NoOtherLoaders())
        self.difference = ""

    def _report_difference(self) -> None:
        self.difference = "gives other batches than before"

    def _report_other_order(self) -> None:
        self.difference = "gives other batches than before, so it continues near its start"


class LoopPass:
    """One pass over a loader, from `iter(loader)` on. A new pass reads at once, and a restored one may serve first.

    state      reader   recent    unserved   `next(iterator)` gives
    serving    set      batches   above 0    a batch of `recent`
    in place   set      1 batch   0          that batch again, until `end_serving`
    reading    set      empty     0          the loader's next batch
    ended      None     empty     0          StopIteration
    """

    def __init__(self, reader: EpochReader, loader: Any) -> None:
        self.loader = loader
        self.reader: EpochReader | None = reader
        """The pass's reader, or None once the pass has ended."""
        self.first_read: dict[str, Any] | GlobalStates | None = None
        """The random generators' states before the first batch. Without workers, that is when the sampler shuffles."""
        self.counters = _stream_integers_of(loader)
        """The integers of the loader's stream, as they were before the pass began."""
        self.premises: dict[str, Any] | None = None
        """What the pass depends on, as it was after the first batch. See `_premises_of`."""
        self.callers: list[tuple[CodeType, int]] = []
        """The lines on the stack at its latest read."""

        self.restored: int | None = None
        """The index of the saved pass that it continues, or None for a new pass."""
        self.successor: Any = None
        """The iterator that does the reading, if a resume has had to create another."""
        self.unserved = 0
        """How many batches a restored pass has yet to serve."""
        self.recent: deque[Any] = deque()
        """The last batches to serve. The first of them also stands in for earlier ones."""

    @property
    def has_ended(self) -> bool:
        return self.reader is None

    @property
    def is_in_place(self) -> bool:
        return not self.unserved

    def is_read_at(self, code: CodeType, lines: range) -> bool:
        return any(caller is code and line in lines for caller, line in self.callers)

    def serve(self) -> Any:
        """Return the next batch of those that had been read, or the last again.

        The oldest kept batch is repeated until only the others remain to be served. After a save at batch 40:

            read       recent before it   gives
            1 to 37    38, 39, 40         38, and keeps it
            38         38, 39, 40         38, and drops it
            39         39, 40             39, and drops it
            40 and on  40                 40, and keeps it
        """
        self.unserved = max(0, self.unserved - 1)
        return self.recent.popleft() if len(self.recent) > max(1, self.unserved) else self.recent[0]


def pass_of(iterator: Any) -> LoopPass | None:
    loop_pass: LoopPass | None = vars(iterator).get(_ATTRIBUTE)
    return loop_pass


def _premises_of(loader: Any) -> dict[str, Any]:
    """Return the values that must not change during a pass, because a resume would begin it again with the new ones.

    They are the samplers' contents and, if workers have copied the dataset, its settings. Each key describes its value
    for the user: if that changes, `state_of` refuses with "training changes KEY".
    """
    name = type(loader.dataset).__name__
    premises: dict[str, Any] = {}
    premises[f"the sampler of {name}, which has drawn this epoch's order already"] = _contents_of_sampler(loader)
    if loader.num_workers:
        exemptions = Exemptions()
        for path, value in _settings_of(loader.dataset, name):
            if not exemptions.covers(path):
                premises[f"{path} during an epoch, while the loader's workers have old copies"] = repr(value)
    return premises


def _settings_of(owner: Any, path: str, depth: int = _SETTINGS_DEPTH) -> Iterator[tuple[str, Any]]:
    """Yield the numbers and words among the attributes of an object, and of the objects that it holds."""
    for name, value in list(dict_of(owner).items()):
        if name.startswith("_") or isinstance(value, (type, ModuleType)):
            continue
        if type(value) in digests.SCALARS:
            yield f"{path}.{name}", value
        elif depth > 1:
            yield from _settings_of(value, f"{path}.{name}", depth - 1)


def _samplers_of(loader: Any) -> list[Any]:
    samplers = [loader.sampler, loader.batch_sampler]
    for sampler in samplers:  # grows during the iteration
        inner = (dict_of(sampler).get(name) for name in ("sampler", "batch_sampler"))
        samplers += [candidate for candidate in inner if all(candidate is not known for known in samplers)]
    return samplers


def _stream_integers_of(loader: Any) -> list[dict[str, int]]:
    """Return the integers of a loader's stream. Many count their epochs in `__iter__`, and shuffle by that."""
    streams = [loader.dataset] if isinstance(loader.dataset, IterableDataset) else []
    return [{name: value for name, value in dict_of(stream).items() if type(value) is int} for stream in streams]


def _rewind(loader: Any, counters: list[dict[str, int]]) -> None:
    """Give a loader's stream the integers that it had before the saved pass began.

    For a loader without a stream, `counters` is empty. Only in a save of 0.4.0 or earlier does it have the samplers'.
    """
    sources = [loader.dataset] if isinstance(loader.dataset, IterableDataset) else _samplers_of(loader)
    for source, saved in zip(sources, counters, strict=False):
        for name in saved.keys() & dict_of(source).keys():
            set_attribute(source, name, saved[name])


def _contents_of_sampler(loader: Any) -> list[Any]:
    """Return fingerprints of the weights and lists in a loader's samplers."""
    samplers = _samplers_of(loader)
    values = (member for sampler in samplers for member in dict_of(sampler).values() if member is not loader.dataset)
    walker = Walker()
    return [
        walker.fingerprint(member, nesting=1)
        for member in values
        if type(member) is list or digests.is_array(member) or (digests.is_dense(member) and member.is_cpu)
    ]


class Passes:
    """Gives each new iterator of a DataLoader a LoopPass, and leads the iterator's reads through that.

    While it restores a pass, its hooks stand aside, because the reads are then its own.
    """

    def __init__(self, rank: RankContext) -> None:
        self.is_on = True
        self.problem: str | None = None
        """Why the passes cannot be saved."""
        self.other_order: str | None = None
        """Names a restored pass that has not given the saved batch again."""
        self.before_read: Callable[[Any, LoopPass], None] | None = None
        """During a resume, it is called before each read, with the iterator and its pass."""
        self._rank = rank
        self._guard = Guard.calling(self._fail)
        self._live_passes: weakref.WeakValueDictionary[int, LoopPass] = weakref.WeakValueDictionary()
        """The passes that are alive, in the order of their beginnings."""
        self._count = 0
        self._is_restoring = False
        self._others = OtherLoaders()
        self._thread = threading.main_thread().ident

    def install(self, patches: Patches) -> None:
        patches.around("DataLoader.__iter__", self._begin)
        reads.listen(patches, self._rank, ReadListener(self._guard, serve=self._read))

    def _fail(self, error: Exception) -> None:
        self.problem = f"a DataLoader could not be followed ({type(error).__name__}: {message_of(error)})"

    # The hooks

    def _begin(self, original: Callable[[Any], Any], loader: Any) -> Any:
        """Wrap `iter(loader)`, and attach a new LoopPass to the iterator."""
        loop_pass = None
        is_plain_loop = training_of(self._rank).source is StepSource.OPTIMIZERS and not self._rank.child
        if self.is_on and is_plain_loop and not (self._is_restoring or self._guard.disabled):
            with self._guard:
                reader = _Reader(self._guard, loader)
                reader.begin_epoch()
                loop_pass = LoopPass(reader, loader)

        iterator = original(loader)
        if loop_pass is not None:
            self._count += 1
            self._live_passes[self._count] = loop_pass
        if hasattr(iterator, "__dict__") and not self._is_restoring:
            vars(iterator)[_ATTRIBUTE] = loop_pass
        return iterator

    def _read(self, original: Callable[[Any], Any], iterator: Any) -> Any:
        """Wrap `next(iterator)`: serve a kept batch during a resume, or else read through the pass's reader."""
        loop_pass = None if self._is_restoring else pass_of(iterator)
        if loop_pass is None:
            return original(iterator)

        if self.before_read is not None:
            self.before_read(iterator, loop_pass)
            # The callback may have replaced the iterator's pass with a restored one.
            loop_pass = pass_of(iterator) or loop_pass
        if loop_pass.recent:
            self._note_read(loop_pass)
            return loop_pass.serve()

        source = iterator if loop_pass.successor is None else loop_pass.successor
        if loop_pass.reader is None or not self.is_on:
            return original(source)

        self._note_read(loop_pass)
        try:
            batch = loop_pass.reader.read(lambda: original(source))
        except StopIteration:
            loop_pass.reader = None
            loop_pass.loader = None  # with persistent workers, it refers to the iterator
            raise
        if loop_pass.premises is None:
            with self._guard:
                loop_pass.premises = _premises_of(loop_pass.loader)
        return batch

    def _note_read(self, loop_pass: LoopPass) -> None:
        if threading.get_ident() != self._thread:
            self.problem = f"another thread reads the DataLoader of {type(loop_pass.loader.dataset).__name__}"
        stack = islice(frames.callers(sys._getframe(2)), _CALLER_DEPTH)
        loop_pass.callers = [(frame.f_code, frame.f_lineno) for frame in stack]
        if loop_pass.first_read is None:
            loop_pass.first_read = current_states()

    def under_way(self) -> list[LoopPass]:
        """Return the passes that have not ended, in the order of their beginnings."""
        return [loop_pass for loop_pass in self._live_passes.values() if not loop_pass.has_ended]

    # Saving

    def read_at(self, code: CodeType, lines: range) -> list[LoopPass]:
        """Return the passes under way whose latest read came from these lines."""
        return [loop_pass for loop_pass in self.under_way() if loop_pass.is_read_at(code, lines)]

    def state_of(self, loop_pass: LoopPass) -> dict[str, Any]:
        assert loop_pass.reader is not None
        loader = loop_pass.loader
        if loader.num_workers > 1 and not getattr(loader, "in_order", True):
            raise RefusalError(f"the DataLoader of {type(loader.dataset).__name__} has in_order=False")
        if loop_pass.premises is not None:
            for premise, value in _premises_of(loader).items():
                if value != loop_pass.premises.get(premise):
                    raise RefusalError(f"training changes {premise}")
        # The generators' states are converted to their stored form only at the pass's first save.
        if isinstance(loop_pass.first_read, GlobalStates):
            loop_pass.first_read = rng.capture(devices=False, states=loop_pass.first_read)
        return {
            "reader": loop_pass.reader.state_dict(),
            "first_read": loop_pass.first_read,
            "counters": loop_pass.counters,
        }

    def state_of_idle(self, loaders: Mapping[str, Any], busy: Collection[LoopPass]) -> dict[str, Any]:
        """Return the state of the persistent workers of the loaders that are between two passes."""
        reading = [loop_pass.loader for loop_pass in busy]
        idle = {name: loader for name, loader in loaders.items() if not any(loader is other for other in reading)}
        # `find` tells OtherLoaders the loaders by name. It is reset afterwards, so that it keeps none alive.
        self._others.find = lambda _: idle
        try:
            state = self._others.state_dict(reading)
        finally:
            self._others.find = lambda _: {}
        if state["unknown"]:
            raise RefusalError(f"no variable leads to the DataLoader of {state['unknown'][0]}, whose workers persist")
        return state

    # Restoring

    def restore_idle(self, state: Mapping[str, Any], loaders: Mapping[str, Any]) -> None:
        self._is_restoring = True
        try:
            OtherLoaders(lambda _: loaders).restore(state)
        finally:
            self._is_restoring = False

    def restore(self, number: int, state: Mapping[str, Any], iterator: Any, loader: Any, *, serves: bool) -> Any:
        """Continue the saved pass `number`, and return an iterator that reads from it.

        That is the script's `iterator`, or a new one if `iterator` is None. With `serves`, it first serves stand-ins
        for the batches that had been read. After a save at batch 40, the EpochReader does this:

        1. `prepare` restores the loader's workers. Its argument, an epoch, matters only for saves of old releases.
        2. `begin_epoch` sets the random generators as they were before `iter(loader)`.
        3. `replay` makes its first read from `_Replay`, which calls `iter(loader)` and sets the generators as they were
           before batch 1, so that the sampler shuffles alike. With `by_index`, that read skips 37 batches unloaded, and
           gives batch 38. A stream cannot skip, and is read again.
        4. `replay` reads batches 39 and 40, each with the generators that were recorded before it, and compares batch
           40 with the saved digest.
        """
        # A new iterator will do the reading, so the workers of the script's iterator are not needed.
        if iterator is not None and not loader.persistent_workers and hasattr(iterator, "_shutdown_workers"):
            iterator._shutdown_workers()
        _rewind(loader, state.get("counters", []))

        reader = _Reader(self._guard, loader)
        loop_pass = LoopPass(reader, loader)
        self._is_restoring = True
        try:
            reader.load_state_dict(state["reader"])
            reader.prepare(0)
            reader.begin_epoch()
            replay = _Replay(loader, state["first_read"], is_reread=state["reader"]["batches"] <= _Replay.RECORDED)
            # To give up is to stop rereading a stream whose order has changed, which makes its epoch longer. That is
            # not allowed if the loader has promised a length.
            reader.replay(replay, by_index=True, may_give_up=length_of(loader) is None)
            successor = _begin_again(loader) if replay.iterator is None else replay.iterator
        finally:
            self._is_restoring = False

        name = f"the DataLoader of {type(loader.dataset).__name__}"
        if reader.batches != state["reader"]["batches"]:
            raise RefusalError(f"{name} ends before its saved batch")
        if reader.difference:
            self.other_order = f"{name} {reader.difference}"

        loop_pass.first_read = state["first_read"]
        loop_pass.premises = _premises_of(loader) if reader.batches else None
        loop_pass.restored = number
        if serves:
            loop_pass.unserved = reader.batches
            loop_pass.recent = replay.recent

        if iterator is None:
            iterator = successor
        elif iterator is not successor:
            loop_pass.successor = successor
        self._count += 1
        self._live_passes[self._count] = loop_pass
        vars(iterator)[_ATTRIBUTE] = loop_pass
        return iterator

    def end_serving(self) -> None:
        for loop_pass in self._live_passes.values():
            loop_pass.unserved = 0
            loop_pass.recent.clear()


def _begin_again(loader: Any) -> Any:
    """Begin a pass with the method that is hooked. A subclass's own `__iter__` may give only a part of a pass."""
    return DataLoader.__iter__(loader)


class _Replay(Iterator[Any]):
    """The iterator through which an EpochReader returns to its saved batch. It keeps the last batches for serving.

    Usually it calls `iter(loader)` only at its first read, because the reader's skipping is in force only then.

    `is_reread` means that at most `RECORDED` batches were read. The reader then sets the generators even before the
    first read. So `iter(loader)` is called at once, while they are still those of the pass's start.
    """

    RECORDED: Final = 2
    """The reader records the generators before this many last reads: a prefetcher loads a batch one read early."""

    def __init__(self, loader: Any, first_read: dict[str, Any] | None, *, is_reread: bool) -> None:
        self.iterator: Any = None
        self.recent: deque[Any] = deque(maxlen=self.RECORDED + 1)
        self._loader = loader
        self._first_read = first_read
        if is_reread:  # nothing is skipped
            self.iterator = _begin_again(loader)

    def __next__(self) -> Any:
        if self.iterator is None:
            self.iterator = _begin_again(self._loader)
            if self._first_read is not None:
                rng.apply(self._first_read)
        self.recent.append(next(self.iterator))
        return self.recent[-1]
