"""`zrun rm` and `zrun clean`: delete the run directories of finished jobs."""

import math
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from zrun.cli.housekeeping import code_copies
from zrun.cli.housekeeping.forgetting import StillNeededError, forget_run
from zrun.cli.housekeeping.only_copies import find_final_weights, find_only_copies
from zrun.cli.housekeeping.removal import (
    Removal,
    find_obstacle,
    list_needed_places,
    list_registered_runs,
    list_unregistered_runs,
    plan_copy_removal,
    plan_removal,
)
from zrun.cli.options import complete_job, json_option, parse_age
from zrun.cli.output import console
from zrun.client import credential_store, registry, slurm_queue, slurm_record
from zrun.client.lookup import find
from zrun.core.errors import Exit, UsageError
from zrun.core.run_dir import RunFolder
from zrun.core.states import FINAL, JobState
from zrun.core.storage import reads
from zrun.launch import command_record
from zrun.launch.runs import launch_lock

_dry_run_option = click.option("--dry-run", is_flag=True, help="Only show what would be deleted.")
_yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")


@click.command("rm")
@click.argument("jobs", metavar="JOB...", nargs=-1, required=True, shell_complete=complete_job)
@click.option("--unfinished", is_flag=True, help="Also delete a run that was interrupted and shows no sign of life.")
@_dry_run_option
@_yes_option
@json_option
def rm(jobs: tuple[str, ...], unfinished: bool, dry_run: bool, yes: bool, as_json: bool) -> int:
    """Delete finished runs, with their logs and checkpoints. Asks first on a terminal.

    Pinned checkpoints stay, as do a copy of the code in which the job has created files, and all else outside the run.
    """
    # An empty argument, as from an unset shell variable, must not select the default job. "-" matches none.
    targets = [find(job or "-") for job in jobs]
    for target in targets:
        target.check_chosen()
    coordinators = {target.job: target.coordinator for target in targets}
    absent = dict.fromkeys(target.job for target in targets if target.folder is None and target.coordinator)
    folders = dict.fromkeys(target.local_folder() for target in targets if target.job not in absent)
    kept_runs = [folder for folder in (*list_registered_runs(), *list_unregistered_runs()) if folder not in folders]
    needed_places = list_needed_places(kept_runs)
    for folder in folders:
        if obstacle := find_obstacle(folder, needed_places, unfinished=unfinished):
            hint = f"stop it with `zrun stop {folder.job}`"
            # Suggest --unfinished only if the run's own state would then allow the deletion.
            if not find_obstacle(folder, {}, unfinished=True):
                hint += ", or pass --unfinished if it was interrupted"
            # An obstacle such as "it is still running" is about the run's own state. The hint fits no other kind.
            raise UsageError(f"{folder.job} cannot be deleted: {obstacle}", hint if obstacle.startswith("it ") else "")

    ask = not yes and sys.stdin.isatty()
    return _remove(
        [*folders], [*absent], kept_runs, coordinators, unfinished=unfinished, dry_run=dry_run, ask=ask, as_json=as_json
    )


@click.command("clean")
@click.option("--older-than", metavar="AGE", required=True, help="Delete runs that ended this long ago, such as 30d.")
@click.option("--preempted", is_flag=True, help="Also delete preempted runs, which the same command would resume.")
@_dry_run_option
@_yes_option
@json_option
def clean(older_than: str, preempted: bool, dry_run: bool, yes: bool, as_json: bool) -> int:
    """Delete old finished runs of all your projects, after showing them and asking.

    Pinned checkpoints stay, as do runs with the only copy of a finished training, and everything outside the runs.
    """
    cutoff = time.time() - parse_age(older_than)
    states = FINAL if preempted else FINAL - {JobState.PREEMPTED}
    registered = list_registered_runs()
    old = [run for run in registered if _ended_at(run) <= cutoff and _state(run) in states]
    known = [*registered, *list_unregistered_runs()]

    old = _keep(old, {run: reason for run in old if (reason := _describe_final_weights(run))})

    # A run that is kept may use the checkpoints of another old one, so repeat until nothing changes.
    while obstacles := _find_obstacles(old, known):
        old = _keep(old, obstacles)

    kept_runs = _without(known, old)
    coordinators = {entry.job: entry.coordinator for entry in registry.list_runs()}
    runs_dirs = {Path.cwd() / "runs", *(entry.folder.parent for entry in registry.list_runs())}
    copies = _plan_abandoned_copies(runs_dirs, cutoff)
    return _remove(
        old, [], kept_runs, coordinators, copies=copies, unfinished=False, dry_run=dry_run, ask=not yes, as_json=as_json
    )


def _plan_abandoned_copies(runs_dirs: Iterable[Path], cutoff: float) -> list[Removal]:
    """Return the old copies of the code that have no run. Say why any other such copy stays."""
    try:
        removals = [plan_copy_removal(copy) for copy in code_copies.list_abandoned(runs_dirs, cutoff)]
    except OSError as error:
        raise _unreadable(error) from error
    for removal in removals:
        for path, reason in removal.kept_path_reasons.items():
            console.say(f"zrun: keeping {path}: {reason}")
    return [removal for removal in removals if removal.paths]


def _keep(old: list[RunFolder], reasons: dict[RunFolder, str]) -> list[RunFolder]:
    """Say why these runs stay, and return the other old ones."""
    for run, reason in reasons.items():
        console.say(f"zrun: keeping {run.job}: {reason}")
    return _without(old, reasons)


def _describe_final_weights(run: RunFolder) -> str:
    """Return why the run stays for the result of its training, or ""."""
    try:
        if (copy := code_copies.find_copy(run)) is not None and (reason := code_copies.explain_results(copy)):
            return reason
        weights = find_final_weights(run, plan_removal(run).paths)
    except OSError as error:
        raise _unreadable(error) from error
    if weights is None:
        return ""
    return f"{weights.path} may be the only copy of its finished training; `zrun rm {run.job}` deletes it"


def _unreadable(error: OSError) -> UsageError:
    return UsageError(f"{error.filename} cannot be read: {error.strerror}; nothing was deleted")


def _find_obstacles(old: list[RunFolder], known: list[RunFolder]) -> dict[RunFolder, str]:
    """Map each of the `old` runs that must not be deleted to the reason."""
    needed_places = list_needed_places(_without(known, old))
    return {run: obstacle for run in old if (obstacle := find_obstacle(run, needed_places))}


def _without(runs: list[RunFolder], left_out: Iterable[RunFolder]) -> list[RunFolder]:
    unwanted = set(left_out)
    return [run for run in runs if run not in unwanted]


def _state(folder: RunFolder) -> str:
    return slurm_queue.state_of(folder) or "UNKNOWN"


def _ended_at(folder: RunFolder) -> float:
    """Return when the run ended. One that was cancelled in Slurm's queue may have no verdict, or an old one."""
    files = (folder.verdict_file, slurm_record.locate(folder))
    return max((file.stat().st_mtime for file in files if reads.exists(file)), default=math.inf)


def _remove(
    folders: Sequence[RunFolder],
    absent: Sequence[str],
    others: list[RunFolder],
    coordinators: Mapping[str, str],
    *,
    copies: Sequence[Removal] = (),
    unfinished: bool,
    dry_run: bool,
    ask: bool,
    as_json: bool,
) -> int:
    """Show what deleting `folders` means, and delete them once confirmed. `others` are the runs that stay.

    The `absent` jobs have no directory here, and are only forgotten. `coordinators` has the standing ones, by job.
    `copies` are the copies of the code that have no run.
    """
    try:
        rows = {folder: _describe(plan_removal(folder)) for folder in folders}
    except OSError as error:
        raise _unreadable(error) from error
    absent_rows = [_describe_absent(job) for job in absent]
    copy_rows = [_describe_copy(removal) for removal in copies]
    all_rows = [*rows.values(), *absent_rows, *copy_rows]
    _show(all_rows, as_json=as_json)

    errors: list[str] = []
    silent: set[str] = set()
    if all_rows and not dry_run and (not ask or _confirm()):
        needed_places = list_needed_places(others)  # these too may have changed during the question
        for folder, row in rows.items():
            address = coordinators.get(folder.job, "")
            is_of_cluster = bool(address) or reads.exists(folder.environment_file)
            with launch_lock(folder.root.parent):  # it may have been resumed or pinned during the question
                obstacle = find_obstacle(folder, needed_places, unfinished=unfinished)
                if not obstacle:
                    # The record beside the checkpoints must not lead a later command to the deleted run.
                    command_record.withdraw(folder)
                problems = [f"{folder.job}: {obstacle}"] if obstacle else plan_removal(folder).execute()
            row["deleted"] = not problems
            _forget_credentials(folder)
            errors += problems[:5]  # a few examples per run are enough to show
            if is_of_cluster and not reads.exists(folder.root):  # a run that keeps a checkpoint stays listed
                try:
                    _warn(forget_run(folder.job, folder, address, silent, was_deleted=True))
                except StillNeededError as error:
                    _warn(f"the coordinator keeps {folder.job}: {error}")
        for row in absent_rows:
            problems = _forget_absent(row["job"], coordinators[row["job"]], silent)
            row["deleted"] = not problems
            errors += problems
        errors += [problem for row in copy_rows for problem in _remove_copy(row)]
        console.say(f"zrun: freed {console.size(sum(row['bytes'] for row in all_rows if row['deleted']))}")

    for error_text in errors:
        console.say(f"zrun: not deleted: {error_text}", "red")
    if as_json:
        console.put_json(all_rows)
    return Exit.OWN_FAILURE if errors else Exit.DONE


def _remove_copy(row: dict[str, Any]) -> list[str]:
    """Return the errors. The copy may have come into use during the question."""
    removal = plan_copy_removal(Path(row["dir"]))
    problems = removal.execute() if removal.paths else [f"{row['dir']}: it is in use"]
    row["deleted"] = not problems
    return problems[:5]


def _describe_copy(removal: Removal) -> dict[str, Any]:
    folder = removal.folder
    return _describe_absent(folder.job) | {"state": "CODE", "dir": str(folder.root), "bytes": removal.freed_bytes}


def _forget_credentials(folder: RunFolder) -> None:
    """Delete them once the run is gone. The deleted directory may have been a copy of the registered one."""
    if credential_store.read(folder.job):
        registered = (RunFolder(entry.folder) for entry in registry.list_runs() if entry.job == folder.job)
        if not any(reads.may_exist(run.spec_json) for run in (folder, *registered)):
            credential_store.forget(folder.job)


def _forget_absent(job: str, address: str, silent: set[str]) -> list[str]:
    """Return the errors."""
    folder = next((RunFolder(entry.folder) for entry in registry.list_runs() if entry.job == job), None)
    try:
        _warn(forget_run(job, folder, address, silent, was_deleted=False))
    except StillNeededError as error:
        return [f"{job}: {error}; {error.hint}"]
    return []


def _warn(text: str) -> None:
    if text:
        console.say(f"zrun: warning: {text}", "yellow")


def _describe_absent(job: str) -> dict[str, Any]:
    return {"job": job, "state": "UNKNOWN", "dir": "", "bytes": 0, "kept": [], "only_copies": [], "deleted": False}


def _describe(removal: Removal) -> dict[str, Any]:
    """Return a run as `--json` shows it. `only_copies` is saved work that may exist nowhere else."""
    folder = removal.folder
    only_copies = find_only_copies(folder, removal.paths)
    return {
        "job": folder.job,
        "state": _state(folder),
        "dir": str(folder.root),
        "bytes": removal.freed_bytes,
        "kept": [{"path": str(path), "reason": obstacle} for path, obstacle in removal.kept_path_reasons.items()],
        "only_copies": [asdict(only_copy) | {"path": str(only_copy.path)} for only_copy in only_copies],
        "deleted": False,
    }


def _show(rows: list[dict[str, Any]], *, as_json: bool) -> None:
    if not rows:
        console.say("zrun: no run to delete")
        return
    cells = [[row["job"], row["state"], console.size(row["bytes"]), row["dir"] or "none here"] for row in rows]
    show = console.say if as_json else console.put
    show(console.table(["job", "state", "size", "directory"], cells))
    for kept in (kept for row in rows for kept in row["kept"]):
        console.say(f"zrun: keeping {kept['path']}: {kept['reason']}")
    for row in rows:
        for only_copy in row["only_copies"]:
            console.say(f"zrun: warning: {_warning(row['job'], only_copy)}", "yellow")
    console.say(f"zrun: deleting these frees {console.size(sum(row['bytes'] for row in rows))}")


def _warning(job: str, only_copy: dict[str, Any]) -> str:
    path = only_copy["path"]
    size = console.size(only_copy["bytes"])
    if only_copy["kind"] == "preserved":
        files = "1 file" if only_copy["files"] == 1 else f"{only_copy['files']} files"
        return f"this deletes {path} ({files}, {size}), which may hold the only copy of what the script saved"
    step = only_copy["step"]
    return (
        f"this deletes the checkpoint of step {step} in {path} ({size}), which may be the only copy of the "
        f"training of {job}; `zrun ckpt pin {step} {job}` keeps it from being deleted"
    )


def _confirm() -> bool:
    if not sys.stdin.isatty():
        raise UsageError("nothing was deleted, because there is no terminal to confirm on", "pass --yes")
    return click.confirm("Delete them?", err=True)
