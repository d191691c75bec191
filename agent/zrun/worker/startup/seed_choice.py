"""Chooses the start seed, which seeds.py gives a script before its first line. All ranks must choose the same.

The first of these applies:

1. The job's `seed`, unless that is 0.
2. The seed in the run's directory.
3. The seed of the checkpoint that the run continues, or 0 if only the script can make that readable.
4. 0, if the job sets that.
5. For srun's tasks, which begin as separate jobs, a seed that follows from their step. A line of a shell script gets
   that only if its WORLD_SIZE makes it a rank among the tasks.
6. 0, if the other ranks are separate jobs, with which this one has nothing else in common.
7. A seed that follows from the job's id, and from the attempt that restart_seeds.py has chosen.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.guard import Guard
from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.lenient_json import parse_object
from zrun.core.run_dir import RunFolder
from zrun.formats.checkpoint import start_seed
from zrun.watch.rank.context import RankContext

if TYPE_CHECKING:
    from zrun.formats.checkpoint.manifest import Manifest


class SeedChoice:
    """`own_job` is the job in which a task of srun has begun, if it has since joined the others in place."""

    def __init__(self, rank: RankContext, own_job: str = "", *, is_srun_task: bool = False) -> None:
        self._rank = rank
        # Read now, because a script may first use zrun's API after its task has joined the others.
        self._step = Guard("the seed of srun's tasks", rank.warn).call(_name_srun_step, rank) if is_srun_task else ""
        self._has_outside_ranks = rank.world_size == 1 and env.get("WORLD_SIZE") not in {"", "1"}
        self._has_joined = bool(own_job)
        self._own_seed = start_seed.derive(own_job or env.get(env.JOB))
        self._configured_seed = int(env.get(env.SEED) or rank.settings.seed)
        self.job_sets_seed = bool(self._configured_seed or rank.settings.seed_explicit)
        self._seed = 0

    @property
    def may_renew(self) -> bool:
        """Whether the seed is the job's own, so that nothing but its earlier attempts depends on it."""
        settings = self._rank.settings
        is_own = settings.has_own_seed and not (self.job_sets_seed or self._has_joined)
        return is_own and settings.resume in {"auto", "never"} and not settings.capture_loop

    def use_seed_of(self, attempt: int) -> None:
        if attempt > 1:
            self._own_seed = start_seed.derive(f"{env.get(env.JOB)}.{attempt}")

    def choose(self, *, is_for_api: bool) -> int:
        """Return the seed, and record it for the saves and for later attempts. Raises UnreadableError."""
        settings = self._rank.settings
        if self._configured_seed:
            self._seed = self._configured_seed
        elif not settings.has_own_seed:
            is_zero = self.job_sets_seed or (is_for_api and not settings.is_shell_line)
            self._seed = 0 if is_zero else self._own_seed
        elif (stored := self._read_stored(is_for_api=is_for_api)) is not None:
            self._seed = stored
        else:
            self._seed = self._find_seed(is_for_api=is_for_api)
            if env.of_rank("LOCAL_RANK", "0") == "0":
                self._store()
        self._publish()
        return self._seed

    def join(self) -> None:
        """Call once this task of srun has moved to the joined job, which has another directory."""
        self._has_joined = True
        self._publish()
        if self._rank.settings.has_own_seed:
            self._store()

    def _publish(self) -> None:
        if self._has_joined and self._seed == self._own_seed:
            env.drop(env.START_SEED)  # each task has another one, which a save cannot pass on
        else:
            env.put(env.START_SEED, str(self._seed))

    def _store(self) -> None:
        """Keep a seed whose source, such as a Slurm step or another run's checkpoint, may be gone at a restart."""
        default = self._configured_seed if self.job_sets_seed else self._own_seed
        if self._seed != default and (run_dir := env.get(env.RUN_DIR)):
            try:
                start_seed.write(RunFolder(Path(run_dir)), self._seed)
            except OSError as error:  # not fatal: each save has the seed too
                self._rank.warn(f"cannot record the run's seed: {error}")

    def _may_inherit(self, *, is_for_api: bool) -> bool:
        """Whether the run may have another seed than that of its id. Most unedited scripts need not look."""
        return is_for_api or self._rank.settings.resume not in {"auto", "never"}

    def _read_stored(self, *, is_for_api: bool) -> int | None:
        if request := env.get(env.REPLAY):
            return parse_object(request).get("start_seed")
        run_dir = env.get(env.RUN_DIR)
        if not (run_dir and self._may_inherit(is_for_api=is_for_api)):
            return None
        return start_seed.read(RunFolder(Path(run_dir)))

    def _find_seed(self, *, is_for_api: bool) -> int:
        if self._may_inherit(is_for_api=is_for_api) and not self._has_joined:
            with Guard("the choice of the run's seed", self._rank.warn):
                if (manifest := next(_continued_checkpoints(self._rank.settings.resume), None)) is not None:
                    return self._seed_of(manifest, is_for_api=is_for_api)
                if is_for_api and self._starts_from_unreadable():
                    return 0  # right up to 0.10.0, whose checkpoints have no seed for a Session to check
        if self.job_sets_seed:
            return 0
        if is_for_api and self._step:
            return start_seed.derive(self._step)
        if is_for_api and self._has_outside_ranks and not self._rank.settings.is_shell_line:
            return 0
        return self._own_seed

    def _starts_from_unreadable(self) -> bool:
        resume = self._rank.settings.resume
        if self._rank.attempt > 1 or resume in {"auto", "never"}:
            return False
        return next(_read_manifests(resume), None) is None

    def _seed_of(self, manifest: "Manifest", *, is_for_api: bool) -> int:
        """Return the start seed of a checkpoint's run. Up to 0.10.0, that has to be inferred."""
        if (seed := start_seed.find_in(manifest.values)) is not None:
            return seed
        if manifest.fingerprint["seed"] or self.job_sets_seed:
            return int(manifest.fingerprint["seed"])

        # A script that imports zrun got 0, unless it was a line of a shell script. A Session has recorded torch's seed,
        # which tells the two apart unless it is the script's own. The run is then taken to be started like this one.
        seed_of_job = start_seed.derive(manifest.job)
        torch_seed = manifest.values.get("session/record", {}).get("seed", 0)
        may_be_line = bool(torch_seed) or manifest.job == env.get(env.JOB)
        was_line = torch_seed == seed_of_job or (may_be_line and self._rank.settings.is_shell_line)
        return seed_of_job if was_line or not is_for_api else 0


def _name_srun_step(rank: RankContext) -> str:
    """Return a text that is equal in all of srun's tasks, or "" if this one keeps the seed of its job."""
    if rank.world_size > 1:
        return ""
    # The lines of a shell script may train an ensemble, or each draw samples, and must not become copies of each other.
    if rank.settings.is_shell_line and env.get("WORLD_SIZE") != env.get("SLURM_STEP_NUM_TASKS"):
        return ""

    line = 0
    if outer_folder := env.get(env.OUTER_COMMAND_DIR):  # each training of a shell script gets another seed
        shell = CommandFolder(Path(outer_folder))
        line = len(shell.notes("launches")) - len(shell.notes("withdrawn"))
    return f"{env.get('SLURM_JOB_ID')}.{env.get('SLURM_STEP_ID')}.{env.get('SLURM_RESTART_COUNT', '0')}.{line}"


def _continued_checkpoints(resume: str) -> Iterator["Manifest"]:
    """Yield the run's own checkpoints, and then those from which it starts, each newest first.

    A place that cannot be read is passed over, since the script may have yet to mount it, or to set its credentials.
    A Session checks the seed when it restores a state. An imported checkpoint has no seed, and is left out.
    """
    if resume == "never":
        return
    if directory := env.get(env.CHECKPOINT_DIR):
        own = (manifest for manifest in _read_manifests(directory) if manifest.job == env.get(env.JOB))
        yield from (manifest for manifest in own if "seed" in manifest.fingerprint)
    if resume != "auto":
        yield from (manifest for manifest in _read_manifests(resume) if "seed" in manifest.fingerprint)


def _read_manifests(location: str) -> Iterator["Manifest"]:
    """Read a checkpoint, or a folder of them."""
    # Only now: most ranks never get here, and all should start quickly.
    from zrun.core.storage.factory import get_storage
    from zrun.core.storage.path import parse_location
    from zrun.formats.checkpoint.directory import scan
    from zrun.formats.checkpoint.manifest import MANIFEST, read_outline

    place = parse_location(location)
    unreadable = (OSError, CheckpointError, UnicodeDecodeError)
    folders = []
    with suppress(*unreadable):
        if get_storage(place).exists(place / MANIFEST):
            folders = [place]
        else:
            folders = [save.path for save in scan(place, tensors=False) if save.state == "complete"]

    for folder in folders:
        try:
            manifest = read_outline(folder, tensors=False)  # a listing lacks the values, which have the seed
        except unreadable:
            continue
        yield manifest
