"""Decides who seeds a Session's random generators, and keeps them across a restart.

With `rng: derived`, each step gets a new seed, and nothing is saved. With `rng: stream`, the generators run on as they
do without zrun, and each save has their states. zrun then seeds one only in two cases: at the loop's start if the
script has not, and after a resize, when the saved states no longer match the ranks.

The generators are called "python", "torch", "numpy" and "device". The last is that of the rank's own accelerator.
"""

import random
from hashlib import blake2b
from typing import Any, Final

import torch

from zrun.core.guard import CheckGuard
from zrun.formats.batches.step_seeds import derive_seeds
from zrun.restart.models.byte_view import view_of
from zrun.state.components import rng
from zrun.state.components.progress import Progress
from zrun.state.data.seeding import sample_seed
from zrun.state.session.other_loaders import UnreadLoaders
from zrun.state.session.run_seed import has_seed_from_entropy
from zrun.state.tensors.rank_values import RANKS
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.values import decode, flatten_into
from zrun.watch.objects.global_states import device_generators, numpy_random
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.mesh import DataParallel
from zrun.watch.rank.set_up_seeds import SetUpSeeds

_RECORD_KEY: Final = "rng/session"
"""Where a save has what `resume` needs besides the states. Releases up to 0.8.0 have not written it."""
_EPOCH_KEY: Final = "rng/epoch-start"
"""Where a save has the generators of its epoch's start. Releases up to 0.9.0 have not written it."""
_LOOP_START: Final = 0
"""The step number from which an unseeded generator's seed is derived. No real step has it."""
_MODULES: Final = {"python": "random", "numpy": "numpy.random", "torch": "torch"}


class Generators(rng.RngState):
    """Call `choose_mode` and `begin` before the restore. With `rng: stream`, TrainState calls `save` and `resume`."""

    def __init__(self, context: RankContext) -> None:
        super().__init__(context.settings.seed, context.rank)
        self._context = context
        self.mode = "derived"
        """The value of `rng` that is in effect."""
        self._is_default = False
        """Neither the job nor a saved state has chosen the mode."""
        self._torch_seed: int | None = None
        """The seed that torch has got here, because the script had given it none."""
        self.passed_generators: dict[str, torch.Generator] = {}
        """The script's own generators that it has passed to the Session, by name."""
        self._epoch_start: dict[str, Any] = {}
        """The "states" and the "passed" generators' states with which the "epoch" has begun. Empty if unknown.

        Its "replicas" and "digests" are for `_was_equal`.
        """

    @property
    def is_derived(self) -> bool:
        return self.mode == "derived"

    @property
    def is_torch_unseeded(self) -> bool:
        """Whether the script has not seeded torch, not even inside its loop. Always False with `rng: derived`."""
        return torch.initial_seed() == self._torch_seed

    def choose_mode(self, saved: Progress | None, *, has_data: bool) -> None:
        """Take the mode from the job, or else from the state that the run is about to restore."""
        chosen = self._context.settings.rng or (saved.rng if saved is not None else None)
        self._is_default = chosen is None
        # Without data, the steps draw their batches from these generators, and each replica needs other ones.
        self.mode = chosen or ("stream" if has_data else "derived")

    def begin(self, ranks: Consensus, replica: DataParallel, device: torch.device, loader: Any) -> None:
        """Look at how the script has seeded the ranks, and seed what it has not. Collective.

        `device` is the model's, and `loader` is the DataLoader that the Session reads, if any.
        """
        self.rank = replica.rank
        self._replicas = replica.size
        self._device = device
        if self.is_derived:
            if self._is_default and replica.size > 1:
                self._warn_if_seeded_alike(ranks)
            return

        self._seed_unseeded()
        self._other_loaders = UnreadLoaders(loader)

        self._start_digests = _digests(self._own_states(rng.capture(), self._device_index()))
        """A digest of each generator at the loop's start."""
        rank_digests = [digests for digests, _ in ranks.gather_distinct(self._start_digests)]
        seed_counts = {name: len({digests.get(name) for digests in rank_digests}) for name in self._start_digests}
        self._seeded_alike = {name for name, count in seed_counts.items() if count == 1}
        self._seeded_apart = {name for name, count in seed_counts.items() if count == self._context.world_size}

    def _seed_unseeded(self) -> None:
        """Seed by replica what the script has not seeded. For a later Session of this process, that stays unseeded."""
        seeds = derive_seeds(self.seed, self.rank, _LOOP_START)
        self._torch_seed = seeds.torch
        for name in self._find_unseeded():
            seed = seeds.torch if name == "device" else getattr(seeds, name)
            _seed(name, seed)
            if name in _MODULES:
                self._context.part(SetUpSeeds).record(_MODULES[name], seed)

    def _find_unseeded(self) -> set[str]:
        """Return the generators that the script has not seeded. The job's `seed` does not count as seeding."""
        set_up = self._context.part(SetUpSeeds)
        index = self._device_index()
        has_no_seed = has_seed_from_entropy(self._context)
        is_unseeded = {
            "python": set_up.has_python_seed(),
            "numpy": numpy_random() is not None and set_up.has_numpy_seed(numpy_random()),
            "torch": has_no_seed or set_up.has_torch_seed(torch.default_generator),
        }
        if index is not None:
            generator = device_generators()[index]
            has_random_seed = has_no_seed and generator.initial_seed() >> 32 > 0
            is_unseeded["device"] = has_random_seed or set_up.has_torch_seed(generator)
        return {name for name, unseeded in is_unseeded.items() if unseeded}

    def _warn_if_seeded_alike(self, ranks: Consensus) -> None:
        """Collective."""
        guard = CheckGuard("the comparison of the ranks' seeds", self._context.warn)
        gathered = ranks.gather_on_rank_zero([self.rank, guard.call(self._describe_script_seeds) or []])
        if ranks.rank == 0:
            guard.call(self._compare_script_seeds, gathered)

    def _describe_script_seeds(self) -> list[list[Any]]:
        """Return the name and a digest of each generator that the script has seeded."""
        digests = _digests(self._own_states(rng.capture(), self._device_index()))
        digests["torch"] = torch.initial_seed()  # the set-up may have drawn more numbers on one rank
        unseeded = self._find_unseeded()
        return [[name, digest] for name, digest in digests.items() if name not in unseeded]

    def _compare_script_seeds(self, gathered: list[Any]) -> None:
        seeds_by_replica = {(name, digest, replica) for replica, seeds in gathered for name, digest in seeds}
        if len({(name, digest) for name, digest, _ in seeds_by_replica}) < len(seeds_by_replica):
            self._context.warn(
                "the script has seeded several ranks alike, but their random numbers will differ, because a Session "
                "without data seeds each step by rank; to keep the script's own numbers, set `rng: stream`"
            )

    def _device_index(self) -> int | None:
        """Return which of the accelerator's generators is this rank's, or None if it uses no accelerator."""
        generators = device_generators()
        if not generators:
            return None
        if len(generators) == 1:
            return 0
        kind = generators[0].device.type
        if self._device.type == kind and self._device.index is not None:
            return self._device.index
        return int(vars(torch)[kind].current_device())

    @staticmethod
    def _own_states(states: dict[str, Any], device_index: int | None) -> dict[str, Any]:
        """Return the result of `rng.capture` with "device" in place of the states of all devices."""
        own_states = {name: state for name, state in states.items() if name != "cuda"}
        if "cuda" in states and device_index is not None:
            own_states["device"] = states["cuda"][device_index]
        return own_states

    def begin_epoch(self, epoch: int, *, is_resumed: bool) -> bool:
        """Record the generators before the script's code at the top of an epoch, such as the choice of a subset.

        If the epoch `is_resumed`, first return them to the saved record, so that this code draws as it did before.
        Returns whether there was one. The caller must then put the restored states back before the next step.
        """
        if self.is_derived:
            return False
        is_repeated = is_resumed and self._epoch_start.get("epoch") == epoch
        if is_repeated:
            self._apply_own(self._epoch_start["states"])
            for name, state in self._epoch_start["passed"].items():
                if name in self.passed_generators:
                    self.passed_generators[name].set_state(state)

        states = self._own_states(rng.capture(), self._device_index())
        self._epoch_start = {
            "epoch": epoch,
            "states": states,
            "passed": {name: generator.get_state() for name, generator in self.passed_generators.items()},
            "replicas": self._replicas,
            "digests": _digests(states),
        }
        return is_repeated

    # Saving and restoring

    def save(self, shards: list[Shard], values: dict[str, Any]) -> None:
        states = rng.capture()
        index = self._device_index()
        flatten_into(rng.KEY, states, shards, values)
        values[_RECORD_KEY] = {
            "replicas": self._replicas,
            "device": index,
            "digests": _digests(self._own_states(states, index)),
            "unseeded": self.is_torch_unseeded,
            "persistent": self._other_loaders.running(),
        }
        if self._epoch_start:
            flatten_into(_EPOCH_KEY, self._epoch_start, shards, values)

    def resume(self, source: CheckpointReader) -> list[str]:
        """Restore the generators and return warnings. This must be the last action of a restore."""
        if rng.KEY not in source.values:
            # An imported checkpoint has no `rng`, and begins with the script's own generators.
            return super().resume(source) if "rng" in source.manifest.fingerprint else []

        record = source.values.get(_RECORD_KEY, {})
        self._other_loaders.start(record.get("persistent", []))
        states = decode(source.values[rng.KEY], source.read_whole_tensor)
        index = self._device_index()
        saved_index = record.get("device", index if source.same_world else 0)

        is_resized = not source.same_world or record.get("replicas", self._replicas) != self._replicas
        self._epoch_start = self._read_epoch_start(source, is_resized=is_resized)
        has_same_devices = saved_index == index and len(states.get("cuda", ())) == len(device_generators())
        if is_resized:
            warnings = self._resume_resized(source, self._own_states(states, saved_index))
        elif has_same_devices or index is None or not record:
            warnings = rng.apply(states)
        else:  # the ranks are spread over the nodes in another way
            warnings = self._apply_own(self._own_states(states, saved_index))
        self._torch_seed = torch.initial_seed() if record.get("unseeded") else None
        return warnings

    def _read_epoch_start(self, source: CheckpointReader, *, is_resized: bool) -> dict[str, Any]:
        """Return the saved record. After a resize, it has only the generators that were equal on all ranks.

        Rank 0 may draw for all and broadcast the result. So it also keeps those that no other rank has to match.
        """
        # The tensors are copied, because those of a snapshot may be views of memory that the next one overwrites.
        record: dict[str, Any] = decode(
            source.values.get(_EPOCH_KEY, {}), lambda name: source.read_whole_tensor(name).clone()
        )
        if not record or not is_resized:
            return record

        is_whole_first_replica = self.rank == 0 and self._replicas == self._context.world_size
        unshared = self._seeded_alike | self._seeded_apart if is_whole_first_replica else set()
        names = [name for name in record["states"] if name in unshared or self._was_equal(name, source, _EPOCH_KEY)]
        return record | {field: {name: record[field][name] for name in names} for field in ("states", "digests")}

    def _resume_resized(self, source: CheckpointReader, saved_states: dict[str, Any]) -> list[str]:
        """Continue each generator that was equal on all ranks, and give the others new seeds.

        A new seed follows from the generator's state at the loop's start, so ranks that the script seeds alike, such as
        those of one replica, stay equal. If that state is the same everywhere, the saved ones have parted during the
        training, and each replica gets its own seed.
        """
        continued = {name: state for name, state in saved_states.items() if self._was_equal(name, source, _RECORD_KEY)}
        for name, digest in self._start_digests.items():
            if name not in continued:
                replica = self.rank if name in self._seeded_alike else 0
                _seed(name, sample_seed(digest, source.manifest.step, replica))
        return self._apply_own(continued)

    def _was_equal(self, name: str, source: CheckpointReader, key: str) -> bool:
        record = source.manifest.values.get(key)
        if record is None:
            return name in self._seeded_alike
        # A single replica cannot show that a generator is meant to be equal across replicas.
        if record["replicas"] == 1 and name not in self._seeded_alike:
            return False
        rank_records = [values.get(key, record) for values in source.manifest.values.get(RANKS, {}).values()]
        return all(other["digests"].get(name) == record["digests"].get(name) for other in rank_records)

    def _apply_own(self, own_states: dict[str, Any]) -> list[str]:
        """Restore the generators in `own_states`, and leave the others as they are."""
        if "device" in own_states and (index := self._device_index()) is not None:
            device_generators()[index].set_state(own_states["device"])
        return rng.apply(rng.capture(devices=False) | own_states)


def _seed(name: str, seed: int) -> None:
    if name == "python":
        random.seed(seed)
    elif name == "numpy":
        numpy_random().seed(seed & 0xFFFFFFFF)
    elif name == "torch":
        torch.default_generator.manual_seed(seed)
    else:
        for generator in device_generators():
            generator.manual_seed(seed)


def _digests(own_states: dict[str, Any]) -> dict[str, int]:
    """Return a number of 48 bits for each generator, which is equal on two ranks only if its state is."""
    digests = {}
    for name, state in own_states.items():
        parts = state if isinstance(state, list) else [state]
        digest = blake2b(digest_size=6)
        for part in parts:
            digest.update(view_of(part) if isinstance(part, torch.Tensor) else repr(part).encode())
        digests[name] = int.from_bytes(digest.digest(), "little")
    return digests
