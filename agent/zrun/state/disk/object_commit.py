"""Commits checkpoints in an object store. Runs on rank 0 only.

Shards are uploaded to their final prefix, `step-N.attempt-A`, and the PUT of the manifest is the commit. When a step is
saved again, the old checkpoint is deleted only after the new one is complete.

The attempt in the prefix keeps late writers apart. A step that one attempt saves twice gets a suffix (`.2`), because
overwriting committed shards is not atomic.
"""

from collections.abc import Callable

from zrun.core.storage.factory import get_storage
from zrun.core.storage.object_store import ObjectStore
from zrun.core.storage.path import ObjectPath
from zrun.formats.checkpoint import pruning
from zrun.formats.checkpoint.added_files import find_added
from zrun.formats.checkpoint.manifest import MANIFEST, Manifest, folder_name, parse_prefix
from zrun.restart.drill.kill_points import reached


def begin(directory: ObjectPath, step: int, attempt: int, warn: Callable[[str], None]) -> ObjectPath:
    """Return an empty prefix for a new save. Raises OSError."""
    store = get_storage(directory)
    base = f"{folder_name(step)}.attempt-{attempt}"
    taken = []
    for name in store.folders(directory):
        if parse_prefix(name) == (step, attempt):
            if MANIFEST in store.files(directory / name) or find_added(directory / name):
                taken.append(name)
            else:
                warn(f"{name} was left unfinished by an interrupted save; removed")
                store.remove_all(directory / name)
    names = [base, *(f"{base}.{number}" for number in range(2, len(taken) + 3))]
    return directory / next(name for name in names if name not in taken)


def publish(prefix: ObjectPath, manifest: Manifest, warn: Callable[[str], None]) -> ObjectPath:
    """Write the manifest, then delete older checkpoints of the same step. Raises OSError."""
    store, directory = get_storage(prefix), prefix.parent
    reached("manifest")
    store.write(prefix / MANIFEST, manifest.to_json().encode())
    reached("rename")
    for name in store.folders(directory):
        step, attempt = parse_prefix(name) or (-1, 0)
        if step == manifest.step and attempt <= manifest.attempt and name != prefix.name:
            pruning.drop(directory, directory / name, warn)
    return prefix


def abort_uploads(directory: ObjectPath, attempt: int) -> int:
    """Abort the multipart uploads of earlier attempts, which are invisible but use storage. Return their number."""
    return ObjectStore(directory.scheme).abort_uploads(
        directory, lambda name: 0 < (parse_prefix(name) or (0, 0))[1] < attempt
    )
