"""Refuses `zrun resume` for a run that is still live or has nothing left to do, and says what to do instead."""

import shlex
from contextlib import suppress

from zrun.client import slurm_queue
from zrun.client.lookup import Target, coordinator_responds
from zrun.client.stored import StoredSpec, read_state
from zrun.core.errors import UsageError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.storage import reads
from zrun.core.storage.path import parse_location
from zrun.formats.checkpoint.directory import scan
from zrun.launch import holders
from zrun.launch.supervisor import slurm_job


def check_resumable(target: Target, folder: RunFolder, stored: StoredSpec, *, rolls_back: bool) -> None:
    """Raise UsageError if the run cannot be resumed. `rolls_back` says that the user has given `--step`."""
    state = read_state(folder)
    if reads.exists(folder.environment_file) and state not in FINAL:  # it may well be training
        raise UsageError(f"{target.job} belongs to a standing coordinator", "name that with --coordinator URL")
    # Even if the state is final or the coordinator is gone, Slurm may be about to continue the run.
    if target.has_final_state() or not coordinator_responds(folder):
        check_not_held(target)
    if state == JobState.SUCCEEDED and not rolls_back:
        raise UsageError(f"{target.job} has SUCCEEDED; there is nothing to resume", _more_steps_hint(folder, stored))
    holders.wait_until_known(folder)
    if not target.has_final_state() and (holders.is_in_use(folder) or coordinator_responds(folder)):
        if rolls_back:
            hint = f"stop it first, with `zrun stop {target.job}`"
        else:
            hint = f"follow it with `zrun logs -f {target.job}`, or `zrun restart {target.job}`"
        raise UsageError(f"{target.job} is live ({state})", hint)


def check_not_held(target: Target) -> None:
    """Raise UsageError if a Slurm job may still continue the run, which is then *held*."""
    standing = slurm_queue.look_up(target.folder)
    if standing is None:
        return

    # A user's batch script may submit its successor before it ends, and that one must be able to take the run. So the
    # test is narrower inside an allocation.
    is_in_allocation = bool(slurm_job.from_env())
    is_held = standing.excludes_other_jobs if is_in_allocation else standing.may_continue_run
    if is_held:
        raise UsageError(f"{target.job} is live", target.resume_hint())


def _more_steps_hint(folder: RunFolder, spec: StoredSpec) -> str:
    """Explain how to train a succeeded job for more steps."""
    directory = parse_location(spec["checkpoint"]["dir"], folder.root)
    hint = f"{'the same command' if spec['torchrun'] else '`zrun launch`'} starts a new run"
    with suppress(OSError, ZrunError):
        # A fingerprint with `training` is of Trainer or Lightning, which ignore `checkpoint.resume`.
        if any(
            checkpoint.manifest and "training" not in checkpoint.manifest.fingerprint
            for checkpoint in scan(directory, tensors=False)
        ):
            more = f"--set checkpoint.resume={shlex.quote(str(directory))} --allow-changed total_steps"
            return f"{hint}; to train further from this one, add {more}"
    return f"{hint}; to train further, have the script load its own last checkpoint"
