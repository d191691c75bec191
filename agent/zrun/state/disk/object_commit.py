"""Commits checkpoints by their manifest, in an object store or a directory that cannot rename folders.

Shards are written to their final prefix, `step-N.attempt-A`, and writing the manifest is the commit. When a step is
saved again, the old checkpoint is deleted only after the new one is complete.

The attempt in the prefix keeps late writers apart. A step that one attempt saves twice gets a suffix (`.2`), because
overwriting committed shards is not atomic.

`reached` marks a point at which a test of the recovery may kill the rank.
"""

from collections.abc import Callable
from itertools import count

from zrun.core.storage.factory import get_storage
from zrun.core.storage.object_store import ObjectStore
from zrun.core.storage.path import ObjectPath, StoragePath
from zrun.formats.checkpoint import pruning
from zrun.formats.checkpoint.added_files import find_added
from zrun.formats.checkpoint.directory import folder_name, has_manifest, parse_in_place_name
from zrun.formats.checkpoint.manifest import MANIFEST, Manifest
from zrun.restart.drill.kill_points import reached


def prefix_name(step: int, attempt: int) -> str:
    return f"{folder_name(step)}.attempt-{attempt}"


def begin(directory: StoragePath, step: int, attempt: int, warn: Callable[[str], None]) -> StoragePath:
    """Return an empty prefix for a new save. Raises OSError."""
    store = get_storage(directory)
    base = prefix_name(step, attempt)
    taken = []
    for name in store.folders(directory):
        if parse_in_place_name(name) == (step, attempt):
            # A prefix stays if it is committed, or holds files that zrun has not written.
            if has_manifest(directory / name) or find_added(directory / name):
                taken.append(name)
            else:
                warn(f"{name} was left unfinished by an interrupted save; removed")
                store.remove_all(directory / name)

    if base not in taken:
        return directory / base
    names = (f"{base}.{number}" for number in count(2))
    return directory / next(name for name in names if name not in taken)


def publish(prefix: StoragePath, manifest: Manifest, warn: Callable[[str], None]) -> StoragePath:
    """Write the manifest, then delete older checkpoints of the same step. Raises OSError."""
    store = get_storage(prefix)
    directory = prefix.parent
    reached("manifest")
    if not has_manifest(prefix):  # otherwise another node has committed the same files
        store.write(prefix / MANIFEST, manifest.to_json().encode())
    reached("rename")  # named after the step that follows the manifest on an ordinary disk
    try:
        for name in store.folders(directory):
            # A folder that is not named like a save gets the step -1, and so stays. So does a later attempt's save.
            step, attempt = parse_in_place_name(name) or (-1, 0)
            if step == manifest.step and attempt <= manifest.attempt and name != prefix.name:
                pruning.discard_save(directory, directory / name, warn)
    except OSError as error:  # the caller deletes a save that has failed, and this one may now be the only one
        warn(f"older saves of step {manifest.step} could not be removed: {error}")
    return prefix


def abort_uploads(directory: ObjectPath, attempt: int) -> int:
    """Abort the multipart uploads of earlier attempts, which are invisible but use storage. Return their number."""

    def is_of_earlier_attempt(name: str) -> bool:
        _step, writing_attempt = parse_in_place_name(name) or (0, 0)
        return 0 < writing_attempt < attempt

    return ObjectStore(directory.scheme).abort_uploads(directory, is_of_earlier_attempt)
