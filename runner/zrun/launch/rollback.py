"""Checks the options of `zrun resume --step` against the job's checkpoints, before anything is changed."""

import re
from itertools import count, islice
from typing import Any, Final

from zrun.client.lookup import Target
from zrun.core.batches.bad_samples import batches_among
from zrun.core.batches.batch_id import ordinal_of
from zrun.core.errors import NotFoundError, UsageError, ZrunError
from zrun.core.storage.path import parse_location
from zrun.formats.checkpoint.directory import scan
from zrun.formats.checkpoint.manifest import Manifest, read_outline
from zrun.migrations.spec import read_stored_spec
from zrun.spec.job import spec_from_dict

MAX_SKIPPED: Final = 5000
"""How many batches a job may skip. The ranks get the list in one variable, which Linux limits to 128 KiB."""
_RANGE: Final = re.compile(r"([0-9]{1,15})(?:-([0-9]{1,15}))?")
_MOST_LISTED: Final = 20


def rollback_options(target: Target, step: int | None, skip: str | None) -> dict[str, Any]:
    """Return the options for the job's `resume` command, which are empty without `step`. Raises ZrunError.

    `--step 100 --skip-batches 103-104` normally gives {"step": 100, "skip": [103, 104]}; see `_ordinals`.
    """
    if step is None:
        if skip is not None:
            raise UsageError("--skip-batches needs --step", "name the checkpoint from before those batches")
        return {}
    steps = _parse_range(skip, step) if skip is not None else range(0)
    manifest = _find_checkpoint(target, step)
    return {"step": step, "skip": _ordinals(target, manifest, steps) if steps else []}


def _parse_range(text: str, step: int) -> range:
    """Parse `FIRST-LAST` or a single step. Both ends are included, and must follow the checkpoint's `step`."""
    match = _RANGE.fullmatch(text)
    if match is None or int(match[1]) > int(match[2] or match[1]):
        raise UsageError(f"--skip-batches {text!r} is not a range of steps", "write FIRST-LAST, for example 1200-1250")
    if int(match[1]) <= step:
        raise UsageError(
            f"the checkpoint of step {step} has already trained on the batch of step {match[1]}",
            f"begin the range at {step + 1} or later, or go back to an earlier checkpoint",
        )
    return range(int(match[1]), int(match[2] or match[1]) + 1)


def _find_checkpoint(target: Target, step: int) -> Manifest:
    """Return the manifest of the job's complete checkpoint of this step. Raises ZrunError if there is none."""
    spec = read_stored_spec(target.folder)
    if target.folder is None or not spec:
        raise NotFoundError(f"the run directory of {target.job} was deleted or is not on this machine")

    directory = parse_location(spec_from_dict(spec).checkpoint.dir, target.folder.root)
    try:
        checkpoints = scan(directory, tensors=False)
    except OSError as error:
        raise ZrunError(f"cannot list the checkpoints in {directory}: {error}") from error

    # The directory may hold other jobs' checkpoints. One without a readable manifest could be this job's.
    own_checkpoints = [
        checkpoint for checkpoint in checkpoints if checkpoint.manifest is None or checkpoint.manifest.job == target.job
    ]
    complete = {
        checkpoint.step: checkpoint.manifest
        for checkpoint in own_checkpoints
        if checkpoint.state == "complete" and checkpoint.manifest is not None
    }
    if step in complete and complete[step].left_early:
        raise UsageError(
            f"the checkpoint of step {step} has the state in which the script left its loop, perhaps in mid-step",
            "choose an earlier step, or start a new run from it with checkpoint.resume: PATH",
        )
    if step in complete:
        # A listing has no values.
        path = next(checkpoint.path for checkpoint in own_checkpoints if checkpoint.manifest is complete[step])
        try:
            return read_outline(path, tensors=False)
        except OSError as error:
            raise ZrunError(f"cannot read {path}: {error}") from error

    if not own_checkpoints:
        raise UsageError(
            f"--step needs checkpoints that zrun writes, and {target.job} has none in {directory}",
            "if the script saves its own, launch it again with its own option for the checkpoint to resume from",
        )
    hint = f"the complete ones are at steps {', '.join(map(str, sorted(complete)[-_MOST_LISTED:]))}" if complete else ""
    if (damaged := next((checkpoint for checkpoint in own_checkpoints if checkpoint.step == step), None)) is not None:
        raise UsageError(f"the checkpoint of step {step} is {damaged.state}: {damaged.reason}", hint)
    raise NotFoundError(f"{target.job} has no checkpoint of step {step}", hint)


def _ordinals(target: Target, manifest: Manifest, steps: range) -> list[int]:
    """Return the ordinals of the batches that these steps have used.

    An ordinal is a batch's position in the data. It runs ahead of the step by one for each batch that was skipped.

    Say that step 100 was saved at ordinal 100, and batch 102 was skipped. Steps 103 and 104 have then used the batches
    104 and 105.
    """
    # A Session stores its position in the data as the cursor. Trainer and Lightning store it among their values.
    cursor = manifest.cursor
    position = manifest.values.get("progress", {}).get("run_state", {}).get("position")
    is_framework = not cursor and isinstance(position, dict) and "epoch" in position
    # The cursor has `data` for zrun's Loader, and `dataloader` for the script's own.
    if not is_framework and "data" not in cursor and "dataloader" not in cursor:
        raise UsageError(
            f"zrun cannot skip batches of {target.job}, because it does not read the job's data",
            "pass the loader as Session(data=...), or resume without --skip-batches",
        )

    verdict = target.read_verdict()
    # The batches that are skipped already: inherited with the checkpoint, after faults, and by `--skip-batches`.
    skip_lists = (cursor.get("inherited"), verdict["quarantined"], verdict["skipped_on_request"])
    skipped = {ordinal_of(name) for names in skip_lists for name in batches_among(names or ())}
    if len(skipped) + len(steps) > MAX_SKIPPED:
        raise UsageError(f"a job can skip at most {MAX_SKIPPED} batches, not {len(skipped) + len(steps)}")
    if is_framework:  # Trainer and Lightning count a skipped step, so the numbers never shift
        return list(steps)

    # Count on from the checkpoint by one batch for each step, and by one more for each skipped batch on the way.
    saved_ordinal = cursor.get("ordinal", manifest.step)
    first_ordinal = saved_ordinal + steps.start - manifest.step
    for ordinal in sorted(skipped):
        if saved_ordinal < ordinal <= first_ordinal:
            first_ordinal += 1
    return list(islice((ordinal for ordinal in count(first_ordinal) if ordinal not in skipped), len(steps)))
