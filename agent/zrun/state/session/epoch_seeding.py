"""Seeds the epochs and the reads of the script's DataLoader, so that a resumed Session gets the same batches.

With `rng: stream`, which is unrelated to streamed data, the script's random numbers run on undisturbed. With `derived`,
zrun seeds the global generators at the start of each epoch. The reads are seeded in both cases.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import torch

from zrun.state.components import rng
from zrun.state.data.seeding import GlobalSeeds, current_seeds, sample_seed
from zrun.state.session.generators import Generators
from zrun.state.session.run_seed import RunSeed
from zrun.watch.objects.global_states import GlobalStates, current_states
from zrun.watch.rank.context import RankContext


class EpochSeeding:
    """Derives the seeds for a DataLoaderFeeder.

    `derive` and `sample_seed` hash a seed with two numbers. The constants that they get below only keep the seeds for
    different purposes apart.
    """

    def __init__(self, context: RankContext, generators: Generators) -> None:
        self._context = context
        self._generators = generators
        self.script_seeds = GlobalSeeds(0, 0, 0)
        """Follows from the script's seeding, such as `torch.manual_seed(42)`. Each epoch's seeds derive from it."""
        self._script_rng: GlobalStates | None = None
        """With `rng: stream`, the states to which the generators return after the current read."""
        self._is_shuffle_seeded = False

    def note_script_seeds(self) -> None:
        self.script_seeds = current_seeds()._replace(torch=torch.initial_seed() % (1 << 63))

    def seed_epoch(self, epoch: int) -> None:
        if self._generators.is_derived:
            # A negative step number gives the epoch a seed that no step has.
            rng.seed_step(self.script_seeds.torch, 0, -2 - epoch)  # for accelerators
            self.script_seeds.derive(epoch, 0).apply()

    def read_seeds(self, epoch: int, data_parallel_rank: int) -> Callable[[int], int]:
        """Return a function that gives the seed for reading the batch at each position of the epoch."""
        replica_seed = sample_seed(self._context.part(RunSeed).value, -1, data_parallel_rank)
        return partial(sample_seed, replica_seed, epoch)

    def order_seeds(self, epoch: int) -> GlobalSeeds:
        """Return the seeds for samplers and streams, which may need the same random numbers on all ranks."""
        return current_seeds().derive(epoch, 1)

    @contextmanager
    def preserving_script_rng(self) -> Iterator[None]:
        """Surround a read. With `rng: stream`, this keeps its seeding from affecting the script's random numbers."""
        self._script_rng = None if self._generators.is_derived else current_states()
        yield
        if self._script_rng is not None:
            self._script_rng.apply()

    def seed_shuffle(self, epoch: int) -> None:
        """Call inside `preserving_script_rng`, before a new epoch's shuffle.

        If the script has not seeded torch, its steps draw other numbers on each replica. Its shuffle still draws the
        same on all, since a sampler may give each rank a slice of one order.
        """
        self._is_shuffle_seeded = self._generators.is_torch_unseeded
        if self._is_shuffle_seeded:
            torch.default_generator.manual_seed(self.script_seeds.derive(epoch, 0).torch)

    def keep_shuffle_draws(self, _has_whole_order: bool) -> None:
        """Let the shuffle of a new epoch consume the script's random numbers, as it does without zrun.

        This is called inside `preserving_script_rng`, between the shuffle and the epoch's first read.
        """
        if self._script_rng is None:
            return
        states = current_states()
        self._script_rng = states._replace(torch=self._script_rng.torch) if self._is_shuffle_seeded else states
