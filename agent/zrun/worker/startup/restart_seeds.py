"""Gives each attempt new random numbers until one runs a backward pass, so that a sampling script draws new samples.

A training needs the same seed in every attempt, for its random split. So later attempts keep the numbers of the first
one that has run a backward pass. A script may also skip through its loader to where it had stopped. So once it has
begun a pass, the seed of its set-up stays, and only what it draws outside the start of a pass is new.

The state is in the names of empty files in the run's `seeds` folder:

    no-pass, no-backward   No attempt has got that far. They are deleted, which works on a full disk too.
    set-up-3               The start seed is that of attempt 3, unless there is a higher number.
    passes-5               Likewise for the numbers that follow the start of a pass.

A run without that folder keeps its first seed.
"""

import random
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.hooks.dynamo import Observation
from zrun.core.host.private_files import make_folder
from zrun.core.host.storage_thread import StorageThread
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.batches.step_seeds import derive_seeds
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.set_up_seeds import SetUpSeeds
from zrun.watch.steps.training import training_of

_FEATURE: Final = "restart-seeds"
_NO_PASS: Final = "no-pass"  # noqa: S105 - a pass over a loader
_NO_BACKWARD: Final = "no-backward"
_SET_UP: Final = "set-up-"
_PASSES: Final = "passes-"
_AT_PASS: Final = -4
"""The step number from which the new seeds are derived."""


class RestartSeeds:
    """Follows a script that has zrun's own seed until its first backward pass."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._folder = RunFolder(Path(env.get(env.RUN_DIR))).seeds_dir
        self._guard = Guard("the seeding of a restart", rank.warn)
        self._markers = {_NO_PASS, _NO_BACKWARD}
        """Those that this process has not deleted."""
        self._hooks: patches.Patches | None = None
        self._pass_numbers: _PassNumbers | None = None

    def install(self) -> int:
        """Return the attempt from which the start seed is derived. Raises UnreadableError."""
        rank = self._rank
        names = self._read_names() if rank.attempt > 1 else set()
        if patches.is_on(_FEATURE):
            names |= self._add(self._find_new_names(names))
            if rank.attempt == 1 or _NO_BACKWARD in names or _find_attempt(names, _PASSES):
                self._watch(_find_attempt(names, _PASSES))
        elif _NO_BACKWARD in names:  # this attempt may train unseen
            self.end()
        return _find_attempt(names, _SET_UP) or 1

    def _read_names(self) -> set[str]:
        paths = reads.read_or_fail_attempt("the run's seed", partial(reads.list_folder, self._folder))
        return {path.name for path in paths}

    def _find_new_names(self, names: set[str]) -> set[str]:
        from zrun.restart.script_saves import hooks as script_saves  # `install` also runs with that layer off

        rank = self._rank
        if rank.attempt == 1:
            return set(self._markers) if env.of_rank("LOCAL_RANK", "0") == "0" else set()
        # The ledger also has the steps of the script's own workers.
        tracker = script_saves.installed_tracker()
        if _NO_BACKWARD not in names or tracker is None or tracker.has_job_stepped:
            return set()
        # A faster rank of this attempt may have begun a pass already.
        set_up_name = f"{_SET_UP}{rank.attempt}"
        return {set_up_name if _NO_PASS in names or set_up_name in names else f"{_PASSES}{rank.attempt}"}

    def _add(self, names: set[str]) -> set[str]:
        """Return the names if they are stored. Later attempts could not repeat any other."""

        def touch() -> None:
            make_folder(self._folder)
            for name in names:
                (self._folder / name).touch(0o600)

        return names if names and _try_storage(touch) else set()

    def _watch(self, passes_attempt: int) -> None:
        if passes_attempt:
            self._pass_numbers = _PassNumbers(self._rank, passes_attempt)
        when_imported("torch.utils.data", self._guard.wrap(self._watch_loaders))
        training = training_of(self._rank)
        training.protection_reporter.pass_listeners.append(self.end)
        training.update_listeners.append(self._before_update)

    def _watch_loaders(self, module: ModuleType) -> None:
        if self._markers and (hooks := patches.acquire(_FEATURE, module)) is not None:
            self._hooks = hooks
            hooks.observe("DataLoader.__iter__", self._begin_pass, self._guard)
            if self._pass_numbers is not None:
                hooks.observe("dataloader._BaseDataLoaderIter.__next__", self._read_batch, self._guard)

    def _begin_pass(self, *_: Any, **__: Any) -> Observation:
        self._delete({_NO_PASS})
        if self._pass_numbers is not None:
            yield from self._pass_numbers.use_first()

    def _read_batch(self, iterator: Any) -> Observation:
        # Without workers, a sampler draws its order only for the first batch.
        if self._pass_numbers is not None and not iterator._num_yielded:  # noqa: SLF001 - no public name
            yield from self._pass_numbers.use_first()

    def _before_update(self, _optimizer: object) -> None:
        training_of(self._rank).update_listeners.remove(self._before_update)
        self.end()

    def end(self, _backward_passes: int = 0) -> None:
        """Have later attempts keep this one's numbers."""
        with self._guard:
            self._pass_numbers = None
            self._delete({_NO_PASS, _NO_BACKWARD})
            if self._hooks is not None:
                self._hooks.remove()
                self._hooks = None

    def _delete(self, names: set[str]) -> None:
        for name in names & self._markers:
            self._markers.discard(name)
            _try_storage(partial((self._folder / name).unlink, missing_ok=True))


def _find_attempt(names: set[str], prefix: str) -> int:
    """Return the highest number after the prefix, or 0."""
    numbers = (name.removeprefix(prefix) for name in names if name.startswith(prefix))
    return max(map(int, filter(str.isdecimal, numbers)), default=0)


def _try_storage(action: Callable[[], object]) -> bool:
    """Return whether it has worked. Storage that stalls must not hold up the script."""
    with closing(StorageThread()) as storage, suppress(OSError):
        storage.post(action)
        return True
    return False


class _HostGenerator(NamedTuple):
    """One of the global generators on the host."""

    has_zruns_seed: Callable[[], bool]
    get_state: Callable[[], Any]
    set_state: Callable[[Any], object]
    seed: Callable[[int], object]


class _PassNumbers:
    """Gives each generator two sequences: the set-up's, which the start of a pass continues, and a new one."""

    def __init__(self, rank: RankContext, attempt: int) -> None:
        self._rank = rank
        self._attempt = attempt
        self._set_up = rank.part(SetUpSeeds)
        self._unused: dict[str, tuple[int, Any]] = {}
        """For each generator, the seed and the state of the sequence that it does not have now."""
        self._left_to_script: set[str] = set()
        self._is_in_use = False

    def use_first(self) -> Observation:
        """Let one call draw from the first sequence."""
        if self._is_in_use or self._is_training():
            return
        generators = self._find_generators()
        for name in generators.keys() & self._unused.keys():
            self._swap(name, generators[name])
        self._is_in_use = True
        yield
        self._is_in_use = False
        for name, generator in self._find_generators().items():
            self._swap(name, generator)

    def _is_training(self) -> bool:
        """A framework repeats a pass from the generators' saved states, so those must be what the pass draws from."""
        training = training_of(self._rank)
        return training.uses_framework or training.is_in_fit or self._rank.is_forked_child

    def _find_generators(self) -> dict[str, _HostGenerator]:
        """Return those that the script has neither seeded nor restored."""
        set_up = self._set_up
        torch = sys.modules["torch"]
        host = torch.default_generator
        generators = {
            "random": _HostGenerator(set_up.has_python_seed, random.getstate, random.setstate, random.seed),
            "torch": _HostGenerator(
                partial(set_up.has_torch_seed, host), host.get_state, host.set_state, torch.manual_seed
            ),
        }
        # NumPy imports this lazily. If that came only after the pass has begun, it would keep the set-up's seed.
        if (numpy := getattr(sys.modules.get("numpy"), "random", None)) is not None:
            has_seed = partial(set_up.has_numpy_seed, numpy)
            generators["numpy.random"] = _HostGenerator(has_seed, numpy.get_state, numpy.set_state, numpy.seed)

        self._left_to_script |= set_up.restored
        for name in generators.keys() - self._left_to_script:
            if not generators[name].has_zruns_seed():
                self._left_to_script.add(name)
        return {name: generator for name, generator in generators.items() if name not in self._left_to_script}

    def _swap(self, name: str, generator: _HostGenerator) -> None:
        seed = self._set_up.seeds[name]
        unused = self._unused.get(name)
        self._unused[name] = (seed, generator.get_state())
        if unused is None:
            seed = derive_seeds(seed, self._attempt, _AT_PASS).numpy >> 1  # scripts pass torch's seed to NumPy
            generator.seed(seed)
        else:
            seed, state = unused
            generator.set_state(state)
        self._set_up.record(name, seed)
