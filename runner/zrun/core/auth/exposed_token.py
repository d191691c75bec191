"""Deals with a run's token that other users could read, as after `chmod -R g+rX` or a mount with Kubernetes' fsGroup.

A new launch replaces such a token. Within a launch, the job's agents and viewers still depend on it. So a coordinator
that restarts only closes the file again, and leaves a marker for the next launch.

The token is deleted when its job has ended.
"""

import secrets
from contextlib import suppress
from pathlib import Path

from zrun.core.errors import UsageError
from zrun.core.host import atomic_files
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads


def _marker(folder: RunFolder) -> Path:
    return folder.root / "token-exposed"


def linked_token_name(folder: RunFolder) -> str:
    """The name of a token's file outside the run directory. On a volume that maps users, `token` may link to it."""
    return f"{folder.job}.token"


def locate_token(folder: RunFolder) -> Path:
    """Return the file that holds the token. A link to any file of another name is not followed."""
    with suppress(OSError):
        target = folder.token.readlink()
        if target.is_absolute() and target.name == linked_token_name(folder):
            return target
    return folder.token


def _is_open_to_others(folder: RunFolder) -> bool:
    with suppress(FileNotFoundError):  # the coordinator creates one
        return bool(locate_token(folder).lstat().st_mode & 0o077)
    return False


def was_exposed(folder: RunFolder) -> bool:
    return _is_open_to_others(folder) or reads.exists(_marker(folder))


def replace_token(folder: RunFolder, token: str = "") -> None:
    """Store `token`, or else a random one. Raises UsageError if the file system cannot keep it private."""
    # The given token is written only once the place has proved to be private.
    atomic_files.write_bytes(folder.token, f"{secrets.token_hex(32)}\n".encode())
    if _is_open_to_others(folder):
        raise UsageError(
            f"the file system of {folder.root.parent} lets other users read every file, even a run's access token",
            "mount it with private modes, such as file_mode=0600, or keep the runs elsewhere with --run-dir",
        )
    if token:
        atomic_files.write_bytes(folder.token, f"{token}\n".encode())
    _marker(folder).unlink(missing_ok=True)


def close_token(folder: RunFolder) -> bool:
    """Make an exposed token private again without changing it. Return whether it was exposed."""
    if not _is_open_to_others(folder) or reads.is_link(locate_token(folder)):
        return False
    with suppress(OSError):  # a full disk must not keep the coordinator from its job
        _marker(folder).touch(0o600)
    with suppress(OSError):  # the coordinator then refuses the token
        locate_token(folder).chmod(0o600)
    return True


def remove_token(folder: RunFolder) -> None:
    """Delete the token of a job that has ended, so that a copy of the project does not hold it."""
    for path in (locate_token(folder), folder.token):
        with suppress(OSError):
            path.unlink()
