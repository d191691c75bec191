"""`zrun ckpt pin|unpin|prune`: checkpoint retention, using the same policy as the ranks.

`prune` deletes the checkpoints that the policy does not keep, and *leftovers*, the files of failed saves. A leftover is
deleted by age, unless it holds files that zrun has not written.
"""

import time
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import click

from zrun.cli.commands.ckpt.target import find_step, progress_bar, read_retention, resolve_directory, where_argument
from zrun.cli.housekeeping import removal
from zrun.cli.options import json_option, parse_age
from zrun.cli.output import console
from zrun.core.errors import Exit, UsageError
from zrun.core.storage.path import StoragePath, parse_location
from zrun.core.strings.formatting import current_timestamp
from zrun.formats.checkpoint import drafts, pins, pruning
from zrun.formats.checkpoint.added_files import find_added
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.leftovers import Leftover, list_leftovers
from zrun.formats.checkpoint.retention import RetentionDecision, RetentionPolicy


@click.command("pin")
@click.argument("step", type=int)
@where_argument
@json_option
def pin(step: int, where: str | None, as_json: bool) -> int:
    """Protect the checkpoint of STEP from deletion by the job and by `prune`."""
    directory = resolve_directory(where, changes=True)
    checkpoint = find_step(directory, scan(directory, tensors=False), step)
    if checkpoint.state != "complete":
        raise UsageError(
            f"the checkpoint of step {step} is {checkpoint.state}: {checkpoint.reason}",
            "only complete checkpoints can be pinned",
        )
    pins.pin(directory, checkpoint, current_timestamp())
    report = {"step": step, "path": str(checkpoint.path), "pinned": True}
    if as_json:
        console.put_json(report)
    else:
        console.put(f"pinned {checkpoint.path}")
    return Exit.DONE


@click.command("unpin")
@click.argument("step", type=int)
@where_argument
@json_option
def unpin(step: int, where: str | None, as_json: bool) -> int:
    """Make the checkpoint of STEP subject to the retention policy again."""
    directory = resolve_directory(where, changes=True)
    if not pins.unpin(directory, step):
        raise UsageError(
            f"step {step} is not pinned in {directory}",
            f"`zrun ckpt ls {directory}` shows which checkpoints are pinned",
        )
    report = {"step": step, "directory": str(directory), "pinned": False}
    if as_json:
        console.put_json(report)
    else:
        console.put(f"unpinned step {step}; the next prune may delete it")
    return Exit.DONE


@click.command("prune", short_help="Delete old checkpoints and files left by failed saves.")
@where_argument
@click.option("--dry-run", is_flag=True, help="Show what would be deleted or kept, and why.")
@click.option(
    "--last", type=click.IntRange(min=1), help="Keep the newest N checkpoints (default: the job's checkpoint.keep)."
)
@click.option(
    "--every", type=click.IntRange(min=1), help="Also keep checkpoints whose step is a multiple of this number."
)
@click.option(
    "--older-than",
    default="1d",
    show_default=True,
    metavar="AGE",
    help="Delete files left by failed saves once they have been unmodified for this long.",
)
@click.option("--damaged", is_flag=True, help="Also delete partial, corrupt, overtaken and set-aside checkpoints.")
@json_option
def prune(
    where: str | None, dry_run: bool, last: int | None, every: int | None, older_than: str, damaged: bool, as_json: bool
) -> int:
    """Delete checkpoints according to the job's retention policy (checkpoint.keep).

    The last valid checkpoint is never deleted, nor is one that is pinned, is being read, is needed by another run, or
    has files that zrun has not written. Unfinished saves and other leftover files are deleted by age.
    """
    age_s = parse_age(older_than)
    directory = resolve_directory(where, changes=not dry_run)
    decisions = pruning.plan_pruning(
        directory, scan(directory, tensors=False), _resolve_policy(where, last, every), damaged_too=damaged
    )
    decisions = _keep_needed(directory, [*decisions, *pruning.plan_set_aside(directory, may_delete=damaged)])

    # A *draft* is a save that is not committed yet. If it has all its parts, it is the job's newest state and must
    # stay, because the next attempt commits it.
    finished_drafts = {draft.folder for draft, _ in drafts.find_finished(directory)}
    leftovers = [
        leftover for leftover in list_leftovers(directory, time.time()) if leftover.path not in finished_drafts
    ]
    old_leftovers = [leftover for leftover in leftovers if leftover.age_s >= age_s and not find_added(leftover.path)]

    # A dry run reports the planned deletions, and a real run those that have succeeded.
    deleted_paths = {decision.checkpoint_info.path for decision in decisions if not decision.keep}
    deleted_paths |= {leftover.path for leftover in old_leftovers}
    errors: dict[StoragePath, str] = {}
    if not dry_run:
        deleted_paths, errors = _delete(directory, decisions, old_leftovers)

    rows = [_checkpoint_row(decision, deleted_paths, errors) for decision in decisions]
    rows += [
        _leftover_row(leftover, deleted_paths, "" if leftover.age_s >= age_s else f", younger than {older_than}")
        for leftover in leftovers
    ]
    if as_json:
        console.put_json({"directory": str(directory), "dry_run": dry_run, "rows": rows})
    else:
        _show(directory, rows, dry_run=dry_run)
    for path, text in errors.items():
        console.say(f"zrun: {path} {text}", "red")
    return Exit.OWN_FAILURE if errors else Exit.DONE


def _keep_needed(directory: StoragePath, decisions: list[RetentionDecision]) -> list[RetentionDecision]:
    """Spare the checkpoints for which `zrun rm` would refuse to delete their run."""
    if all(decision.keep for decision in decisions):
        return decisions
    needed_places = removal.list_needed_places([*removal.list_registered_runs(), *removal.list_unregistered_runs()])
    checked = []
    for decision in decisions:
        path = decision.checkpoint_info.path
        # A run may have been started from it before it was set aside.
        reason = "" if decision.keep else removal.find_dependent([path, directory / path.name], needed_places)
        checked.append(replace(decision, keep=True, reason=reason) if reason else decision)
    return checked


def _resolve_policy(where: str | None, last: int | None, every: int | None) -> RetentionPolicy:
    """Return the job's retention policy with options applied. `--last` replaces the policy entirely."""
    if last is not None:
        return RetentionPolicy(last, every)
    from zrun.spec.job import Keep

    job_policy = read_retention(where)
    if job_policy is None:
        raise UsageError(
            "no retention policy: this directory does not belong to a known run",
            "specify how many checkpoints to keep, for example --last 3",
        )

    defaults = Keep()
    every_steps = every or job_policy.get("every_steps", defaults.every_steps)
    return RetentionPolicy(job_policy.get("last", defaults.last), every_steps)


def _delete(
    directory: StoragePath, decisions: list[RetentionDecision], old_leftovers: list[Leftover]
) -> tuple[set[StoragePath], dict[StoragePath, str]]:
    """Return the deleted paths and the error messages. A failure does not stop the other deletions."""
    deleted_paths: set[StoragePath] = set()
    errors: dict[StoragePath, str] = {}
    # Each entry has a path, its size, and a function that deletes it and returns whether it has.
    deletions: list[tuple[StoragePath, int, Callable[[], object]]] = [  # the oldest first
        (decision.checkpoint_info.path, _bytes(decision), partial(pruning.delete, directory, [decision]))
        for decision in reversed(decisions)
        if not decision.keep
    ]
    deletions += [
        (leftover.path, leftover.bytes, partial(pruning.delete_leftover, directory, leftover))
        for leftover in old_leftovers
    ]

    with progress_bar("deleting", sum(size for _, size, _ in deletions)) as advance:
        for path, size, delete in deletions:
            try:
                if delete():
                    deleted_paths.add(path)
                    advance(size)
            except OSError as error:
                errors[path] = f"could not be deleted: {error.strerror or error}"
    return deleted_paths, errors


def _bytes(decision: RetentionDecision) -> int:
    return decision.checkpoint_info.manifest.bytes if decision.checkpoint_info.manifest else 0


def _checkpoint_row(
    decision: RetentionDecision, deleted_paths: set[StoragePath], errors: dict[StoragePath, str]
) -> dict[str, Any]:
    reason = decision.reason
    if not decision.keep and decision.checkpoint_info.path not in deleted_paths:
        # The deletion has either failed, or was skipped because a process is reading the checkpoint.
        reason = errors.get(decision.checkpoint_info.path, "being read")
    return {
        "step": decision.checkpoint_info.step,
        "path": str(decision.checkpoint_info.path),
        "deleted": decision.checkpoint_info.path in deleted_paths,
        "bytes": _bytes(decision),
        "reason": reason,
    }


def _leftover_row(leftover: Leftover, deleted_paths: set[StoragePath], age_note: str) -> dict[str, Any]:
    return {
        **asdict(leftover),
        "step": None,
        "path": str(leftover.path),
        "deleted": leftover.path in deleted_paths,
        "reason": f"{leftover.what}; last written {console.format_duration(leftover.age_s)} ago{age_note}",
    }


def _show(directory: StoragePath, rows: list[dict[str, Any]], *, dry_run: bool) -> None:
    if not rows:
        console.say(f"zrun: no checkpoint in {directory}")
        return
    verb = "would delete" if dry_run else "deleted"
    cells = [
        [
            verb if row["deleted"] else "kept",
            parse_location(row["path"]).name,
            console.size(row["bytes"]),
            row["reason"],
        ]
        for row in rows
    ]
    console.put(console.table(["", "what", "size", "why"], cells))
    freed = sum(row["bytes"] for row in rows if row["deleted"])
    console.say(f"zrun: {console.size(freed)} {'would be freed' if dry_run else 'freed'}")
