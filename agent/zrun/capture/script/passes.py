"""Follows each pass over a DataLoader, so that a resume can continue it in the middle.

Each LoopPass has a `reader`, which counts the batches.

Say that `for index, batch in enumerate(loader)` was saved after 40 batches. After a restart, `restore` moves a new
iterator, the *replacement*, to that place. But `enumerate` still holds the script's iterator, and is at 0. So that
iterator first *serves* 40 *stand-in* batches, for which the loop skips its body, and then the replacement's batches.
The last few stand-ins are the batches that came just before the save, and all earlier ones repeat the oldest of those.

A RefusalError says that the loop cannot be resumed exactly.
"""

# ruff: noqa: SLF001 - torch's loader has no public names for its iterators

import sys
import threading
import weakref
from collections.abc import Callable, Collection, Mapping
from itertools import islice
from types import CodeType
from typing import Any, Final

from zrun.capture.refusal import RefusalError
from zrun.capture.script import frames
from zrun.capture.script.loader_settings import premises_of, restore_stream_integers
from zrun.capture.script.loop_pass import LoopPass, StandIns
from zrun.capture.script.pass_replay import PassReader, replay_pass
from zrun.core.errors import message_of
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.state.components import rng
from zrun.state.loaders.loader_workers import OtherLoaders
from zrun.watch.objects.global_states import GlobalStates, current_states
from zrun.watch.rank.context import RankContext
from zrun.watch.steps import reads
from zrun.watch.steps.read_listener import ReadListener
from zrun.watch.steps.training import StepSource, training_of

_ATTRIBUTE: Final = "_zrun_pass"
"""The attribute of torch's iterator that holds its pass.

A WeakKeyDictionary would never drop an entry with persistent workers, because its value would keep its key alive:
pass -> loader -> iterator.
"""
_CALLER_DEPTH: Final = 16
"""How many frames of each read's stack are kept."""


def pass_of(iterator: Any) -> LoopPass | None:
    loop_pass: LoopPass | None = vars(iterator).get(_ATTRIBUTE)
    return loop_pass


class Passes:
    """Gives each new iterator of a DataLoader a LoopPass, and leads the iterator's reads through that."""

    def __init__(self, rank: RankContext) -> None:
        self.is_on = True
        self.problem: str | None = None
        """Why the passes cannot be saved."""
        self.order_mismatch: str | None = None
        """Names a restored pass that has not given the saved batch again."""
        self.before_read: Callable[[Any, LoopPass], None] | None = None
        """During a resume, it is called before each read, with the iterator and its pass."""

        self._rank = rank
        self._guard = Guard.with_error_handler(self._fail)
        self._live_passes: weakref.WeakValueDictionary[int, LoopPass] = weakref.WeakValueDictionary()
        """The passes that are alive, in the order of their beginnings."""
        self._count = 0
        """How many passes have begun. It provides the keys of `_live_passes`."""
        self._is_restoring = False
        """While a restore itself iterates over a loader, the hooks only call the original functions."""
        self._idle_loaders = OtherLoaders()
        """Saves the persistent workers of loaders that are not being read, such as the one for validation."""
        self._main_thread_id = threading.main_thread().ident

    def install(self, patches: Patches) -> None:
        patches.around("DataLoader.__iter__", self._begin)
        reads.listen(patches, self._rank, ReadListener(self._guard, serve=self._read))

    def _fail(self, error: Exception) -> None:
        self.problem = f"a DataLoader could not be followed ({type(error).__name__}: {message_of(error)})"

    # The hooks

    def _begin(self, original: Callable[[Any], Any], loader: Any) -> Any:
        """Wrap `iter(loader)`, and attach a new LoopPass to the iterator."""
        loop_pass = None
        # Steps are counted from the optimizers only if no framework or Session reports them.
        is_plain_loop = training_of(self._rank).source is StepSource.OPTIMIZERS and not self._rank.is_forked_child
        are_hooks_bypassed = self._is_restoring or self._guard.disabled
        if self.is_on and is_plain_loop and not are_hooks_bypassed:
            with self._guard:
                reader = PassReader(self._guard, loader)
                reader.begin_epoch()
                loop_pass = LoopPass(reader, loader)

        iterator = original(loader)
        if loop_pass is not None:
            self._count += 1
            self._live_passes[self._count] = loop_pass
        # Store None too: with persistent workers, torch reuses the iterator, which still holds its previous pass.
        if hasattr(iterator, "__dict__") and not self._is_restoring:
            vars(iterator)[_ATTRIBUTE] = loop_pass
        return iterator

    def _read(self, original: Callable[[Any], Any], iterator: Any) -> Any:
        """Wrap `next(iterator)`: return a stand-in during a resume, or else read through the pass's reader."""
        loop_pass = None if self._is_restoring else pass_of(iterator)
        if loop_pass is None:
            return original(iterator)

        if self.before_read is not None:
            self.before_read(iterator, loop_pass)
            # The callback may have replaced the iterator's pass with a restored one.
            loop_pass = pass_of(iterator) or loop_pass
        if loop_pass.stand_ins is not None and loop_pass.stand_ins.recent_batches:
            self._note_read(loop_pass)
            return loop_pass.stand_ins.serve()

        # After a resume, the script may still hold its own iterator, while the replacement has the saved position.
        source = iterator if loop_pass.replacement_iterator is None else loop_pass.replacement_iterator
        if loop_pass.reader is None or not self.is_on:  # a pass that has ended has no reader
            return original(source)

        self._note_read(loop_pass)
        try:
            batch = loop_pass.reader.read(lambda: original(source))
        except StopIteration:
            loop_pass.reader = None
            loop_pass.loader = None  # with persistent workers, the loader would close a reference cycle
            raise
        # A resume would begin this pass again with the latest settings, such as a sampler's weights. Note them after
        # the first batch, so that `state_of` can refuse a pass during which they have changed.
        if loop_pass.fixed_loader_settings is None:
            with self._guard:
                loop_pass.fixed_loader_settings = premises_of(loop_pass.loader)
        return batch

    def _note_read(self, loop_pass: LoopPass) -> None:
        """Record where the script reads this pass and, at its first read, the random generators' states."""
        if threading.get_ident() != self._main_thread_id:
            self.problem = f"another thread reads the DataLoader of {type(loop_pass.loader.dataset).__name__}"
        # Frames 0 and 1 are this method and `_read`.
        stack = islice(frames.callers(sys._getframe(2)), _CALLER_DEPTH)
        loop_pass.last_read_stack = [(frame.f_code, frame.f_lineno) for frame in stack]
        if loop_pass.rng_before_first_read is None:
            loop_pass.rng_before_first_read = current_states()

    def under_way(self) -> list[LoopPass]:
        """Return the passes that have not ended, in the order of their beginnings."""
        return [loop_pass for loop_pass in self._live_passes.values() if not loop_pass.has_ended]

    # Saving

    def read_at(self, code: CodeType, lines: range) -> list[LoopPass]:
        """Return the passes under way whose latest read came from these lines."""
        return [loop_pass for loop_pass in self.under_way() if loop_pass.is_read_at(code, lines)]

    def state_of(self, loop_pass: LoopPass) -> dict[str, Any]:
        """Return what `restore` needs. Refuse a pass whose batches could not be read again in the same order."""
        assert loop_pass.reader is not None
        loader = loop_pass.loader
        if loader.num_workers > 1 and not getattr(loader, "in_order", True):
            raise RefusalError(f"the DataLoader of {type(loader.dataset).__name__} has in_order=False")
        if loop_pass.fixed_loader_settings is not None:
            for setting, value in premises_of(loader).items():
                if value != loop_pass.fixed_loader_settings.get(setting):
                    raise RefusalError(f"training changes {setting}")

        # The generators' states are converted to their stored form only at the pass's first save.
        if isinstance(loop_pass.rng_before_first_read, GlobalStates):
            loop_pass.rng_before_first_read = rng.capture(devices=False, states=loop_pass.rng_before_first_read)
        return {
            "reader": loop_pass.reader.state_dict(),
            "first_read": loop_pass.rng_before_first_read,
            "counters": loop_pass.initial_stream_integers,
        }

    def state_of_idle(self, loaders: Mapping[str, Any], busy: Collection[LoopPass]) -> dict[str, Any]:
        """Return the state of the persistent workers of the loaders that are between two passes."""
        reading = [loop_pass.loader for loop_pass in busy]
        idle = {name: loader for name, loader in loaders.items() if not any(loader is other for other in reading)}
        # `find` tells OtherLoaders the loaders by name. It is reset afterwards, so that it keeps none alive.
        self._idle_loaders.find = lambda _: idle
        try:
            state = self._idle_loaders.state_dict(reading)
        finally:
            self._idle_loaders.find = lambda _: {}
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
        """Continue a pass from its `state`, and return an iterator that reads from it.

        That is the script's `iterator`, or a new one if `iterator` is None. With `serves`, it returns stand-ins until
        `stop_serving_stand_ins`. `number` is the index of this pass among the saved ones.
        """
        # A new iterator will do the reading, so the workers of the script's iterator are not needed.
        if iterator is not None and not loader.persistent_workers and hasattr(iterator, "_shutdown_workers"):
            iterator._shutdown_workers()
        # An IterableDataset may count its passes, as with `self.epoch += 1`, and shuffle by that count. `iter(loader)`
        # is about to run again, so set such counters back to what they were before the saved pass.
        restore_stream_integers(loader, state.get("counters", []))

        reader = PassReader(self._guard, loader)
        loop_pass = LoopPass(reader, loader)
        self._is_restoring = True
        try:
            # Get a new iterator that stands after the saved batch, and the last few batches before that place.
            replacement, recent_batches = replay_pass(reader, loader, state)
        finally:
            self._is_restoring = False
        self._check_replay(reader, loader, saved_batches=state["reader"]["batches"])

        loop_pass.rng_before_first_read = state["first_read"]
        loop_pass.fixed_loader_settings = premises_of(loader) if reader.batches else None
        loop_pass.saved_pass_index = number
        if serves:
            loop_pass.stand_ins = StandIns(reader.batches, recent_batches)

        if iterator is None:
            iterator = replacement
        elif iterator is not replacement:  # with persistent workers, torch returns the same iterator again
            loop_pass.replacement_iterator = replacement
        self._count += 1
        self._live_passes[self._count] = loop_pass
        vars(iterator)[_ATTRIBUTE] = loop_pass
        return iterator

    def _check_replay(self, reader: PassReader, loader: Any, saved_batches: int) -> None:
        """Refuse a loader that has ended before the saved batch, and note one that has given other batches."""
        name = f"the DataLoader of {type(loader.dataset).__name__}"
        if reader.batches != saved_batches:
            raise RefusalError(f"{name} ends before its saved batch")
        if reader.difference:
            self.order_mismatch = f"{name} {reader.difference}"

    def stop_serving_stand_ins(self) -> None:
        for loop_pass in self._live_passes.values():
            loop_pass.stand_ins = None
