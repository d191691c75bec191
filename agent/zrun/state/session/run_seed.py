"""Chooses the seed from which a Session derives those of its steps, its reads and its Loader's order.

That is the job's `seed` if it sets one, and otherwise the seed that rank 0 has given torch. The script may take that
from the clock, so a run keeps its first choice: in each save, and in its directory for a restart without a save.
"""

from pathlib import Path
from typing import Final

import torch

from zrun.core import env
from zrun.core.host import atomic_files
from zrun.core.lenient_json import read_json
from zrun.core.release import stamp
from zrun.core.run_dir import RunFolder
from zrun.state.components.imported import IMPORTED
from zrun.state.components.progress import Progress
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

    def mention_default(self, saved: Progress | None) -> None:
        """Say, as a new run begins, if neither the job nor the script has replaced the launcher's seed of 0."""
        context = self._context
        if context.attempt > 1 or (saved is not None and saved.strategy != IMPORTED):
            return
        set_up = context.part(SetUpSeeds)
        has_default = set_up.seeds.get("torch") == 0 and set_up.has_torch_seed(torch.default_generator)
        if has_default and not context.settings.seed_explicit:
            context.say(
                "the script has not seeded torch, so every run of it gets seed 0 and the same random numbers; "
                "for independent runs, give each its own `--set seed=N`"
            )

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
        """Return 0 for an unseeded script, so that it trains alike with and without the launcher."""
        seed = torch.initial_seed()
        if seed == self._left_behind:
            return self.of_script
        return 0 if has_seed_from_entropy(self._context) else seed % _SEED_LIMIT


def has_seed_from_entropy(context: RankContext) -> bool:
    """Whether neither the launcher nor the script has seeded torch, which then starts with 64 random bits."""
    is_seeded_by_launcher = context.heartbeat is not None and not context.settings.observe
    seed = torch.initial_seed()
    return not is_seeded_by_launcher and seed == _SEED_AT_IMPORT and seed >> 32 > 0
