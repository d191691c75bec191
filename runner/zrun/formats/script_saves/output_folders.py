"""Renames a job's output folder for the set-up of one attempt, and moves its files back.

Some scripts refuse to start if their output folder exists, so they would fail at every restart. For a folder `out`:

1. `set_aside` renames it to `out.aside-JOB-ATTEMPT`. That temporary path is called its *place*.
2. The script passes its check, and may create a new `out` and write files into it.
3. `put_back` merges the old files into `out`.

The rename is first recorded in the ledger, and files return by atomic renames. So after a kill, a rank, the agent or
the next attempt can finish the work. `_exclusive` lets one of them work at a time.

`ledger.node_dir` is this node's folder in the run directory, so `ledger.node_dir.parent` is the run directory.
"""

import fcntl
import os
import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from zrun.core.host import locks
from zrun.core.host.private_files import open_append
from zrun.core.storage import reads
from zrun.formats.script_saves import kept_files
from zrun.formats.script_saves.ledger import Ledger

_ASIDE: Final = "output-aside"
"""A ledger event: `node` is about to rename `path` to `place`."""
_BACK: Final = "output-back"
"""A ledger event: the files of `place` are about to be moved back."""
_LOCK: Final = "output-aside.lock"
"""A file in the run directory. It exists only in a job that has set a folder aside."""
_CLAIM_WAIT_S: Final = 60.0
_CLAIM_POLL_S: Final = 0.05


def place_of(folder: Path, ledger: Ledger) -> Path:
    """Return the name that `folder` has during the set-up of the ledger's attempt: `out.aside-JOB-ATTEMPT`."""
    return folder.with_name(f"{folder.name}.aside-{ledger.node_dir.parent.name}-{ledger.attempt}")


def set_aside(folder: Path, ledger: Ledger) -> bool:
    """Rename a folder or a file to its place, and return whether this call has done so. Raises OSError.

    One rank of each node tries, because each node may have such a folder on its own disk.
    """
    place = place_of(folder, ledger)
    record = {"path": str(folder), "place": str(place), "node": ledger.node_dir.name}
    with _exclusive(ledger):
        entries = [entry for entry in ledger.read() if entry.get("place") == str(place)]
        if any(entry["event"] == _BACK or entry["node"] == record["node"] for entry in entries):
            # The files are back already, or this node has had its turn. The folder now belongs to the new attempt.
            return False

        ledger.append(_ASIDE, **record)
        if not ledger.is_written:
            raise OSError("zrun cannot record that in the run directory")
        if os.path.lexists(place):  # on shared storage, another node was first
            return False
        if reads.is_link(folder):  # the script would create a real folder instead, perhaps on the wrong disk
            return False
        if not reads.exists(folder):  # it may be only on another node's disk
            return False
        folder.rename(place)
        return True


def left_aside(ledger: Ledger) -> dict[Path, Path]:
    """Return {place: original path} for all that the ledger's attempt, or an earlier one, has left aside."""
    if not reads.exists(ledger.node_dir.parent / _LOCK):
        return {}
    entries = [entry for entry in ledger.read() if entry["event"] == _ASIDE and entry["attempt"] <= ledger.attempt]
    return {Path(entry["place"]): Path(entry["path"]) for entry in entries if reads.exists(Path(entry["place"]))}


def put_back(place: Path, folder: Path, ledger: Ledger, keeps_new: Callable[[Path], bool] = lambda _: False) -> str:
    """Move all of `place` into `folder`. Return what to tell the user, or "" if another process was first.

    If the set-up has written a file again, the old version from `place` replaces it, unless `keeps_new(path)` is
    true. The version that loses is not deleted, but moved to a *store*, a folder in which zrun keeps such files.

    Raises:
        OSError: If a part stays at `place`.

    """
    name = Path(f"displaced-{ledger.attempt}-{secrets.token_hex(3)}")
    # The preferred store is in the run directory. The other is beside `folder`, in case a rename cannot get that far.
    stores = kept_files.places(ledger.node_dir.parent / kept_files.STORE, name, folder.parent)
    with _exclusive(ledger):
        if not reads.exists(place):
            return ""
        ledger.append(_BACK, place=str(place))
        _merge(place, folder, [store / folder.name for store in stores], keeps_new)

    message = f"the files of {place.name} are back in {folder}"
    # For a store that was never created, `files_of` returns only the store's own path.
    if used_stores := [str(store) for store in stores if any(path != store for path in kept_files.files_of(store))]:
        return f"{message}. Where the set-up wrote a file again, the other version is in {' and '.join(used_stores)}"
    return message


def put_back_all(ledger: Ledger) -> None:
    """Put back every folder that is still aside because its attempt ended during the set-up. Raises OSError."""
    for place, folder in left_aside(ledger).items():
        put_back(place, folder, ledger)


def _merge(place: Path, path: Path, displaced: Sequence[Path], keeps_new: Callable[[Path], bool]) -> None:
    """Move `place` to `path`, entry by entry if both are folders.

    If a file exists on both sides, the version that loses goes to one of the paths `displaced`, in the stores.
    """
    if kept_files.is_folder(place) and kept_files.is_folder(path):
        for part in list(place.iterdir()):
            _merge(part, path / part.name, [store / part.name for store in displaced], keeps_new)
        place.rmdir()
    elif os.path.lexists(path) and not kept_files.is_folder(place) and keeps_new(path):
        # The new file stays, and the old one goes to a store.
        kept_files.keep(place, displaced, kept_files.move)
    else:
        # The old file or folder returns, and whatever is in its way goes to a store.
        kept_files.put_back(place, path, displaced)


@contextmanager
def _exclusive(ledger: Ledger) -> Iterator[None]:
    """Exclude every other process, on all nodes. Raises OSError.

    A file lock may hold only within a node, as under Lustre's `localflock`. So the lock's holder also creates a file,
    the *claim*, which excludes the other nodes. Unlike a lock, a claim outlives a killed process. It therefore has the
    attempt in its name, so that a lost node's claim does not block the next attempt.
    """
    claim = ledger.node_dir.parent / f"output-aside-{ledger.attempt}.claim"
    deadline = time.monotonic() + _CLAIM_WAIT_S
    while time.monotonic() < deadline:
        with _locked(ledger):
            if _take_claim(claim, ledger.node_dir.name):
                try:
                    yield
                finally:
                    with suppress(OSError):
                        claim.unlink()
                return
        time.sleep(_CLAIM_POLL_S)
    raise TimeoutError(f"another node has not released {claim}")


def _take_claim(claim: Path, node: str) -> bool:
    """Return whether this node may go ahead. The claim is a symbolic link whose target is its owner's node name."""
    try:
        claim.symlink_to(node)  # one operation creates it and names its owner
    except FileExistsError:
        with suppress(FileNotFoundError):
            # A claim of this very node is left from a dead process, because a live one would still hold the lock.
            return claim.readlink().name == node
        return False
    except OSError:
        pass  # the lock must do: the files have to return even on a full disk, or one without links
    return True


@contextmanager
def _locked(ledger: Ledger) -> Iterator[None]:
    path = ledger.node_dir.parent / _LOCK
    handle = open_append(path)
    try:
        locks.lock(handle, fcntl.LOCK_EX, path)
        yield
    finally:
        locks.close(handle)
