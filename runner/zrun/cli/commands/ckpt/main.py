"""`zrun ckpt`: reads checkpoints directly from storage, without a coordinator, torch or unpickling."""

from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from zrun.cli.commands.ckpt import convert, retention
from zrun.cli.commands.ckpt.target import find_step, progress_bar, resolve_directory, select_checkpoint, where_argument
from zrun.cli.options import json_option
from zrun.cli.output import console
from zrun.client.disk_use import without_deleted
from zrun.client.lookup import find
from zrun.core.errors import Exit, NotFoundError, UsageError, ZrunError
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.decisions.views.decoding import decode_status
from zrun.formats.checkpoint import manifest, pins, pruning
from zrun.formats.checkpoint.manifest import CheckpointInfo

_MANIFEST_KEYS = ("bytes", "world_size", "strategy", "attempt", "batch", "job", "saved_at")


@click.group()
def ckpt() -> None:
    """Manage and convert the checkpoints of a JOB, or in a DIR (a path or an s3:// URL)."""


ckpt.add_command(retention.pin)
ckpt.add_command(retention.unpin)
ckpt.add_command(retention.prune)
ckpt.add_command(convert.import_)


@ckpt.command("ls")
@where_argument
@json_option
def ls(where: str | None, as_json: bool) -> int:
    """List checkpoints and their state, newest first.

    Jobs resume only from complete checkpoints.

    \b
    complete:  all files exist and have the right size (`verify` checks their contents)
    partial:   still being written, or never finished
    corrupt:   a file is missing, has the wrong size or failed verification
    overtaken: written by an attempt that had already been replaced
    """  # noqa: D301 - click needs a real backspace character
    directory = resolve_directory(where)
    rows = [*_list_unfinished(directory), *_rows(directory)]
    if as_json:
        console.put_json(rows)
    elif not rows:
        console.say(f"zrun: no checkpoint in {directory}")
    else:
        head = ["step", "state", "marks", "size", "ranks", "strategy", "attempt", "saved", "reason"]
        cells = [
            [
                str(r["step"]),
                r["state"],
                ",".join(mark.replace("_", "-") for mark in ("pinned", "being_read") if r[mark]) or "-",
                console.size(r["bytes"]),
                str(r["world_size"] or "-"),
                r["strategy"] or "-",
                str(r["attempt"] or "-"),
                r["saved_at"] or "-",
                r["reason"],
            ]
            for r in rows
        ]
        console.put(console.table(head, cells))
    with suppress(ZrunError):  # `where` may be a directory instead of a job
        job = find(where)
        if own := decode_status(without_deleted(job.verdict_json(), job.folder))["script_checkpoint"]:
            console.say(f"zrun: the script's own newest checkpoint is of step {own['step']}: {own['path']}")
    return 0


@ckpt.command("verify", short_help="Verify checksums; exit 1 if a checkpoint is corrupt.")
@where_argument
@click.option("--step", type=int, help="Verify only this step (default: all).")
@json_option
def verify(where: str | None, step: int | None, as_json: bool) -> int:
    """Check every byte against the checksums in the manifest; exit 1 if a checkpoint is corrupt.

    Uses all cores. A corrupt checkpoint is marked, so that no job resumes from it and `prune` does not count it as the
    last valid one.
    """
    from zrun.formats.checkpoint import verify as checking

    directory = resolve_directory(where)
    found = manifest.scan(directory)
    chosen = found if step is None else [find_step(directory, found, step)]
    if not chosen:
        raise NotFoundError(f"no checkpoint in {directory}")
    results: list[dict[str, Any]] = []
    with progress_bar("verifying", sum(f.manifest.bytes for f in chosen if f.manifest)) as advance:
        for one in chosen:
            result = checking.verify(one.path, advance)
            problems = result.problems
            if result.ok or result.damage:
                _record_verification(one, result.damage)
            results.append({**to_row(one), "ok": not problems, "problems": problems})
    if as_json:
        console.put_json(results)
    for row in results if not as_json else ():
        console.put(f"{row['path']}: " + ("ok" if row["ok"] else "; ".join(row["problems"])))
        if row["omitted_bytes"]:
            size = console.size(row["omitted_bytes"])
            console.say(f"zrun: it omits {size} of frozen weights, which only a resume or an export can check")
    return Exit.DONE if all(row["ok"] for row in results) else Exit.OWN_FAILURE


@ckpt.command("export", short_help="Export for Transformers, torch or DCP, or as raw tensors.")
@where_argument
@click.option(
    "--to", "to", metavar="FOLDER", type=click.Path(path_type=Path), help="Output directory (default: ./NAME-step-N)."
)
@click.option("--step", type=int, help="Step to export (default: the newest complete checkpoint).")
@click.option("--consolidate", is_flag=True, help="Write a single file instead of one per component.")
@click.option("--model", "only_model", is_flag=True, help="Export only the model.")
@click.option("--format", "kind", type=click.Choice(["hf", "torch", "dcp"]), help="The reader to write for.")
@click.option("--component", metavar="NAME", help="With --format: export only this, such as extra:ema.")
@click.option("--config", metavar="PATH", help="With --format hf: a config.json to use instead of the saved one.")
@json_option
def export(
    where: str | None,
    to: Path | None,
    step: int | None,
    consolidate: bool,
    only_model: bool,
    kind: str | None,
    component: str | None,
    config: str | None,
    as_json: bool,
) -> int:
    """Export a checkpoint, unsharded. Checksums are verified, and the output directory is created atomically.

    \b
    --format hf:    a model directory for from_pretrained
    --format torch: model.pt, optimizer.pt, … for load_state_dict
    --format dcp:   a directory for torch.distributed.checkpoint.load

    Without --format, tensors are named as in the manifest (model/layer.weight). There is one file per component
    (model.safetensors, optimizer.safetensors, …), or checkpoint.safetensors with --consolidate. Non-tensor values go to
    values.json.
    """  # noqa: D301 - click needs a real backspace character
    from zrun.formats.checkpoint import export as exporting

    if kind and consolidate:
        raise UsageError("--consolidate cannot be combined with --format")
    if component and (only_model or not kind):
        raise UsageError("--component requires --format, and cannot be combined with --model")
    if config and kind != "hf":
        raise UsageError("--config requires --format hf")
    directory = resolve_directory(where)
    one = select_checkpoint(directory, where, step)
    if one.manifest is None or one.state != "complete":
        raise NotFoundError(f"the checkpoint of step {one.step} is {one.state}: {one.reason}")
    target = to or Path(f"{one.manifest.name}-{one.path.name}")
    if kind:
        options = {"kind": kind, "only_model": only_model, "component": component, "config": config}
        convert.export(one.path, target, options, as_json=as_json)
        return Exit.DONE
    with progress_bar("exporting", exporting.export_bytes(one.manifest, only_model=only_model)) as advance:
        done = exporting.export(one.path, target, consolidate=consolidate, only_model=only_model, on_bytes=advance)
    if as_json:
        console.put_json({**asdict(done), "folder": str(done.folder.absolute())})
    for file, size in done.files.items() if not as_json else ():
        console.put(f"{done.folder / file}  {console.size(size)}")
    if done.left_out:
        console.say(f"zrun: skipped rank-local tensor shards: {', '.join(done.left_out)}")
    if done.omitted:
        console.say(
            f"zrun: {len(done.omitted)} frozen tensors were not exported, because the checkpoint has only their "
            "checksums. --format torch adds them from the base model's files or from zrun's copy"
        )
    return Exit.DONE


def _record_verification(one: CheckpointInfo, problems: list[str]) -> None:
    if one.manifest is None:
        return
    try:
        if problems and one.state == "complete":
            manifest.mark_damaged(one.path, one.manifest, problems[0])
        elif not problems:
            manifest.unmark_damaged(one.path, one.step)
    except OSError as error:
        console.say(f"zrun: {one.path.name} could not be marked: {error.strerror or error}")


def _rows(directory: StoragePath) -> list[dict[str, Any]]:
    found = manifest.scan(directory)
    pinned = pins.pinned(directory, found)
    store = get_storage(directory)
    return [
        {
            **to_row(one),
            "pinned": one.step in pinned,
            "being_read": one.manifest is not None and store.being_read(one.path),
        }
        for one in found
    ]


def _list_unfinished(directory: StoragePath) -> list[dict[str, Any]]:
    """List the temporary directories of unfinished saves, which are never loaded but use space."""
    now = datetime.now(UTC).timestamp()
    young = {left.path: left for left in pruning.leftovers(directory, now)}
    rows = []
    for path, step, attempt in reversed(pruning.unfinished(directory)):
        left = young[path]
        reason = f"{left.what}; last written {console.format_duration(left.age_s)} ago"
        rows.append(
            {
                **to_row(CheckpointInfo(path, step, "partial", reason)),
                "bytes": left.bytes,
                "attempt": attempt,
                "pinned": False,
                "being_read": False,
            }
        )
    return rows


def to_row(found: CheckpointInfo) -> dict[str, Any]:
    """One checkpoint as `--json` shows it."""
    omitted = found.manifest.omitted if found.manifest is not None else None
    return {
        "step": found.step,
        "state": found.state,
        "reason": found.reason,
        "path": str(found.path),
        "tier": "disk",
        **{key: getattr(found.manifest, key, None) for key in _MANIFEST_KEYS},
        "omitted_bytes": omitted.bytes if omitted is not None else 0,
    }
