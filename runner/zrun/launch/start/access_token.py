"""Gives a run that is about to start a token that no other user has been able to read, even in a copy."""

import os
import secrets
from contextlib import suppress

from zrun.client import credential_store
from zrun.client.lookup import read_token, token_from_env
from zrun.client.registry import state_folder
from zrun.core import env
from zrun.core.auth.exposed_token import linked_token_name, locate_token, remove_token, replace_token, was_exposed
from zrun.core.host import atomic_files, private_files
from zrun.core.run_dir import RunFolder
from zrun.core.stdio import say
from zrun.core.storage import reads
from zrun.launch import slurm_runs
from zrun.launch.runs_on_volume import is_on_volume
from zrun.launch.supervisor import backend
from zrun.launch.supervisor.files import living_children
from zrun.spec.job import JobSpec


def renew_token(folder: RunFolder, given_token: str = "") -> None:
    """Like `secure_token`, for a run that continues. A token that a kill or `scancel` has left is replaced too.

    It is kept only if something may still use it: a surviving process, the same Slurm job after a requeue, or nodes
    that join by themselves.
    """
    may_be_in_use = living_children(folder) or slurm_runs.is_left_to_us(folder) or backend.read(folder).port
    if not may_be_in_use and not was_exposed(folder):
        remove_token(folder)
    secure_token(folder, given_token)


def secure_token(folder: RunFolder, given_token: str = "") -> None:
    """Replace an exposed or deleted token. Raises UsageError if the file system has no private files.

    `given_token` is one that other nodes already have. It takes the place of the run's own in any case.
    """
    if not reads.exists(folder.token, follow_links=False):  # the job had ended
        if not given_token and backend.read(folder).port:  # see `withdraw_token`
            given_token = credential_store.read(folder.job).get(env.TOKEN) or token_from_env()
        replace_token(folder, given_token)
        return
    if not was_exposed(folder):
        if given_token:
            replace_token(folder, given_token)
        return
    if not given_token and backend.read(folder).port:
        given_token = token_from_env()  # after `zrun resume`, the other nodes still join with this one
    if not given_token and "agent" in living_children(folder):
        return  # its ranks may have outlived the previous launch, and the coordinator closes the file again

    exposed_token = read_token(folder)
    replace_token(folder, given_token)
    exposure = f"other users could read the token of {folder.job}"
    if given_token and given_token == exposed_token:
        say(f"zrun: warning: {exposure}, which is that of {env.TOKEN}; give all nodes a new one")
    else:
        say(f"zrun: {exposure}, so it has a new one; dashboard logins and derived tokens no longer work")


def place_token(folder: RunFolder, spec: JobSpec, run_backend: backend.Backend) -> str:
    """Keep the token off a volume that maps users, where that is possible. Return a warning if it stays on one.

    It is possible if zrun itself has chosen the volume, and no other node needs the token. Call `secure_token` first.
    """
    if "agent" not in living_children(folder):  # a surviving agent goes on with the token that it has
        has_other_nodes = spec.nodes_max > 1 or spec.placement.spares or run_backend.agents or run_backend.hosts
        may_be_joined = has_other_nodes or run_backend.port or spec.is_task
        wants_link = is_on_volume(folder.root.parent) and not may_be_joined and _find_mapped_owner(folder) is not None
        is_linked = locate_token(folder) != folder.token
        if wants_link and not (is_linked and read_token(folder)):  # a new container has a new state folder
            with suppress(OSError):
                _link_new_token(folder)
        if is_linked and not (wants_link and read_token(folder)):
            replace_token(folder)

    owner = _find_mapped_owner(folder)
    if owner is None or locate_token(folder) != folder.token:
        return ""
    return (
        f"the file system of {folder.root.parent} gives your files to uid {owner}, so everyone whom it maps to that "
        "user can read this job's token, and run commands as you; to avoid that, choose another place with --run-dir"
    )


def _find_mapped_owner(folder: RunFolder) -> int | None:
    """Return the owner that this user's files get in the run directory, if that is another user."""
    with suppress(OSError):
        owner = folder.token.lstat().st_uid
        return None if owner == os.geteuid() else owner
    return None


def _link_new_token(folder: RunFolder) -> None:
    """Make `token` a link to a new token in the state folder, unless that is no more private. Raises OSError."""
    file = state_folder() / "tokens" / linked_token_name(folder)
    private_files.make_folder(file.parent)
    atomic_files.write_bytes(file, f"{secrets.token_hex(32)}\n".encode())
    status = file.stat()
    if status.st_uid != os.geteuid() or status.st_mode & 0o077:
        file.unlink()
        return

    link = folder.root / f".token.{secrets.token_hex(4)}.tmp"
    link.symlink_to(file)
    link.replace(folder.token)
