"""Seeds the generators of Python, NumPy and torch, each as soon as it is imported. A script's own seeding wins.

seed_choice.py chooses the run's *start seed*. It differs between runs, but the attempts of one run draw the same
numbers, so a random data split survives a restart. resume_seeds.py keeps a resumed training from drawing them again,
and restart_seeds.py a script that has not begun to train.

There are two modes:

- If the job sets `seed`, or the script uses zrun's API, torch's numbers are equal on all ranks, so that they build the
  same model.
- Otherwise the rank is added to the seed. As under torchrun, the ranks then draw different numbers.

A task of srun that has joined in place was seeded as rank 0 of its own job. So its later attempts are too, and a
shared seed gives it numbers of its own only from its first process group on.
"""

import random
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.host import atomic_files
from zrun.core.host.private_files import make_folder
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.task_files import join_records
from zrun.formats.batches.step_seeds import derive_seeds
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.set_up_seeds import SetUpSeeds
from zrun.worker.startup.script_imports import imports_zrun
from zrun.worker.startup.seed_choice import SeedChoice

_BEFORE_ANY_STEP: Final = -1
"""The step number from which the seeds of the set-up are derived."""
_STATE_READERS: Final[dict[str, Callable[[Any], object]]] = {
    "random": lambda _: random.getstate(),
    # NumPy's state has the generator's array at index 1, and the position in that array at index 2.
    "numpy.random": lambda module: (module.get_state()[1].tobytes(), module.get_state()[2]),
    "torch": lambda module: bytes(module.get_rng_state().tolist()),
}
"""For each generator's module, the function that reads its state."""
_on_api_use: list[Callable[[], object]] = []
"""Holds the function that switches to the first mode, as long as the second is in use."""
_on_first_group: list[Callable[[], object]] = []


def seed_script(rank: RankContext, arguments: list[str], *, is_srun_task: bool = False) -> None:
    """Seed for the script or `-m` module in `arguments`. Call once sys.path is the script's."""
    guard = Guard("detection of zrun imports", rank.warn)
    own_job = _read_own_job(rank)
    job = own_job or env.get(env.JOB)
    number = 0 if own_job else rank.rank
    choice = SeedChoice(rank, own_job, is_srun_task=is_srun_task)
    if choice.job_sets_seed or guard.wrap(imports_zrun)(arguments, sys.path):
        seeder = _Seeder(rank, number, choice.choose(is_for_api=True), is_for_api=True)
    else:
        # `imports_zrun` only scans source files, so code that is loaded dynamically may still use the API.
        _on_api_use[:] = [lambda: seeder.switch(choice.choose(is_for_api=True))]
        if choice.may_renew and env.get(env.RUN_DIR) and (rank.attempt > 1 or patches.is_on("restart-seeds")):
            from zrun.worker.startup.restart_seeds import RestartSeeds

            restart_seeds = RestartSeeds(rank)
            choice.use_seed_of(restart_seeds.install())
            _on_api_use.append(restart_seeds.end)
        seeder = _Seeder(rank, number, choice.choose(is_for_api=False) + number, is_for_api=False)

    _on_first_group[:] = [seeder.follow_rank]
    rank.join_listeners += [pass_first_group, partial(_write_own_job, rank, job), choice.join]

    seeder.seed("random", random)
    for name in ("numpy.random", "torch"):
        when_imported(name, Guard(f"seeding of {name}", rank.warn).wrap(partial(seeder.seed, name)))
    if not patches.is_on("resume-seeds"):
        return  # its layer must not be loaded
    if rank.attempt > 1:
        from zrun.worker.startup.resume_seeds import ResumeSeeds

        ResumeSeeds(rank, shares_torch_seed=lambda: seeder.is_for_api or bool(own_job)).install()
    elif env.get(env.RUN_DIR):
        from zrun.worker.startup.first_draws import FirstDraws

        FirstDraws(rank).install()


def _own_job_file(rank: RankContext) -> Path:
    return join_records(RunFolder(Path(env.get(env.RUN_DIR)))) / f"own-job-{rank.rank}"


def _read_own_job(rank: RankContext) -> str:
    """Return the id of the job in which this task of srun has first been seeded, or "". Raises UnreadableError."""
    if not env.get(env.PLACE):
        return ""
    file = _own_job_file(rank)
    return reads.read_or_fail_attempt("the task's seed", lambda: file.read_text() if reads.exists(file) else "")


def _write_own_job(rank: RankContext, job: str) -> None:
    make_folder(_own_job_file(rank).parent)
    atomic_files.write_bytes(_own_job_file(rank), job.encode())


def pass_first_group() -> None:
    """Call in a joined task of srun when it creates a process group."""
    while _on_first_group:
        _on_first_group.pop()()


def api_used() -> None:
    """Switch to the seed that all ranks share, unless it is in use already. zrun's API calls this."""
    while _on_api_use:
        _on_api_use.pop()()


class _Seeder:
    """Seeds Python and NumPy differently on each rank, and torch with `seed` itself."""

    def __init__(self, rank: RankContext, number: int, seed: int, *, is_for_api: bool) -> None:
        self._rank = rank
        self._number = number
        """The rank from which the seeds are derived."""
        self._seed = seed
        self.is_for_api = is_for_api
        """The script may create a Session, which has to know whether the script has seeded torch."""
        self._seeded: dict[str, tuple[Any, object]] = {}
        """Each generator's module, and what identifies the seed that it got here."""

    def seed(self, name: str, module: Any) -> None:
        if self._rank.is_forked_child:
            return  # this is a child process of the rank, and all of those would draw the same numbers
        derived = derive_seeds(self._seed, self._number, _BEFORE_ANY_STEP)
        seed = {"torch": self._seed, "random": derived.python, "numpy.random": derived.numpy}[name]
        if name == "torch":
            module.manual_seed(seed)
        else:
            module.seed(seed)
        self._seeded[name] = module, _identify(name, module)

        set_up = self._rank.part(SetUpSeeds)
        set_up.record(name, seed)
        if name == "torch" and self.is_for_api:
            set_up.watch_torch(module)

    def follow_rank(self) -> None:
        """Give Python and NumPy the seeds of the process's present rank, unless the script has used or seeded them."""
        self._number = self._rank.rank
        for name, (module, identity) in [*self._seeded.items()]:
            if name != "torch" and _identify(name, module) == identity:
                self.seed(name, module)

    def switch(self, seed: int) -> None:
        """Use another seed, but leave alone every generator that the script may have seeded."""
        self._seed = seed
        self.is_for_api = True
        for name, (module, identity) in [*self._seeded.items()]:
            if _identify(name, module) == identity:
                self.seed(name, module)


def _identify(name: str, module: Any) -> object:
    """Return a value that changes if the script seeds this generator."""
    # Only torch remembers its seed. For the others the state must do, so a mere draw looks like seeding too.
    return module.initial_seed() if name == "torch" else _STATE_READERS[name](module)


def generator_states() -> dict[str, object]:
    """Return a comparable state of each generator that has been imported."""
    return {name: state(sys.modules[name]) for name, state in _STATE_READERS.items() if name in sys.modules}
