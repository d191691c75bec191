"""Looks up the samples of a batch from a run directory or its checkpoints, without reading the data."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from zrun.core.batches.batch_id import BatchId
from zrun.core.batches.index import BatchIndex, DataFacts, ordinal_of_step, skipped_before
from zrun.core.checkpoint import manifest
from zrun.core.errors import NotFoundError, UsageError
from zrun.core.host.private_files import read_plain
from zrun.core.run_dir import RunFolder
from zrun.core.storage.path import StoragePath


def read_facts(run: RunFolder, checkpoints: StoragePath) -> DataFacts:
    """Read `data.json` or the newest checkpoint, whichever has more finished epochs. Raises NotFoundError."""
    candidates = [_parse_facts(_read_json(run.data)), _parse_facts(_read_from_checkpoint(checkpoints))]
    found = [facts for facts in candidates if facts is not None]
    if not found:
        raise NotFoundError(
            f"no data order is recorded for {run.job}",
            "its script passes no Loader to Session, or has not started training",
        )
    return max(found, key=lambda facts: len(facts.ended))


def _parse_facts(value: Any) -> DataFacts | None:
    try:
        return DataFacts.from_dict(value) if isinstance(value, dict) else None
    except TypeError:
        return None


def _read_json(path: Path) -> Any:
    try:
        return json.loads(read_plain(path))
    except (OSError, ValueError):
        return None


def _read_from_checkpoint(checkpoints: StoragePath) -> Any:
    try:
        found = manifest.scan(checkpoints, tensors=False)
    except OSError:
        return None
    return next((one.manifest.cursor.get("data") for one in found if one.manifest is not None), None)


def describe_batch(facts: DataFacts, skip: Iterable[str], *, step: int | None, batch: str | None) -> dict[str, Any]:
    """Describe the batch of `step`, or the one with the id `batch`. `skip` adds to `facts.skip`.

    Raises UsageError if the id is not from this run, or if the order comes from a custom sampler.
    """
    left_out = {*facts.skip, *skip}
    asked = _parse_id(batch) if batch is not None else None
    ordinal = asked.ordinal if asked is not None else ordinal_of_step(step or 1, left_out)
    if ordinal < 1:
        raise UsageError("steps and batches count from 1")
    batches = BatchIndex(facts)
    name = batches.name(ordinal)
    if asked is not None and asked != name:
        raise UsageError(f"{batch} is not a batch of this run: its batch {ordinal} is {name}")
    skipped = str(name) in left_out
    span = batches.span(ordinal)
    return {
        "batch": str(name),
        "epoch": span.epoch,
        "ordinal": ordinal,
        "skipped": skipped,
        "step": None if skipped else ordinal - skipped_before(ordinal, left_out),
        "samples": batches.indices(ordinal),
        "samples_are": "positions in the epoch's stream" if facts.kind == "stream" else "indices of the dataset",
        "known_end": facts.kind != "stream" or span.epoch < len(facts.ended),
    }


def _parse_id(text: str) -> BatchId:
    try:
        return BatchId.parse(text)
    except ValueError as error:
        raise UsageError(str(error)) from error


def summarize(facts: DataFacts, skip: Iterable[str]) -> dict[str, Any]:
    """Summarize the data order for JSON output, with a count in place of the list of shards."""
    value = facts.to_dict()
    value["shards"] = len(facts.shards)
    return {**value, "skip": sorted({*facts.skip, *skip})}
