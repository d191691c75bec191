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
from zrun.client.stored import read_state
from zrun.core.errors import Exit, NotFoundError, UsageError, ZrunError
from zrun.core.states import JobState
from zrun.core.storage import reads
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.decisions.views.decoding import decode_status
from zrun.formats.checkpoint import drafts, pins
from zrun.formats.checkpoint.directory import CheckpointInfo, mark_damaged, scan, unmark_damaged
from zrun.formats.checkpoint.leftovers import list_leftovers, list_unfinished
from zrun.formats.checkpoint.manifest import read_outline
from zrun.migrations.input_records import read_inputs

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
    rows = [*_rows_of_unfinished_saves(directory), *_rows(directory)]
    if as_json:
        console.put_json(rows)
    elif not rows:
        console.say(f"zrun: no checkpoint in {directory}")
    else:
        head = ["step", "state", "marks", "size", "ranks", "strategy", "attempt", "saved", "reason"]
        cells = [
            [
                str(row["step"]),
                row["state"],
                ",".join(mark.replace("_", "-") for mark in ("pinned", "being_read") if row[mark]) or "-",
                console.size(row["bytes"]),
                str(row["world_size"] or "-"),
                row["strategy"] or "-",
                str(row["attempt"] or "-"),
                row["saved_at"] or "-",
                row["reason"],
            ]
            for row in rows
        ]
        console.put(console.table(head, cells))

    if own_save := _describe_own_save(where):
        console.say(f"zrun: {own_save}")
    return 0


def _describe_own_save(where: str | None) -> str:
    """Name the newest checkpoint that the job's script itself has written, if it still exists."""
    with suppress(ZrunError):  # `where` may be a directory instead of a job
        job = find(where)
        if save := decode_status(without_deleted(job.verdict_json(), job.folder))["script_checkpoint"]:
            return f"the script's own newest checkpoint is of step {save['step']}: {save['path']}"
    return ""


def _describe_own_model(where: str | None) -> str:
    """Name the output folder of a finished Trainer job, if the script has saved its model there."""
    with suppress(ZrunError, OSError):
        job = find(where)
        if job.folder and read_state(job.folder) == JobState.SUCCEEDED:
            output = read_inputs(job.folder).output
            if output and any(reads.glob(Path(output), "*model*.safetensors")):
                return f"the script's own model is in {output}"
    return ""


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
    checkpoints = scan(directory, tensors=False)
    chosen = checkpoints if step is None else [find_step(directory, checkpoints, step)]
    if not chosen:
        raise NotFoundError(f"no checkpoint in {directory}")

    results: list[dict[str, Any]] = []
    with progress_bar(
        "verifying", sum(checkpoint.manifest.bytes for checkpoint in chosen if checkpoint.manifest)
    ) as advance:
        for checkpoint in chosen:
            verification = checking.verify(checkpoint.path, advance)
            problems = verification.problems
            # A failure that proves no damage, such as a read error, neither sets nor removes the mark "damaged".
            if verification.ok or verification.damage:
                _record_verification(checkpoint, verification.damage)
            results.append({**to_row(checkpoint), "ok": not problems, "problems": problems})

    if as_json:
        console.put_json(results)
    else:
        for row in results:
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
    try:
        checkpoint = select_checkpoint(directory, where, step)
    except NotFoundError as error:
        if step is None and (own_save := _describe_own_model(where) or _describe_own_save(where)):
            raise NotFoundError(str(error), f"{own_save}; it needs no export") from None
        raise
    if checkpoint.manifest is None or checkpoint.state != "complete":
        raise NotFoundError(f"the checkpoint of step {checkpoint.step} is {checkpoint.state}: {checkpoint.reason}")
    target = to or Path(f"{checkpoint.manifest.name}-{checkpoint.path.name}")
    if kind:
        options = {"kind": kind, "only_model": only_model, "component": component, "config": config}
        convert.export(checkpoint.path, target, options, as_json=as_json)
        return Exit.DONE

    size = exporting.export_bytes(read_outline(checkpoint.path), only_model=only_model)
    with progress_bar("exporting", size) as advance:
        report = exporting.export(
            checkpoint.path, target, consolidate=consolidate, only_model=only_model, on_bytes=advance
        )
    if as_json:
        console.put_json({**asdict(report), "folder": str(report.folder.absolute())})
    else:
        for file, size in report.files.items():
            console.put(f"{report.folder / file}  {console.size(size)}")

    if report.left_out:
        console.say(f"zrun: skipped rank-local tensor shards: {', '.join(report.left_out)}")
    if report.omitted:
        console.say(
            f"zrun: {len(report.omitted)} frozen tensors were not exported, because the checkpoint has only their "
            "checksums. --format torch adds them from the base model's files or from zrun's copy"
        )
    return Exit.DONE


def _record_verification(checkpoint: CheckpointInfo, problems: list[str]) -> None:
    """Mark the checkpoint as damaged, or remove that mark if it has no problems."""
    if checkpoint.manifest is None:
        return
    try:
        if problems and checkpoint.state == "complete":
            mark_damaged(checkpoint.path, checkpoint.manifest, problems[0])
        elif not problems:
            unmark_damaged(checkpoint.path, checkpoint.step)
    except OSError as error:
        console.say(f"zrun: {checkpoint.path.name} could not be marked: {error.strerror or error}")


def _rows(directory: StoragePath) -> list[dict[str, Any]]:
    checkpoints = scan(directory, tensors=False)
    pinned = pins.pinned(directory, checkpoints)
    store = get_storage(directory)
    return [
        {
            **to_row(checkpoint),
            "pinned": checkpoint.step in pinned,
            "being_read": checkpoint.manifest is not None and store.being_read(checkpoint.path),
        }
        for checkpoint in checkpoints
    ]


def _rows_of_unfinished_saves(directory: StoragePath) -> list[dict[str, Any]]:
    """List the temporary directories of unfinished saves, which use space but are not checkpoints yet."""
    now = datetime.now(UTC).timestamp()
    # `list_unfinished` knows each directory's step and attempt, and `list_leftovers` its size and age.
    leftovers = {leftover.path: leftover for leftover in list_leftovers(directory, now)}
    finished_drafts = {draft.folder for draft, _ in drafts.find_finished(directory)}

    rows = []
    for path, step, attempt in reversed(list_unfinished(directory)):
        leftover = leftovers.get(path)
        if leftover is None:
            continue  # a running job has begun this save between the two scans
        reason = f"{leftover.what}; last written {console.format_duration(leftover.age_s)} ago"
        if path in finished_drafts:
            # Its state is not `complete`, because that promises a checkpoint that can be verified or exported.
            reason = "fully written, but not yet committed; keep it, because resuming the job completes it"
        rows.append(
            {
                **to_row(CheckpointInfo(path, step, "partial", reason)),
                "bytes": leftover.bytes,
                "attempt": attempt,
                "pinned": False,
                "being_read": False,
            }
        )
    return rows


def to_row(checkpoint: CheckpointInfo) -> dict[str, Any]:
    """One checkpoint as `--json` shows it."""
    omitted = checkpoint.manifest.omitted if checkpoint.manifest is not None else None
    return {
        "step": checkpoint.step,
        "state": checkpoint.state,
        "reason": checkpoint.reason,
        "path": str(checkpoint.path),
        "tier": "disk",
        **{key: getattr(checkpoint.manifest, key, None) for key in _MANIFEST_KEYS},
        "omitted_bytes": omitted.bytes if omitted is not None else 0,
    }
