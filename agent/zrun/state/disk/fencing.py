"""Fences off stale writers from a checkpoint directory. Runs on rank 0 only.

Each attempt writes a claim file, its fencing token, before the first step and checks it at every commit. A writer from
an earlier attempt finds a higher claim and stops.
"""

import contextlib
import json
import secrets
import time
from dataclasses import dataclass, replace
from functools import partial

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.errors import CheckpointError, StoreError
from zrun.core.release import stamp
from zrun.core.storage import reads
from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath, path_relative_to
from zrun.formats.checkpoint.directory import CONTROL, claim_file, claimed_by, scan
from zrun.state.disk.write_errors import describe_free_space, is_full


def read_owners(directory: StoragePath) -> dict[int, str | None]:
    """The job of each claim, lowest attempt first, or None if its file cannot be parsed. Raises OSError."""
    owners: dict[int, str | None] = {}
    for attempt in claimed_by(directory):
        try:
            owners[attempt] = json.loads(get_storage(directory).read(claim_file(directory, attempt))).get("job")
        except FileNotFoundError:  # archived concurrently
            continue
        except (ValueError, AttributeError):
            owners[attempt] = None
    return owners


@dataclass(frozen=True, slots=True)
class FencingToken:
    """This attempt's fencing token.

    `device` identifies the file system. `unguarded` means that the store could not rule out a concurrent claim with the
    same number.
    """

    job: str
    attempt: int
    resumed_from: int
    device: int
    unguarded: bool = False
    late: bool = False
    """The disk was full, so the first save writes the claim file."""
    by: str = ""
    """A random value by which the writer recognizes its own file."""

    def text(self) -> bytes:
        content = {"resumed_from": self.resumed_from, "job": self.job, "attempt": self.attempt, "by": self.by}
        return json.dumps(stamp(content)).encode()


def claim(directory: StoragePath, job: str, attempt: int, resumed_from: int) -> FencingToken:
    """Write the claim file. Attempt 0, a job without an agent, takes the next free number.

    On a full disk, a resumed attempt may defer its claim. This is safe: a stale writer has no space either, and
    anything it commits is superseded once the claim exists.

    Raises OSError, or CheckpointError if this attempt, a newer one or another run has already claimed the directory.
    """
    owners = reads.retry(partial(read_owners, directory))
    owner = _owner(owners)
    newest = max(owners, default=0)
    if owner not in {job, None}:
        raise CheckpointError(
            f"another run, {owner}, has claimed {directory}",
            hint="point checkpoint.dir elsewhere, or claim this directory with --fresh",
            code=ErrorCode.CHECKPOINT_UNUSABLE,
        )

    number = attempt or newest + 1
    if number < newest:
        raise CheckpointError(f"attempt {number} is not the newest: attempt {newest} has claimed {directory}")

    store = get_storage(directory)
    # The 0 stands in for `device`, which is not written to the file and is filled in below.
    token = FencingToken(job, number, resumed_from, 0, by=secrets.token_hex(8))
    guarded = True
    late = False
    try:
        guarded = _create(claim_file(directory, number), token.text())
    except FileExistsError:
        raise CheckpointError(f"attempt {number} has already claimed {directory}: is it running twice?") from None
    except OSError as error:
        may_defer_claim = resumed_from and is_full(error)
        if not may_defer_claim:
            raise
        late = True

    device = reads.retry(partial(store.file_system_id, directory))
    return replace(token, device=device, unguarded=not guarded, late=late)


def _create(path: StoragePath, text: bytes) -> bool:
    """Create the claim file, and return False if the store cannot rule out a concurrent creation.

    A disk's error is retried once, because an attempt without its claim could save nothing. An existing claim, a full
    disk and an object store's error are raised at once.
    """
    store = get_storage(path)
    try:
        return store.create(path, text)
    except OSError as error:
        if isinstance(error, FileExistsError | StoreError) or is_full(error):
            raise
    time.sleep(reads.PAUSE_S)
    if store.exists(path) and store.read(path) == text:  # the error came after the file had its name
        return True
    return store.create(path, text)


def _owner(existing: dict[int, str | None]) -> str | None:
    """Return the job of the newest readable claim."""
    return next((job for job in reversed(existing.values()) if job is not None), None)


def renew(directory: StoragePath, token: FencingToken) -> bool:
    """Recreate this attempt's claim file if it is missing. Return True if the directory had been removed.

    Raises OSError, or CheckpointError if the directory has a new owner or is now on another file system. The latter
    means that a mount is gone, and saving would fill its mount point.
    """
    path = claim_file(directory, token.attempt)
    store = get_storage(directory)
    if not store.exists(path) and store.file_system_id(directory) != token.device:
        raise CheckpointError(
            f"cannot write, the file system is gone: {directory} is now on a different one "
            f"({describe_free_space(directory)})",
            hint="mount it again; saving then resumes automatically",
        )
    if check_claim(directory, token):
        return False
    # The file is missing. If all other claims are gone too, the whole directory was removed.
    removed = not claimed_by(directory)
    store.create(path, token.text())
    return removed


def check_claim(directory: StoragePath, token: FencingToken) -> bool:
    """Return True if this attempt's claim is in place, or False if it is missing and has no successor.

    Raises OSError, or CheckpointError if a later attempt or another run has claimed the directory. Another run's claim
    may have the same number.
    """
    newest = max(claimed_by(directory), default=0)
    # In the ordinary case, there is no later claim, and the file is as this attempt wrote it.
    if newest <= token.attempt:
        with contextlib.suppress(FileNotFoundError):
            if get_storage(directory).read(claim_file(directory, token.attempt)) == token.text():
                return True

    is_ours_or_unclaimed = _owner(read_owners(directory)) in {token.job, None}
    if is_ours_or_unclaimed:
        if newest > token.attempt:
            raise CheckpointError(
                f"attempt {token.attempt} is not the newest: attempt {newest} has claimed {directory}"
            )
        if newest < token.attempt:
            return False  # the claim was deferred on a full disk, or somebody has deleted it
    # Either another job owns the directory, or the claim with this attempt's number is not the one it wrote.
    raise CheckpointError(
        f"attempt {token.attempt} has lost {directory}: another run has claimed it", code=ErrorCode.CHECKPOINT_UNUSABLE
    )


def find_foreign(directory: StoragePath, job: str) -> list[StoragePath]:
    """Checkpoints and claims in the folder that belong to another job. Raises OSError."""
    foreign = [
        checkpoint.path
        for checkpoint in scan(directory, tensors=False)
        if checkpoint.manifest is not None and checkpoint.manifest.job != job
    ]
    return foreign + [
        claim_file(directory, attempt) for attempt, owner in read_owners(directory).items() if owner not in {job, None}
    ]


def archive(directory: StoragePath, job: str, entries: list[StoragePath]) -> StoragePath:
    """Move other runs' checkpoints and claims intact to `.zrun/before-JOB.*`, and return that path. Raises OSError."""
    target = directory / CONTROL / f"before-{job}.{secrets.token_hex(3)}"
    for entry in entries:
        get_storage(directory).move(entry, target / path_relative_to(entry, directory))
    return target


def list_archives(directory: StoragePath, job: str) -> list[StoragePath]:
    """List the directories to which `job` has moved other runs' checkpoints. Raises OSError."""
    names = get_storage(directory).folders(directory / CONTROL)
    return [directory / CONTROL / name for name in names if name.rpartition(".")[0] == f"before-{job}"]
