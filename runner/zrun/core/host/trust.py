"""Decides whether another user could have supplied a file or folder from which zrun would load or run something.

A path is trusted if only this user and root can change it, or any folder on the way to it. Setups that are usual and
safe count as well:

- A file system that maps users, as NFS does with root squash, gives this user's files another owner.
- In a user namespace, root's folders have no owner that the namespace knows.
- With umask 002, folders are writable by a group that has only this user in it.
- Whoever may change the home directory can already run code as this user.

There are four checks, for different kinds of places:

    why_untrusted                a path and all folders on the way to it, as for a cached library
    why_not_private              one folder that nobody else may even read, such as a temporary one
    describe_foreign_ownership   only the owners of a folder and its entries, in the user's project
    open_own                     only the owner of one file

`cache_folder` and `make_temporary_folder` use them to choose places for zrun's own files.
"""

import grp
import os
import pwd
import stat
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host.private_files import open_plain
from zrun.core.host.probe_files import stat_new_file
from zrun.core.host.procfs import read_or_empty

_UID_MAP: Final = Path("/proc/self/uid_map")
_MAX_VISITED_PATHS: Final = 1000
"""Ends the walk along links that form a loop."""


class UntrustedError(PermissionError):
    """Another user could have supplied the file."""


def why_untrusted(path: Path, *, exported: bool = False, missing_ok: bool = False) -> str:
    """Return how another user could control `path`, or "" if nobody can.

    Args:
        path: A file or folder.
        exported: The path will be put in an environment variable, and so be loaded unchecked, even on other nodes.
            It must then not be below a shared folder such as /tmp, because anyone could create it on such a node.
        missing_ok: Judge only the part of the path that exists.

    """
    # The home directory and the folders above it may have any owner, and be writable by their group. That does not hold
    # for a home such as /tmp/alice, which anyone could have created.
    folders_to_home: set[Path] = set()
    for home in _homes():
        if not _is_in_shared_folder(home):
            folders_to_home.update((home, *home.parents))

    # Visit the path, all folders above it, and whatever their links point to.
    # `is_target` tells the path itself from a folder on the way to it.
    pending = [(path.absolute(), True)]
    for _ in range(_MAX_VISITED_PATHS):
        if not pending:
            return ""
        place, is_target = pending.pop()
        if place != place.parent:
            pending.append((place.parent, False))
        try:
            status = place.lstat()
            if stat.S_ISLNK(status.st_mode):
                pending.append((place.parent / place.readlink(), is_target))
        except OSError as error:
            if missing_ok and isinstance(error, FileNotFoundError):
                continue
            return f"{place}: {error.strerror}"

        is_home_or_above = not is_target and place in folders_to_home
        # In a user namespace, a folder such as /usr has an unmapped owner, although it is root's.
        has_excused_owner = is_home_or_above or (not is_target and _is_unmapped(status.st_uid))
        if not has_excused_owner and not is_own(place, status):
            return f"{place} belongs to another user"

        # A folder such as /tmp may be on the way to the path, although everybody can write to it.
        may_be_shared = not is_target and not exported and _is_temporary_folder(place, status)
        if _is_open_to_others(status, trusts_group=is_home_or_above) and not may_be_shared:
            return f"{place} is writable by other users"
    return f"{path} has too many links"


def why_not_private(folder: Path) -> str:
    """Return why a folder is not this user's alone, or "". Ask at each use: one in /tmp may have been replaced."""
    try:
        status = folder.lstat()
    except OSError as error:
        return f"{folder}: {error.strerror}"
    if not stat.S_ISDIR(status.st_mode):
        return f"{folder} is not a directory"
    if not is_own(folder, status) or not os.access(folder, os.X_OK):
        return f"{folder} belongs to another user"
    return f"{folder} is open to other users" if status.st_mode & 0o077 else ""


def describe_foreign_ownership(folder: Path) -> str:
    """Return which of a folder and its entries another user has created, or "" if none.

    It suits a folder in the user's project. Whom they let write there is their decision, as it is for their script.
    """
    with suppress(OSError):  # what cannot be listed cannot be loaded either
        # If the folder is a link, both the link and its target must be this user's.
        if not is_own(folder, folder.lstat()) or not is_own(folder, folder.stat()):
            return f"{folder} belongs to another user"
        for entry in folder.iterdir():
            with suppress(FileNotFoundError):
                if not is_own(entry, entry.lstat()):
                    return f"{entry} belongs to another user"
    return ""


def open_own(path: Path) -> int:
    """Open a regular file that this user or root has written, and return its descriptor.

    The open file is checked, so no folder above it has to be trusted. Raises UntrustedError or another OSError.
    """
    handle = open_plain(path)
    if not is_own(path, os.fstat(handle)):
        os.close(handle)
        raise UntrustedError(f"{path} belongs to another user")
    return handle


def read_own(path: Path) -> bytes:
    """Return the contents of a file, as `open_own` checks it."""
    with os.fdopen(open_own(path), "rb") as file:
        return file.read()


def cache_folder(*, exported: bool = False) -> Path:
    """Return zrun's folder in the first cache directory that is trusted. Raises UntrustedError."""
    reasons = []
    for folder in _cache_folders():
        if not (reason := why_untrusted(folder, exported=exported, missing_ok=True)):
            return folder
        reasons.append(reason)
    raise UntrustedError(f"{reasons[0]}; set XDG_CACHE_HOME to a directory that only you can write to")


def temporary_places() -> Iterator[Path]:
    """Yield the node's temporary directories, the preferred one first."""
    places = map(Path, filter(None, (env.get("TMPDIR"), "/tmp", "/var/tmp", "/dev/shm")))  # noqa: S108 - callers check
    return filter(Path.is_absolute, places)


def make_temporary_folder(prefix: str) -> "tempfile.TemporaryDirectory[str]":
    """Create a folder in the first temporary directory that keeps it private, or else where Python would."""
    for place in temporary_places():
        with suppress(OSError):
            folder = tempfile.TemporaryDirectory(prefix=prefix, dir=place, ignore_cleanup_errors=True)
            if not why_not_private(Path(folder.name)):
                return folder
            folder.cleanup()
    return tempfile.TemporaryDirectory(prefix=prefix, ignore_cleanup_errors=True)


def _cache_folders() -> Iterator[Path]:
    if cache := env.get("XDG_CACHE_HOME"):
        yield Path(cache, "zrun").absolute()
    yield from (home / ".cache" / "zrun" for home in _homes())
    yield from (place / f"zrun-cache-{os.geteuid()}" for place in temporary_places())


def _homes() -> Iterator[Path]:
    """Yield HOME and the account's home directory, each also without its links."""
    homes = [env.get("HOME")]
    with suppress(KeyError):  # a container may have no entry for the user
        homes.append(pwd.getpwuid(os.geteuid()).pw_dir)
    for home in homes:
        if home.startswith("/") and os.path.isdir(home):  # noqa: PTH112 - never raises
            yield from (Path(home), Path(os.path.realpath(home)))


def _is_in_shared_folder(home: Path) -> bool:
    """Whether anyone could have created this home directory."""
    with suppress(OSError):
        return any(folder.stat().st_mode & stat.S_IWOTH for folder in home.parents)
    return True


def is_own(path: Path, status: os.stat_result) -> bool:
    """Whether the owner is this user, root, or the user to which the file system maps this one."""
    if status.st_uid in (os.geteuid(), 0):
        return True
    folder = path if stat.S_ISDIR(status.st_mode) else path.parent
    return status.st_uid == _owner_of_new_files(folder, status.st_dev)


def _owner_of_new_files(folder: Path, device: int) -> int | None:
    """Return the owner that this user's files get on a file system, or None if none can be created in `folder`."""
    with suppress(OSError):
        status = stat_new_file(folder)
        return status.st_uid if status.st_dev == device else None
    return None


def _is_unmapped(uid: int) -> bool:
    """Whether the owner is outside this user namespace."""
    # Each line has the first id inside the namespace, the first id outside it, and their count.
    ranges = [[*map(int, line.split())] for line in read_or_empty(_UID_MAP).splitlines()]
    return bool(ranges) and not any(first <= uid < first + count for first, _, count in ranges)


def _is_temporary_folder(place: Path, status: os.stat_result) -> bool:
    """Whether a shared folder is meant for private files.

    That is shown by the sticky bit, as on /tmp. A mount point of root's counts too, because Kubernetes mounts its
    volumes without that bit.
    """
    return bool(status.st_mode & stat.S_ISVTX) or (status.st_uid == 0 and os.path.ismount(place))


def _is_open_to_others(status: os.stat_result, *, trusts_group: bool) -> bool:
    if stat.S_ISLNK(status.st_mode):  # its mode means nothing
        return False
    is_open_to_group = bool(status.st_mode & stat.S_IWGRP) and not (trusts_group or _is_private_group(status.st_gid))
    return is_open_to_group or bool(status.st_mode & stat.S_IWOTH)


def _is_private_group(gid: int) -> bool:
    """Whether the group is the one that was created for this user, and has no other members."""
    try:
        user = pwd.getpwuid(os.geteuid())
        group = grp.getgrgid(gid)
    except KeyError:
        return False
    return gid == user.pw_gid and group.gr_name == user.pw_name and set(group.gr_mem) <= {user.pw_name}
