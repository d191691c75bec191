"""Answers `zrun batches`: which samples were in a given step or batch? It never reads the data itself.

If the script uses zrun's Loader, the answer is computed from a few stored facts (index.py). For the script's own
DataLoader, it is looked up in what the ranks have recorded (records.py).

In the first case, a batch has an *ordinal*, its number in the whole run, and an id such as `e2-s001840-7f3a9c21`.
`skip` lists the batches that the job leaves out as bad data, so ordinals can run ahead of steps: if batch 3 is skipped,
step 3 trains on batch 4. A recorded batch may instead be named by its content, as `b-04d17f3a9c21`.
"""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from zrun.core.batches.bad_samples import batches_among
from zrun.core.batches.batch_id import BatchId, is_content_id
from zrun.core.errors import NotFoundError, UsageError
from zrun.core.host.private_files import read_plain
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.storage.path import StoragePath
from zrun.formats.batches.index import BatchIndex, DataFacts, ordinal_of_step, skipped_before
from zrun.formats.batches.records import RankRecord, list_segments, may_have, segment_path
from zrun.formats.checkpoint.directory import scan


def look_up(
    run: RunFolder, checkpoints: StoragePath, skip: list[str], *, step: int | None, batch: str | None, latest: int
) -> dict[str, Any]:
    """Describe the batch of `step`, the one with the id `batch`, or else that of the latest step.

    A Loader's batches are computed. Those of the script's own DataLoader come from the ranks' records.
    """
    try:
        facts = read_facts(run, checkpoints)
    except NotFoundError:
        if not _recorded_attempts(run):
            raise
        facts = None

    # An id of the form `b-...` has no ordinal to compute from, so only the records can answer.
    if facts is None or is_content_id(batch or ""):
        return _describe_recorded(run, skip, step, batch)
    if step is None and batch is None:
        step = latest
    return {**describe_batch(facts, skip, step=step, batch=batch), "data": summarize(facts, skip)}


# The script's own DataLoader: from the ranks' records


def _recorded_attempts(run: RunFolder) -> list[int]:
    """Return the attempts that have records, newest first."""
    names = (folder.name.removeprefix("attempt-") for folder in reads.glob(run.batches, "attempt-*"))
    return sorted(map(int, filter(str.isdecimal, names)), reverse=True)


def _rank_segments(folder: Path) -> dict[int, list[Path]]:
    """Return the numbered files, or segments, in which each rank has stored its record of one attempt."""
    segments: dict[int, list[Path]] = {}
    for rank, number in list_segments(folder):
        segments.setdefault(rank, []).append(segment_path(folder, rank, number))
    return segments


def _describe_share(rank: int, record: RankRecord, batch: str) -> dict[str, Any] | None:
    """Describe one rank's batch, which is its *share* of a step. Return None unless all of it is on record."""
    samples = record.samples(batch)
    if samples is None:
        return None
    share: dict[str, Any] = {"rank": rank, "batch": batch, "samples": samples}
    # A stream has no indices, so its batches are identified by their numbers in the loader's pass.
    if parts := record.stream_batches(batch):
        share["stream_batches"] = [part.number for part in parts]
    return share


def _name_query(step: int | None, batch: str | None) -> str:
    if batch is not None:
        return f"batch {batch}"
    return f"the batch of step {step}" if step else "a training batch"


class _RecordSearch(NamedTuple):
    """What the records of all attempts say about one step, or about one batch id."""

    step: int | None
    """The step that was searched for."""
    versions: list[dict[str, Any]]
    """{"attempt": number, "ranks": shares}, newest first. There are several if a repeated step got other batches."""
    uses: set[tuple[int, int]]
    """In a search for an id, each (attempt, step) that has trained on that batch."""


def _search_records(run: RunFolder, step: int | None, batch: str | None) -> _RecordSearch:
    """Search for the id `batch`, or else for `step`, or else for the latest step."""
    versions: list[dict[str, Any]] = []
    uses: set[tuple[int, int]] = set()
    for attempt in _recorded_attempts(run):
        shares: list[dict[str, Any]] = []
        for rank, segments in _rank_segments(run.batch_records(attempt)).items():
            if not may_have(segments, step, batch):
                continue
            record = RankRecord(segments)
            if step is None and batch is None:
                # The first record that has any steps decides which is the latest, for all ranks and attempts.
                step = max(record.steps, default=None)
            batch_ids = [batch] if batch is not None else record.steps.get(step or 0, [])
            for batch_id in batch_ids:
                share = _describe_share(rank, record, batch_id)
                if share is None:  # another rank has read this batch, or its record is incomplete
                    continue
                shares.append(share)
                if batch is not None:
                    uses |= {(attempt, used_step) for used_step in record.steps_of(batch_id)}

        # An attempt adds nothing if a newer one has read the same.
        is_repetition = any(all(share in version["ranks"] for share in shares) for version in versions)
        if shares and not is_repetition:
            versions.append({"attempt": attempt, "ranks": shares})
    return _RecordSearch(step, versions, uses)


def _describe_recorded(run: RunFolder, skip: list[str], step: int | None, batch: str | None) -> dict[str, Any]:
    """Describe a step's batches, or the batch with an id, from the newest attempt that has them on record."""
    if batch is not None:
        _parse_id(batch)  # raises for a malformed id

    step, versions, uses = _search_records(run, step, batch)
    if not versions:
        raise NotFoundError(
            f"{run.job} has no record of {_name_query(step, batch)}",
            "only the newest batches of each attempt are kept, and a running job's record is a few seconds behind",
        )

    newest = versions[0]
    # A step has batches on several ranks. The first one stands for all of them in the summary.
    first_batch = newest["ranks"][0]["batch"]
    parsed_id = None if is_content_id(first_batch) else _parse_id(first_batch)
    if not step:
        # An id was asked for, so give the last step that has trained on it.
        step = max((used_step for attempt, used_step in uses if attempt == newest["attempt"]), default=None)
    return {
        "batch": first_batch,
        "epoch": parsed_id.epoch if parsed_id else None,
        "ordinal": parsed_id.ordinal if parsed_id else None,
        "skipped": first_batch in skip,
        "step": None if first_batch in skip else step,
        "samples": [sample for share in newest["ranks"] for sample in share["samples"]],
        "samples_are": "indices of the dataset",
        "known_end": True,  # these samples certainly exist, since they were read
        "data": {"kind": "recorded", "skip": sorted(skip)},
        "attempt": newest["attempt"],
        "ranks": newest["ranks"],
        "earlier": versions[1:] if batch is None else [],
        "uses": [{"attempt": attempt, "step": used_step} for attempt, used_step in sorted(uses)],
    }


# zrun's Loader: from the stored facts


def read_facts(run: RunFolder, checkpoints: StoragePath) -> DataFacts:
    """Read `data.json` or the newest checkpoint, whichever has more finished epochs. Raises NotFoundError."""
    candidates = [_parse_facts(_read_json(run.data_order_file)), _parse_facts(_read_from_checkpoint(checkpoints))]
    known_facts = [facts for facts in candidates if facts is not None]
    if not known_facts:
        raise NotFoundError(
            f"no data order is recorded for {run.job}",
            "its script reads neither a Loader nor a DataLoader, or has not started training",
        )
    return max(known_facts, key=lambda facts: len(facts.ended))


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
    """Return the stored DataFacts of the newest checkpoint with a readable manifest, or None."""
    try:
        listing = scan(checkpoints, tensors=False)
    except OSError:
        return None
    for checkpoint in listing:
        if checkpoint.manifest is not None:
            return checkpoint.manifest.cursor.get("data")
    return None


def describe_batch(facts: DataFacts, skip: Iterable[str], *, step: int | None, batch: str | None) -> dict[str, Any]:
    """Describe the batch of `step`, or the one with the id `batch`. `skip` adds to `facts.skip`.

    Raises UsageError if the id is not from this run, or if the order comes from a custom sampler.
    """
    # `skip` may also name single samples, which do not shift the ordinals.
    left_out = {*facts.skip, *batches_among(skip)}
    requested_id = _parse_id(batch) if batch is not None else None
    ordinal = requested_id.ordinal if requested_id is not None else ordinal_of_step(step or 1, left_out)
    if ordinal < 1:
        raise UsageError("steps and batches count from 1")

    batches = BatchIndex(facts)
    batch_id = batches.name(ordinal)
    if requested_id is not None and requested_id != batch_id:
        raise UsageError(f"{batch} is not a batch of this run: its batch {ordinal} is {batch_id}")

    skipped = batch_id.is_in(left_out)
    span = batches.span(ordinal)
    return {
        "batch": str(batch_id),
        "epoch": span.epoch,
        "ordinal": ordinal,
        "skipped": skipped,
        "step": None if skipped else ordinal - skipped_before(ordinal, left_out),
        "samples": batches.indices(ordinal),
        "samples_are": "positions in the epoch's stream" if facts.kind == "stream" else "indices of the dataset",
        # Until a stream's epoch has ended, zrun cannot know whether it has all of these positions.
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
    return {**value, "skip": sorted({*facts.skip, *batches_among(skip)})}
