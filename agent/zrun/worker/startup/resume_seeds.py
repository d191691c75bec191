"""Seeds a script again once it has resumed from its own checkpoint, so that it does not draw its first batches again.

seeds.py gives every attempt the same seed, which the set-up needs for a random split. The set-up may go on after the
load, and a script may skip through its first shuffle to the batch at which it had stopped. So the new seeds come at the
first update, when all ranks also know of each other's loads. resume_loaders.py sees to a pass that has begun by then,
and first_draws.py to the first step's own draws.

A new seed follows from the old one and the attempt, so generators that were equal on all ranks stay equal. A generator
is left alone if the script has seeded it or set its state.
"""

import random
import sys
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.hooks.dynamo import Observation
from zrun.formats.batches.step_seeds import derive_seeds
from zrun.restart.script_saves import hooks as script_saves
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.set_up_seeds import SetUpSeeds
from zrun.watch.steps.training import training_of
from zrun.worker.startup import first_draws
from zrun.worker.startup.read_states import ReadStates
from zrun.worker.startup.resume_loaders import READ_AHEAD, ResumeLoaders

_FEATURES: Final = {"random": "resume-seeds-python", "numpy.random": "resume-seeds-numpy", "torch": "resume-seeds"}
"""For each generator's module, the feature that has its hooks."""
_LOADERS: Final = "resume-seeds-loaders"
_ACCESSORS: Final = {
    "random": [("random", "getstate", "setstate")],
    "numpy.random": [("numpy.random", "get_state", "set_state")],
    "torch": [
        ("torch", "get_rng_state", "set_rng_state"),
        ("torch", "random.get_rng_state", "random.set_rng_state"),
        ("cuda", "cuda.get_rng_state", "cuda.set_rng_state"),
        ("cuda", "cuda.get_rng_state_all", "cuda.set_rng_state_all"),
    ],
}
"""For each module, its generators' names with the functions that get and set their states."""
_AT_UPDATE: Final = -2
"""The step number from which the new seeds are derived."""
_AT_LOAD: Final = -3


class ResumeSeeds:
    """Follows a restarted script until it has resumed or started over. Call `install` before the script runs."""

    def __init__(self, rank: RankContext, *, shares_torch_seed: Callable[[], bool]) -> None:
        self._rank = rank
        self._shares_torch_seed = shares_torch_seed
        self._set_up = rank.part(SetUpSeeds)
        self._guard = Guard("the seeding of a resume", rank.warn)
        self._patches: dict[str, patches.Patches] = {}
        self._states_read = ReadStates()
        self._loaders = ResumeLoaders(rank.attempt, self._needs_new_samples, self._guard)
        self._is_over = False

    def install(self) -> None:
        for name in _FEATURES:
            when_imported(name, self._guard.wrap(partial(self._watch, name)))
        when_imported("torch.utils.data", self._guard.wrap(self._watch_loaders))
        training_of(self._rank).update_listeners.append(self._before_update)

    def _watch(self, name: str, module: ModuleType) -> None:
        if self._is_over or not patches.is_on(_FEATURES[name]):
            return
        if (hooks := patches.acquire(_FEATURES[name], module)) is None:
            return
        self._patches[name] = hooks
        for generator, getter, setter in _ACCESSORS[name]:
            hooks.observe(getter, self._note_get, self._guard)
            hooks.observe(setter, partial(self._note_set, generator), self._guard)
        if name == "torch":
            hooks.observe("nn.Module.load_state_dict", self._seed_first_step, self._guard)

    def _seed_first_step(self, *_: Any, **__: Any) -> None:
        rank = self._rank
        # Ranks that share their numbers must get new ones together, and one of them may load for all.
        if rank.is_forked_child or (rank.world_size > 1 and self._shares_torch_seed()) or rank.settings.capture_loop:
            return
        if (tracker := script_saves.current()) is None or not self._needs_new_samples():
            return
        torch = sys.modules["torch"]
        with tracker.paused():
            if first_draws.is_at_first_step(rank, torch):
                first_draws.draw_from(torch, derive_seeds(self._set_up.seeds["torch"], rank.attempt, _AT_LOAD).torch)

    def _watch_loaders(self, module: ModuleType) -> None:
        # Loop capture repeats a pass from the generators that it has recorded at its start.
        if self._is_over or self._rank.settings.capture_loop or not patches.is_on(_LOADERS):
            return
        if (hooks := patches.acquire(_LOADERS, module)) is not None:
            self._patches["torch.utils.data"] = hooks
            self._loaders.install(hooks)

    def _needs_new_samples(self) -> bool:
        """Whether the script resumes by itself, and a pass that begins now would draw from zrun's first seed."""
        training = training_of(self._rank)
        # Under a framework, zrun skips to the saved position itself, and needs the same samples for that.
        if self._is_over or training.uses_framework or training.is_in_fit or "torch" not in self._patches:
            return False
        tracker = script_saves.current()
        if tracker is None or "torch" in self._set_up.restored:
            return False
        if not self._set_up.has_torch_seed(sys.modules["torch"].default_generator):
            return False

        with tracker.paused():
            if self._may_part_ranks(tracker):
                return False
            # Ranks learn of a load at different times. Those that must agree go by the checkpoint that awaits it.
            must_agree = self._rank.world_size > 1 and self._shares_torch_seed()
            return (must_agree and tracker.resumption.awaits_load()) or _has_resumed(tracker)

    def _may_part_ranks(self, tracker: Tracker) -> bool:
        """Whether a node that cannot see the others' loads might keep the seed that they give up."""
        return self._shares_torch_seed() and not tracker.handover.is_shared(self._rank.attempt - 1)

    def _note_get(self, *_: Any, **__: Any) -> Observation:
        state, _error = yield
        if not (self._is_over or self._rank.is_forked_child):
            self._states_read.add(state)

    def _note_set(self, generator: str, *arguments: Any, **keywords: Any) -> None:
        # The state comes first, unless it is passed by keyword. The other argument is a device.
        states = arguments[:1] or [value for name, value in keywords.items() if name != "device"]
        if not all(map(self._states_read.put_back, states)):
            self._set_up.restored.add(generator)

    def _before_update(self, _optimizer: object) -> None:
        may_load_later = False
        with self._guard:
            self._shuffle_again(training_of(self._rank).protection_reporter.early_passes)
            tracker = script_saves.current()  # None under a Session, which restores the generators itself
            # A disabled guard may have missed a restore.
            if tracker is not None and not self._guard.disabled and not self._seed_if_resumed(tracker):
                may_load_later = tracker.resumption.may_warm_up or not tracker.resumption.has_taken_step
        if not may_load_later:
            self._remove()

    def _shuffle_again(self, backward_passes: int) -> None:
        # Ranks that share an order may have read different parts of it, and would then disagree on the rest.
        if self._rank.world_size > 1 and self._shares_torch_seed():
            return
        # A loop that skips its only finished batch looks like one that reads ahead.
        tracker = script_saves.current()
        if tracker is not None and (save := tracker.resumption.loaded_save) is not None and save.step <= READ_AHEAD:
            return
        self._loaders.shuffle_again(backward_passes)

    def _remove(self) -> None:
        self._is_over = True
        self._states_read.clear()
        training_of(self._rank).update_listeners.remove(self._before_update)
        for hooks in self._patches.values():
            hooks.remove()

    def _seed_if_resumed(self, tracker: Tracker) -> bool:
        """Return whether the script has resumed by itself, and if so, seed the generators that have zrun's seed."""
        with tracker.paused():
            if not _has_resumed(tracker):
                return False
            may_part_ranks = self._may_part_ranks(tracker)

        set_up = self._set_up
        watched = self._patches.keys() - set_up.restored
        if "random" in watched and set_up.has_python_seed():
            random.seed(self._next_seed("random"))
        if "numpy.random" in watched and set_up.has_numpy_seed(sys.modules["numpy.random"]):
            sys.modules["numpy.random"].seed(self._next_seed("numpy.random"))
        if "torch" in self._patches and not may_part_ranks:
            self._seed_torch(sys.modules["torch"])
        return True

    def _seed_torch(self, torch: Any) -> None:
        generators = {"torch": [torch.default_generator], "cuda": list(torch.cuda.default_generators)}
        unseeded = [
            generator
            for name in generators.keys() - self._set_up.restored
            for generator in generators[name]
            if self._set_up.has_torch_seed(generator)
        ]
        if unseeded:
            seed = self._next_seed("torch")
            for generator in unseeded:
                generator.manual_seed(seed)
            if not torch.cuda.is_initialized() and "cuda" not in self._set_up.restored:
                torch.cuda.manual_seed_all(seed)  # takes effect when CUDA starts
                self._set_up.record("torch", seed)  # that call was not the script's

    def _next_seed(self, name: str) -> int:
        """Return a seed of 31 bits, and record it as zrun's. Scripts pass `torch.initial_seed()` to NumPy."""
        seed = derive_seeds(self._set_up.seeds[name], self._rank.attempt, _AT_UPDATE).numpy >> 1
        self._set_up.record(name, seed)
        return seed


def _has_resumed(tracker: Tracker) -> bool:
    return tracker.resumption.has_loaded_own() or tracker.resumption.has_resumed_unseen
