"""`zrun batches`: shows the samples of a batch, or replays it.

Does not import torch; `--replay` starts the job's own interpreter.

A batch is known in one of two ways. The ranks may have *recorded* their samples, and `contents["ranks"]` then has each
rank's share. Otherwise the samples are computed from the run's seed and data order. A *quarantined* batch is one that
the job skips after it has caused faults.
"""

import json
import sys
from typing import Any

import click

from zrun.cli.commands.job_command import job_command
from zrun.cli.output import console
from zrun.client.lookup import Target
from zrun.client.stored import check_own, read_spec
from zrun.client.unpacked_bundle import require_whole_run
from zrun.coordinator.api.responses import BatchContents
from zrun.core.batches.batch_id import is_content_id
from zrun.core.errors import Exit, UsageError
from zrun.core.run_dir import RunFolder
from zrun.core.storage.path import StoragePath, parse_location
from zrun.decisions.views.decoding import decode
from zrun.formats.batches.lookup import describe_batch, look_up, read_facts
from zrun.formats.batches.records import describe_stream_batches


@job_command
@click.option("--step", type=click.IntRange(min=1), help="Show the batch of this step (default: the latest step).")
@click.option("--id", "batch", metavar="ID", help="Show the batch with this id, for example e2-s001840-7f3a9c21.")
@click.option("--replay", metavar="ID", help="Run this batch again in one process.")
@click.option("--debug/--no-debug", default=None, help="With --replay: stop in the debugger (default: on a terminal).")
def batches(
    target: Target, step: int | None, batch: str | None, replay: str | None, debug: bool | None, as_json: bool
) -> int:
    """Show the samples in a batch of JOB, or replay the batch."""
    if sum(option is not None for option in (step, batch, replay)) > 1:
        raise UsageError("--step, --id and --replay are mutually exclusive")
    require_whole_run(target.folder, "batch records")
    if replay is not None:
        return _replay(target, replay, sys.stdin.isatty() if debug is None else debug)

    contents = _look_up_batch(target, step, batch)
    if as_json:
        console.put_json({"job": target.job, **contents})
    else:
        console.put("\n".join(_format_batch(decode(BatchContents, contents))))
    return Exit.DONE


def _look_up_batch(target: Target, step: int | None, batch: str | None) -> dict[str, Any]:
    """Return a batch's contents from the run directory, or from the coordinator if the run has no directory here."""
    if target.folder is None:
        with target.client() as client:
            contents: dict[str, Any] = client.read(target.job, "batches", step=step, batch=batch)
        return contents
    return look_up(*_locate(target), step=step, batch=batch, latest=target.read_verdict()["step"] or 1)


def _locate(target: Target) -> tuple[RunFolder, StoragePath, list[str]]:
    """Return the run's directory, its checkpoint directory and its quarantined batches."""
    folder = target.local_folder()
    checkpoints = parse_location(read_spec(folder)["checkpoint"]["dir"], folder.root)
    return folder, checkpoints, target.read_verdict()["quarantined"]


def _format_recorded(contents: BatchContents) -> list[str]:
    """Format a batch whose samples the ranks have recorded, with what earlier attempts had in its place."""
    if contents["skipped"]:
        step_label = "skipped"
    elif contents["step"]:
        step_label = f"step {contents['step']}"
    else:
        step_label = "used in no step"

    lines = [f"{step_label}, attempt {contents['attempt']}"]
    if contents["samples"]:
        lines[0] += f", {len(contents['samples'])} samples, as {contents['samples_are']}"
    lines += _format_shares(contents["ranks"])

    for earlier_batch in contents["earlier"]:
        difference = "other samples" if contents["samples"] else "another position or content"
        lines += [
            f"{step_label}, attempt {earlier_batch['attempt']}, had {difference}",
            *_format_shares(earlier_batch["ranks"]),
        ]
    if len(uses := contents["uses"]) > 1:
        lines.append("used in " + ", ".join(f"step {use['step']} of attempt {use['attempt']}" for use in uses))
    return lines


def _format_shares(shares: list[dict[str, Any]]) -> list[str]:
    """Format each rank's part of a batch."""
    lines = []
    for share in shares:
        descriptions = list(map(json.dumps, share["samples"]))
        if numbers := share.get("stream_batches"):
            descriptions.append(describe_stream_batches(numbers))
        lines.append(f"  rank {share['rank']}, {share['batch']}: {', '.join(descriptions)}")
    return lines


def _format_batch(contents: BatchContents) -> list[str]:
    if contents["ranks"]:
        return _format_recorded(contents)

    step_label = "skipped" if contents["skipped"] else f"step {contents['step']}"
    data_order = contents["data"]
    head = f"{contents['batch']}: {step_label}, epoch {contents['epoch']}, {len(contents['samples'])} samples"
    lines = [
        head if contents["known_end"] else f"{head} (fewer if its epoch ended in it)",
        f"  {contents['samples_are']}: {', '.join(map(str, contents['samples']))}",
        f"  data {data_order['fingerprint']}, seed {data_order['seed']}, global batch {data_order['global_batch']}",
    ]
    if data_order["skip"]:
        lines.append(f"  skipped from now on: {', '.join(data_order['skip'])}")
    return lines


def _replay(target: Target, batch: str, debug: bool) -> int:
    from zrun.launch.replay import replay_batch

    # An id that is derived from a batch's content means that zrun has only observed it, and cannot produce it again.
    if is_content_id(batch):
        raise UsageError("only a batch of a zrun.worker.Loader can be replayed", f"list its samples with --id {batch}")

    folder, checkpoints, quarantined = _locate(target)
    data_facts = read_facts(folder, checkpoints)
    # Reject an invalid id before starting the script. With a custom sampler, only the script can compute the batches.
    if data_facts.kind != "sampler":
        describe_batch(data_facts, quarantined, step=None, batch=batch)
    # The replay executes the run's stored command, so refuse another user's run directory.
    check_own(folder)
    return replay_batch(folder, data_facts, quarantined, batch, debug=debug)
