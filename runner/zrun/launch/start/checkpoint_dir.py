"""Refuses a launch whose `checkpoint.dir` is unreachable, or belongs to another run."""

import json
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from zrun.client.stored import read_state
from zrun.core import env
from zrun.core.errors import UsageError
from zrun.core.ids import JOB_ID
from zrun.core.interpreters import own_command
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL
from zrun.core.storage.path import ObjectPath, parse_location
from zrun.formats.checkpoint.directory import claim_file, claimed_by, scan
from zrun.formats.checkpoint.probe import parse_result
from zrun.launch import holders

if TYPE_CHECKING:
    from zrun.spec.job import Checkpoint

_STORE_WAIT_S: Final = 120.0


def check_checkpoints(
    checkpoint: "Checkpoint",
    name: str,
    job: str | None,
    *,
    fresh: bool,
    variables: Mapping[str, str] | None = None,
    advise: Callable[[str], str] | None = None,
) -> None:
    """Validate an external checkpoint directory before launch, sooner than the ranks could.

    `job` is the id of the run being resumed, or None for a new one, and `name` is the name that a job's runs share.
    An object store is accessed with the job's `variables`, and not checked if they are None. `advise` says how to
    resume a given run, or returns "" if that is impossible.

    Raises UsageError if the store is unreachable or read-only, or if the directory contains another run's checkpoints
    and neither `fresh` nor a resume path is given.
    """
    directory = parse_location(checkpoint.dir)
    if isinstance(directory, Path) and not directory.is_absolute():
        # A relative path lies inside the run's own directory, where no other run saves.
        return

    # *Foreign* checkpoints are those of other runs. A `resume` other than these two words is a path.
    allows_foreign = fresh or checkpoint.resume not in {"auto", "never"}
    # A store is scanned in any case, because that also checks the access to it.
    if isinstance(directory, ObjectPath):
        checkpoints = _scan_store(directory, variables) if variables is not None else []
    else:
        checkpoints = [] if allows_foreign else _scan_directory(directory)
    if allows_foreign:
        return

    foreign = [save for save in checkpoints if save["job"] != job]
    other_names = sorted({save["name"] for save in foreign if save["name"] != name})
    alternatives = (
        f"choose another directory, start from them with --set checkpoint.resume={directory}, or pass --fresh"
    )
    if other_names:
        raise UsageError(
            f"checkpoint.dir {directory} holds checkpoints of {', '.join(other_names)}, not of {name}", alternatives
        )
    # Any foreign checkpoint is now from another run of the same name. With `resume: never`, none would be loaded.
    if foreign and checkpoint.resume == "auto":
        newest_job = max(foreign, key=lambda save: str(save["saved_at"]))["job"]
        advice = advise(newest_job) if advise else f"resume that run with `zrun resume {newest_job}`"
        raise UsageError(
            f"checkpoint.dir {directory} holds checkpoints of {newest_job}, another run of {name}",
            ", or ".join(filter(None, (advice, alternatives))),
        )


def check_not_in_use(checkpoint: "Checkpoint", runs_dir: Path, job: str | None) -> None:
    """Raise UsageError if another run than `job` has claimed the directory and is live. `--fresh` is no exception."""
    directory = parse_location(checkpoint.dir)
    if not (isinstance(directory, Path) and directory.is_absolute()):
        return
    owner = _read_owner(directory)
    if not owner or owner == job:
        return
    # If the owner's run directory is elsewhere, only its lease among the checkpoints shows it.
    folder = RunFolder(runs_dir / owner)
    if read_state(folder) in FINAL:
        return
    holders.wait_until_known(folder, checkpoint.dir)
    if holders.is_in_use(folder, checkpoint.dir):
        raise UsageError(
            f"checkpoint.dir {directory} is in use by {owner}, which is live",
            f"choose another directory, or stop that job with `zrun stop {owner}`",
        )


def _read_owner(directory: Path) -> str:
    """Return the run with the newest claim, or ""."""
    try:
        owner = str(json.loads(Path(str(claim_file(directory, max(claimed_by(directory))))).read_bytes())["job"])
    except (OSError, ValueError, KeyError, TypeError):
        return ""  # there is no claim, or the ranks report it
    return owner if JOB_ID.fullmatch(owner) else ""


def _scan_directory(directory: Path) -> list[dict[str, Any]]:
    try:
        checkpoints = scan(directory, tensors=False)
    except OSError as error:
        raise UsageError(f"checkpoint.dir {directory} cannot be read: {error.strerror}") from error
    manifests = [save.manifest for save in checkpoints if save.manifest]
    return [{"job": saved.job, "name": saved.name, "saved_at": saved.saved_at} for saved in manifests]


def _scan_store(place: ObjectPath, variables: Mapping[str, str]) -> list[dict[str, Any]]:
    """Return {job, name, saved_at} for each checkpoint. Raises UsageError unless the store is reachable and writable.

    A subprocess checks it with the job's variables, which select the endpoint and credentials.
    """
    try:
        probe = subprocess.run(
            [*own_command("zrun.formats.checkpoint.probe"), "scan", str(place)],
            env={**env.snapshot(), **variables},
            capture_output=True,
            text=True,
            timeout=_STORE_WAIT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise UsageError(
            f"checkpoint.dir {place} did not answer within {_STORE_WAIT_S:.0f} s", "check the network and its address"
        ) from None

    answer = parse_result(probe.stdout, probe.stderr)
    if "error" in answer:
        raise UsageError(f"checkpoint.dir {place}: {answer['error']}", str(answer["hint"]))
    # `made` is the probe's result.
    return list(answer["made"])
