"""Chooses the seed from which a Session derives those of its steps, its reads and its Loader's order.

That is the job's `seed` if it sets one, and otherwise the seed that rank 0 has given torch. The script may take that
from the clock, so a run keeps its first choice: in each save, and in its directory for a restart without a save.
"""

from pathlib import Path
from typing import Final

import torch

from zrun.core import env
from zrun.core.errors import UnreadableError
from zrun.core.host import atomic_files
from zrun.core.lenient_json import read_json
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.formats.checkpoint import start_seed
from zrun.state.components.imported import IMPORTED
from zrun.state.components.progress import Progress
from zrun.watch.objects.global_states import numpy_random
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.set_up_seeds import SetUpSeeds

_SEED_LIMIT: Final = 1 << 31
"""A Loader hands the seed to the script's sampler, which may pass it to NumPy. That rejects 2**32 and more."""
_SEED_AT_IMPORT: Final = torch.initial_seed()


class RunSeed:
    """A part of the RankContext."""

    def __init__(self, context: RankContext) -> None:
        self._context = context
        self.of_script = 0
        """The seed that the run has taken from its script, or 0. Runs from before 0.8.0 have taken none."""
        self._left_behind: int | None = None

    @property
    def value(self) -> int:
        return self._context.settings.seed or self.of_script

    def choose(self, ranks: Consensus, saved: Progress | None) -> None:
        """Choose the seed, given the state that the run is about to restore. Collective."""
        if not self._context.settings.seed:
            self.of_script = ranks.broadcast_from_rank_zero(self._choose_and_store(saved) if ranks.rank == 0 else None)
            if self._context.settings.has_own_seed and saved is not None:
                self._require_saved_start(ranks, saved.start_seed)

    def _require_saved_start(self, ranks: Consensus, saved_seed: int | None) -> None:
        """End the attempt if the set-up may have drawn from another seed than that of the saved state. Collective.

        That happens if a rank could not read the checkpoint before the script. The next attempt finds the seed in the
        run's directory, so this cannot repeat.
        """
        seed = start_seed.current()
        differs = seed is not None and saved_seed is not None and seed != saved_seed
        if not ranks.on_any_rank(differs and self._context.part(SetUpSeeds).may_have_been_used(torch, numpy_random())):
            return

        is_recorded = False
        if differs and saved_seed is not None:
            try:
                start_seed.write(RunFolder(Path(env.get(env.RUN_DIR))), saved_seed)
                is_recorded = True
            except OSError as error:
                self._context.warn(
                    f"the script has begun with seed {seed}, but the saved state with {saved_seed}, so a random split "
                    f"may differ; that seed cannot be recorded for a restart: {error}"
                )
        if ranks.on_any_rank(is_recorded):
            raise UnreadableError(
                "the checkpoint's seed could not be read before the script began, so a random split may differ",
                hint="nothing is lost; a restart or `zrun resume` begins with that seed",
            )

    def mention_default(self, saved: Progress | None) -> None:
        """Show the seed of a new run, if neither the job nor the script has chosen it."""
        context = self._context
        job_sets_seed = context.settings.seed or context.settings.seed_explicit
        if context.attempt > 1 or job_sets_seed or (saved is not None and saved.strategy != IMPORTED):
            return
        set_up = context.part(SetUpSeeds)
        if set_up.seeds.get("torch") == start_seed.current() and set_up.has_torch_seed(torch.default_generator):
            advice = f"`--set seed={self.value}` gives another run the same random numbers"
            has_seed_of_job = start_seed.current() == start_seed.derive(env.get(env.JOB))
            if context.world_size == 1 and env.is_one_of_several_tasks() and not has_seed_of_job:
                advice = "srun's other tasks have it too; for independent runs, give each its own `--set seed=N`"
            context.say(f"the script has not seeded torch, so this run has seed {self.value}; {advice}")

    def loop_ended(self) -> None:
        """Keep a later Session of this process from taking the seed of this one's last step for the script's."""
        self._left_behind = torch.initial_seed()

    def _choose_and_store(self, saved: Progress | None) -> int:
        run_dir = env.get(env.RUN_DIR)
        file = RunFolder(Path(run_dir)).seed_file if run_dir else None
        stored = read_json(file).get("seed", 0) if file is not None else 0

        if saved is not None and saved.strategy != IMPORTED:
            seed = saved.session.get("seed", 0)
        elif self._context.settings.seed_explicit:
            seed = 0
        else:
            seed = stored or self._read_script_seed()

        if file is not None and seed != stored:
            try:
                atomic_files.write_json(file, stamp({"seed": seed}))
            except OSError as error:  # not fatal: each save has the seed too
                self._context.warn(f"cannot write {file.name}, which `zrun batches --replay` needs: {error}")
        return int(seed)

    def _read_script_seed(self) -> int:
        """In an unseeded script, that is the start seed, or without the launcher torch's random one."""
        seed = torch.initial_seed()
        if seed == self._left_behind:
            return self.of_script
        return seed % _SEED_LIMIT


def has_seed_from_entropy(context: RankContext) -> bool:
    """Whether neither the launcher nor the script has seeded torch, which then starts with 64 random bits."""
    is_seeded_by_launcher = context.heartbeat is not None and not context.settings.observe
    seed = torch.initial_seed()
    return not is_seeded_by_launcher and seed == _SEED_AT_IMPORT and seed >> 32 > 0
