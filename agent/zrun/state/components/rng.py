"""Seeds, saves and restores a rank's random number generators.

Covers Python, torch, NumPy if the script has imported it, and initialized accelerators. With `rng: derived`, each step
is seeded from (seed, rank, step), so no state is lost with a failed rank. With `rng: stream`, each rank's generator
states are saved between steps.
"""

from typing import Any, Final

import torch

from zrun.formats.batches.step_seeds import derive_seeds
from zrun.state.data.seeding import seed_globals
from zrun.state.tensors.reader import CheckpointReader
from zrun.state.tensors.values import decode, flatten_into
from zrun.watch.objects.global_states import GlobalStates, current_states, device_generators, numpy_random
from zrun.watch.objects.shards import Shard
from zrun.watch.rank.context import armed_rank
from zrun.watch.rank.set_up_seeds import SetUpSeeds


def seed_step(seed: int, rank: int, step: int) -> None:
    """Seed all generators for one step of one rank; equal triples give equal streams, others unrelated ones."""
    for_python, for_torch, for_devices, for_numpy = derive_seeds(seed, rank, step)
    seed_globals(for_python, for_torch, for_numpy)
    for generator in device_generators():
        generator.manual_seed(for_devices)


def capture(*, devices: bool = True, states: GlobalStates | None = None) -> dict[str, Any]:
    """Return this rank's generator states, or earlier `states`, as values and tensors that a checkpoint can hold."""
    # The two tuples that are unpacked here are those of `random.getstate()` and `numpy.random.get_state()`.
    (version, words, gauss), torch_state, numpy_state = states or current_states()
    state: dict[str, Any] = {
        "python": [version, torch.tensor(words, dtype=torch.int64, device="cpu"), gauss],
        "torch": torch_state,
    }
    if devices and (generators := device_generators()):
        state["cuda"] = [generator.get_state() for generator in generators]  # the stored key, for any accelerator
    if numpy_state is not None:
        kind, keys, position, has_gauss, cached = numpy_state
        saved = torch.tensor(keys.tolist(), dtype=torch.int64, device="cpu")
        state["numpy"] = [kind, saved, int(position), int(has_gauss), float(cached)]
    return state


def apply(state: dict[str, Any]) -> list[str]:
    """Restore the states from `capture` and return warnings. Generators without a saved state are unchanged."""
    warnings: list[str] = []
    if "cuda" in state:
        generators = device_generators()
        if len(generators) != len(state["cuda"]):
            warnings.append(
                f"RNG states of {len(state['cuda'])} CUDA devices were saved, {len(generators)} are in use here"
            )
        for generator, saved in zip(generators, state["cuda"], strict=False):
            generator.set_state(saved)

    version, words, gauss = state["python"]
    numpy_state = None
    if "numpy" in state and numpy_random() is None:
        warnings.append("NumPy's RNG state was saved, but the script has not imported NumPy before its loop")
    elif "numpy" in state:
        kind, keys, *rest = state["numpy"]
        numpy_state = kind, keys.tolist(), *rest
    GlobalStates((version, tuple(words.tolist()), gauss), state["torch"], numpy_state).apply()
    if (rank := armed_rank()) is not None:
        rank.part(SetUpSeeds).restored.update(("random", "numpy.random", "torch", "cuda"))
    return warnings


KEY: Final = "rng/streams"


class RngState:
    """Saves and restores this rank's generators. `seed` and `rank` reseed them if the world size has changed."""

    def __init__(self, seed: int, rank: int) -> None:
        self.seed = seed
        self.rank = rank

    def save(self, shards: list[Shard], values: dict[str, Any]) -> None:
        flatten_into(KEY, capture(), shards, values)

    def resume(self, source: CheckpointReader) -> list[str]:
        """Restore the generators and return warnings. This must be the last action of a restore."""
        saved = source.values.get(KEY)
        if saved is None:
            return ["the checkpoint has no RNG state (it was not saved with rng: stream), so none is restored"]
        if not source.same_world:
            # Reusing another rank's state would repeat its random numbers.
            seed_step(self.seed, self.rank, source.manifest.step + 1)
            saved_by = f"the RNG states belong to the {source.manifest.world_size} ranks that saved them"
            return [f"{saved_by}: each rank is reseeded from (seed, rank, step)"]
        return apply(decode(saved, source.read_whole_tensor))
