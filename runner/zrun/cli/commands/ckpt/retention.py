"""`zrun ckpt pin|unpin|prune`: checkpoint retention, using the same policy as the ranks."""

import time
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import Any

import click

from zrun.cli.commands.ckpt.target import find_step, progress_bar, read_retention, resolve_directory, where_argument
from zrun.cli.options import json_option, parse_duration
from zrun.cli.output import console
from zrun.core.errors import Exit, UsageError
from zrun.core.storage.path import StoragePath, parse_location
from zrun.core.strings.formatting import current_timestamp
from zrun.formats.checkpoint import drafts, manifest, pins, pruning
from zrun.formats.checkpoint.added_files import find_added
from zrun.formats.checkpoint.pruning import Leftover
from zrun.formats.checkpoint.retention import RetentionDecision, RetentionPolicy


@click.command("pin")
@click.argument("step", type=int)
@where_argument
@json_option
def pin(step: int, where: str | None, as_json: bool) -> int:
    """Protect the checkpoint of STEP from deletion by the job and by `prune`."""
    directory = resolve_directory(where)
    one = find_step(directory, manifest.scan(directory, tensors=False), step)
    if one.state != "complete":
        raise UsageError(
            f"the checkpoint of step {step} is {one.state}: {one.reason}", "only complete checkpoints can be pinned"
        )
    pins.pin(directory, one, current_timestamp())
    done = {"step": step, "path": str(one.path), "pinned": True}
    console.put_json(done) if as_json else console.put(f"pinned {one.path}")
    return Exit.DONE


@click.command("unpin")
@click.argument("step", type=int)
@where_argument
@json_option
def unpin(step: int, where: str | None, as_json: bool) -> int:
    """Make the checkpoint of STEP subject to the retention policy again."""
    directory = resolve_directory(where)
    if not pins.unpin(directory, step):
        raise UsageError(
            f"step {step} is not pinned in {directory}", "`zrun ckpt ls` shows which checkpoints are pinned"
        )
    done = {"step": step, "directory": str(directory), "pinned": False}
    console.put_json(done) if as_json else console.put(f"unpinned step {step}; the next prune may delete it")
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
@click.option("--damaged", is_flag=True, help="Also delete partial, corrupt and all overtaken checkpoints.")
@json_option
def prune(
    where: str | None, dry_run: bool, last: int | None, every: int | None, older_than: str, damaged: bool, as_json: bool
) -> int:
    """Delete checkpoints according to the job's retention policy (checkpoint.keep).

    The last valid checkpoint is never deleted, nor is one that is pinned, is being read, or has files that zrun has not
    written. Unfinished saves and other leftover files are deleted by age.
    """
    age_s = parse_duration(older_than)
    directory = resolve_directory(where)
    decided = pruning.plan_pruning(
        directory, manifest.scan(directory, tensors=False), _resolve_policy(where, last, every), damaged_too=damaged
    )
    # A draft that has all its parts is the job's newest state. Its next attempt commits it.
    finished = {draft.folder for draft, _ in drafts.find_finished(directory)}
    left = [leftover for leftover in pruning.leftovers(directory, time.time()) if leftover.path not in finished]
    old = [one for one in left if one.age_s >= age_s and not find_added(one.path)]
    gone = {fate.found.path for fate in decided if not fate.keep} | {one.path for one in old}
    failed: list[str] = []
    if not dry_run:
        gone, failed = _delete(directory, decided, old)
    rows = [_checkpoint_row(fate, gone) for fate in decided]
    rows += [_leftover_row(one, gone, "" if one.age_s >= age_s else f", younger than {older_than}") for one in left]
    if as_json:
        console.put_json({"directory": str(directory), "dry_run": dry_run, "rows": rows})
    else:
        _show(directory, rows, dry_run=dry_run)
    for text in failed:
        console.say(f"zrun: {text}", "red")
    return Exit.OWN_FAILURE if failed else Exit.DONE


def _resolve_policy(where: str | None, last: int | None, every: int | None) -> RetentionPolicy:
    """Return the job's retention policy with options applied. `--last` replaces the policy entirely."""
    if last is not None:
        return RetentionPolicy(last, every)
    from zrun.spec.job import Keep as Usual

    of_job = read_retention(where)
    if of_job is None:
        raise UsageError(
            "no retention policy: this directory does not belong to a known run",
            "specify how many checkpoints to keep, for example --last 3",
        )
    usual = Usual()
    keep = {"last": usual.last, "every_steps": usual.every_steps} | of_job
    return RetentionPolicy(keep["last"], every or keep["every_steps"])


def _delete(
    directory: StoragePath, decided: list[RetentionDecision], old: list[Leftover]
) -> tuple[set[StoragePath], list[str]]:
    """Return the deleted paths and the error messages. A failure does not stop the other deletions."""
    gone: set[StoragePath] = set()
    failed: list[str] = []
    doomed: list[tuple[StoragePath, int, Callable[[], object]]] = [  # the oldest first
        (f.found.path, _bytes(f), partial(pruning.delete, directory, [f])) for f in reversed(decided) if not f.keep
    ]
    doomed += [(one.path, one.bytes, partial(pruning.clear, directory, one)) for one in old]
    with progress_bar("deleting", sum(size for _, size, _ in doomed)) as advance:
        for path, size, delete in doomed:
            try:
                if delete():
                    gone.add(path)
                    advance(size)
            except OSError as error:
                failed.append(f"{path} could not be deleted: {error.strerror or error}")
    return gone, failed


def _bytes(fate: RetentionDecision) -> int:
    return fate.found.manifest.bytes if fate.found.manifest else 0


def _checkpoint_row(fate: RetentionDecision, gone: set[StoragePath]) -> dict[str, Any]:
    reason = fate.reason
    if not fate.keep and fate.found.path not in gone:
        reason = "being read"
    return {
        "step": fate.found.step,
        "path": str(fate.found.path),
        "deleted": fate.found.path in gone,
        "bytes": _bytes(fate),
        "reason": reason,
    }


def _leftover_row(one: Leftover, gone: set[StoragePath], young: str) -> dict[str, Any]:
    return {
        **asdict(one),
        "step": None,
        "path": str(one.path),
        "deleted": one.path in gone,
        "reason": f"{one.what}; last written {console.format_duration(one.age_s)} ago{young}",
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
