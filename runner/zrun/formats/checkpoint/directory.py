"""Lists the checkpoints in `checkpoint.dir`, and decides which of them are valid. `scan` is the entry point.

    step-000500/                      a checkpoint: manifest.json (manifest.py) and *.safetensors shards
    .zrun/claim-2                     the step from which attempt 2 has resumed
    .zrun/damaged/step-000400.json    says that this checkpoint has failed its verification

A checkpoint is normally written under a temporary name, and then renamed. Object stores and mounted buckets cannot
rename, so there it is written *in place*, under a name such as `step-000500.attempt-2`, and its manifest comes last.
"""

import contextlib
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from zrun.core.errors import CheckpointError, StoreError
from zrun.core.host.atomic_files import json_bytes
from zrun.core.release import stamp
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint.manifest import MANIFEST, Manifest, read_outline
from zrun.formats.checkpoint.summaries import Summaries

CONTROL: Final = ".zrun"
"""The folder in `checkpoint.dir` for zrun's own records, such as claims and damage markers."""
SET_ASIDE: Final = "after-"
"""Begins the names of the folders in CONTROL to which `zrun resume --step` moves the later checkpoints."""
_FOLDER: Final = re.compile(r"step-(\d{6,})")
_IN_PLACE_FOLDER: Final = re.compile(r"step-(\d{6,})\.attempt-(\d+)(?:\.\d+)?")
"""The name of a checkpoint written in place. The final number is added if the attempt saves the same step again."""
_DAMAGED: Final = re.compile(r"step-(\d{6,})\.json")
_CLAIM: Final = re.compile(r"claim-(\d+)")


# The names of folders


def folder_name(step: int) -> str:
    """`step-000500`; sorts by step up to 999,999, and readers go by the manifest anyway."""
    return f"step-{step:06d}"


def parse_step(name: str) -> int | None:
    """Parse the step from the name of a checkpoint directory."""
    match = _FOLDER.fullmatch(name) or _IN_PLACE_FOLDER.fullmatch(name)
    return int(match[1]) if match else None


def parse_in_place_name(name: str) -> tuple[int, int] | None:
    """Parse the name of a checkpoint that is written in place into (step, attempt), or return None."""
    match = _IN_PLACE_FOLDER.fullmatch(name)
    return (int(match[1]), int(match[2])) if match else None


def has_manifest(folder: StoragePath) -> bool:
    """Whether a folder that is written in place is committed. A kill can leave an empty manifest. Raises OSError."""
    return bool(get_storage(folder).files(folder).get(MANIFEST))


# Claims. Before the first step of attempt A, rank 0 writes `.zrun/claim-A` with the step that it resumed from.
# If attempt 2 resumes from step 500, a checkpoint of step 600 by attempt 1 is overtaken, and no longer valid.


def claimed_resume_steps(directory: StoragePath) -> dict[int, int | None]:
    """Return the step that each attempt resumed from, or None where its claim is empty or truncated.

    Raises OSError, because a failed read must not change which checkpoints are valid.
    """
    resume_steps: dict[int, int | None] = {}
    for attempt in claimed_by(directory):
        with contextlib.suppress(FileNotFoundError):  # another process has moved the claim since the listing
            resume_steps[attempt] = _resumed_from(get_storage(directory).read(claim_file(directory, attempt)))
    return resume_steps


def claimed_by(directory: StoragePath) -> list[int]:
    """The attempts that have a claim there, lowest first. Raises OSError."""
    names = get_storage(directory).files(directory / CONTROL)
    return sorted(int(match[1]) for name in names if (match := _CLAIM.fullmatch(name)))


def claim_file(directory: StoragePath, attempt: int) -> StoragePath:
    """Return the path of an attempt's claim file."""
    return directory / CONTROL / f"claim-{attempt}"


def _resumed_from(text: bytes) -> int | None:
    try:
        return int(json.loads(text)["resumed_from"])
    except (ValueError, KeyError, TypeError):
        return None


def newest_resume_step(claimed: Mapping[int, int | None]) -> int | None:
    """Return the resume step in the newest readable claim."""
    known = {attempt: resumed for attempt, resumed in claimed.items() if resumed is not None}
    return known[max(known)] if known else None


def overtaken_by(attempt: int, step: int, claimed: Mapping[int, int | None]) -> int | None:
    """Return the attempt that superseded the checkpoint (attempt, step), if any.

    Unreadable claims are ignored: a claim is complete before the first step, so such an attempt never trained.
    """
    for other_attempt in sorted(claimed):
        resumed_from = claimed[other_attempt]
        if other_attempt > attempt and resumed_from is not None and resumed_from < step:
            return other_attempt
    return None


# Damage markers. A checkpoint that fails verification gets one in `.zrun/damaged/`, and is no longer used.


def mark_damaged(folder: StoragePath, manifest: Manifest, reason: str) -> None:
    """Record a failed verification, so that `scan` reports the checkpoint as corrupt. Raises OSError."""
    identity = {"attempt": manifest.attempt, "saved_at": manifest.saved_at}
    get_storage(folder).write(_marker_path(folder, manifest.step), json_bytes(stamp({**identity, "reason": reason})))


def unmark_damaged(folder: StoragePath, step: int) -> None:
    """Remove the damage marker after a successful verification. Raises OSError."""
    get_storage(folder).remove(_marker_path(folder, step))


def _marker_path(folder: StoragePath, step: int) -> StoragePath:
    return folder.parent / CONTROL / "damaged" / f"{folder_name(step)}.json"


def _damage_markers(directory: StoragePath) -> dict[int, dict[str, Any]]:
    """Return the damage markers by step. A marker does not apply to a later save of the same step."""
    place = directory / CONTROL / "damaged"
    store = get_storage(directory)
    markers: dict[int, dict[str, Any]] = {}
    for name in store.files(place):
        if match := _DAMAGED.fullmatch(name):
            with contextlib.suppress(OSError, ValueError):
                markers[int(match[1])] = dict(json.loads(store.read(place / name)))
    return markers


# Listing


@dataclass(frozen=True, slots=True)
class CheckpointInfo:
    """A checkpoint directory found by `scan`.

    `state` is complete, partial (no manifest), corrupt, or overtaken (a later attempt resumed from an earlier step).
    """

    path: StoragePath
    step: int
    state: str
    reason: str = ""
    manifest: Manifest | None = None
    read_error: OSError | None = None
    """A possibly transient read error. If set, `state` is corrupt."""
    has_missing_file: bool = False
    """A file was not found, which may be a stale answer of a network file system."""

    @property
    def is_left_early(self) -> bool:
        return self.manifest is not None and self.manifest.left_early


def scan(directory: StoragePath, *, tensors: bool = True, reread: int | None = None) -> list[CheckpointInfo]:
    """List all checkpoints, newest first, checking manifests and file sizes only. Raises OSError.

    Pass `tensors=False` unless the manifests' tensors or values are needed; see summaries.py. `reread` then limits
    the reading of known manifests to that many complete checkpoints. The files of all are checked in any case.

    Unfinished saves are omitted; zrun.formats.checkpoint.leftovers lists them.
    """
    folders = [(name, parse_step(name)) for name in get_storage(directory).folders(directory)]
    if not folders:
        return []

    resume_steps = claimed_resume_steps(directory)
    markers = _damage_markers(directory)
    summaries = Summaries(directory)

    def read_unless_known(folder: StoragePath) -> Manifest:
        return summaries.read(folder, trusted_size=get_storage(folder).files(folder).get(MANIFEST))

    checkpoints = []
    complete_count = 0
    for step, name in sorted(((step, name) for name, step in folders if step is not None), reverse=True):
        read_summary = summaries.read if reread is None or complete_count < reread else read_unless_known
        checkpoint = _inspect(directory / name, step, resume_steps, markers, read_outline if tensors else read_summary)
        checkpoints.append(checkpoint)
        complete_count += checkpoint.state == "complete"
    if not tensors:
        summaries.remember()
    finished = [checkpoint for checkpoint in checkpoints if not _is_unfinished(checkpoint)]
    return sorted(finished, key=_order_of, reverse=True)


def _inspect(
    folder: StoragePath,
    step: int,
    claimed: Mapping[int, int | None],
    markers: dict[int, dict[str, Any]],
    read_manifest: Callable[[StoragePath], Manifest],
) -> CheckpointInfo:
    """Determine a folder's state from its manifest, its files' sizes, the damage `markers` and the claims."""
    try:
        manifest = read_manifest(folder)
        sizes = get_storage(folder).files(folder)
    except FileNotFoundError:
        return CheckpointInfo(
            folder, step, "partial", "; ".join(["no manifest", *_empty_files(folder)]), has_missing_file=True
        )
    except StoreError:
        # A failure of the object store says nothing about the checkpoint. The clauses below would call it corrupt.
        raise
    except (CheckpointError, UnicodeDecodeError, NotADirectoryError, IsADirectoryError) as error:
        return CheckpointInfo(folder, step, "corrupt", str(error))
    except OSError as error:
        return CheckpointInfo(folder, step, "corrupt", str(error), read_error=error)

    for shard in manifest.files:
        size = sizes.get(shard.path)
        if size is None:
            return CheckpointInfo(folder, step, "corrupt", f"{shard.path} is missing", manifest, has_missing_file=True)
        if size != shard.bytes:
            return CheckpointInfo(
                folder, step, "corrupt", f"{shard.path} has {size} bytes, not {shard.bytes}", manifest
            )

    marker = markers.get(manifest.step, {})
    # The marker must be about this very save, and not about an earlier one of the same step.
    if (marker.get("attempt"), marker.get("saved_at")) == (manifest.attempt, manifest.saved_at):
        return CheckpointInfo(folder, step, "corrupt", str(marker.get("reason")), manifest)
    later_attempt = overtaken_by(manifest.attempt, manifest.step, claimed)
    if later_attempt is not None:
        return CheckpointInfo(
            folder, step, "overtaken", f"attempt {later_attempt} resumed from an older step", manifest
        )
    return CheckpointInfo(folder, manifest.step, "complete", "", manifest)


def _empty_files(folder: StoragePath) -> list[str]:
    with contextlib.suppress(OSError):
        return [f"{name} is empty" for name, size in sorted(get_storage(folder).files(folder).items()) if not size]
    return []


def _is_unfinished(checkpoint: CheckpointInfo) -> bool:
    """Whether the folder is a save that is written in place, and whose manifest is still missing or empty."""
    if checkpoint.manifest is not None:
        return False
    if checkpoint.read_error is not None:  # the manifest may exist, and only be unreadable for now
        return False
    if not parse_in_place_name(checkpoint.path.name):  # any other folder gets its name only once it is finished
        return False
    return checkpoint.state == "partial" or not has_manifest(checkpoint.path)


def _order_of(checkpoint: CheckpointInfo) -> tuple[int, int, str]:
    if checkpoint.manifest is None:
        return checkpoint.step, 0, ""
    return checkpoint.step, checkpoint.manifest.attempt, checkpoint.manifest.saved_at


def newest_complete(place: StoragePath, job: str | None = None, *, reader: str = "") -> int | None:
    """Return the step of the newest complete checkpoint in or at `place`, or None. Raises OSError.

    `job` restricts the search to that job. A checkpoint with a transient read error counts as complete. Of
    those in `place`, one that is `left_early` counts only if `reader` names another job, because its own job does not
    resume from it.
    """
    step_in_name = parse_step(place.name)
    if step_in_name is None:
        checkpoints = [
            saved
            for saved in scan(place, tensors=False)
            if saved.manifest is None or not saved.is_left_early or reader not in {"", saved.manifest.job}
        ]
    else:
        # `place` is itself a checkpoint. No claims are passed, so it counts even if it was overtaken.
        read_manifest = Summaries(place.parent).read
        checkpoints = [_inspect(place, step_in_name, {}, _damage_markers(place.parent), read_manifest)]

    steps = []
    for checkpoint in checkpoints:
        is_of_job = checkpoint.manifest is not None and job in (None, checkpoint.manifest.job)
        if checkpoint.read_error or (checkpoint.state == "complete" and is_of_job):
            steps.append(checkpoint.step)
    return max(steps, default=None)


def newest_step(place: StoragePath, job: str | None = None, *, reader: str = "") -> int | None:
    """Return the step that `newest_complete` finds, for callers to whom unreadable storage means no checkpoint."""
    try:
        return newest_complete(place, job, reader=reader)
    except OSError:
        return None
