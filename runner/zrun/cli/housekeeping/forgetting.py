"""Takes a deleted run off the lists: that of its standing coordinator, and the user's own registry."""

import os
from contextlib import suppress

from zrun.client import registry
from zrun.client.lookup import connect
from zrun.core.errors import NotFoundError, UnreachableError, UsageError, ZrunError
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads


class StillNeededError(UsageError):
    """The coordinator refuses to forget the job, because it has not finished or its run directory exists."""


def forget_run(job: str, folder: RunFolder | None, address: str, silent: set[str], *, was_deleted: bool) -> str:
    """Forget a run of a standing cluster, and return a warning or "". Raises StillNeededError.

    `folder` is where the run has been, and `address` its coordinator, as far as they are known. Unless this command has
    deleted it, the directory may only be out of this machine's sight. `silent` collects the coordinators that have not
    answered. They are not asked again, since each request may take seconds to fail.
    """
    warning = ""
    is_told = False
    if address in silent:
        warning = f"the coordinator may still list {job}"
    elif address:
        try:
            _tell_coordinator(job, address, was_deleted=was_deleted)
        except StillNeededError:
            raise
        except ZrunError as error:
            warning = f"the coordinator may still list {job}: {error}"
            if isinstance(error, UnreachableError):
                silent.add(address)
        else:
            is_told = True

    if folder is not None and is_told:
        with suppress(OSError):
            folder.removal_marker.unlink()
    elif folder is not None:
        with suppress(OSError):
            folder.removal_marker.touch()
            warning += "; it forgets the job at its next start" if warning else ""

    # The deleted directory may have been a copy of the registered one.
    if any(entry.job == job and not reads.may_exist(entry.folder) for entry in registry.list_runs()):
        registry.unregister(job)
    return warning


def _tell_coordinator(job: str, address: str, *, was_deleted: bool) -> None:
    with connect(address) as client:
        try:
            status = client.status(job)
        except NotFoundError:
            return
        # The id may be the prefix of another, or the deleted directory a copy.
        if status["job"] != job or os.path.lexists(status["run_dir"]):
            return
        try:
            # After a deletion, a network file system may still show the directory to the coordinator.
            client.send_command(job, "forget", {"unless_stored": not was_deleted})
        except UsageError as error:
            raise StillNeededError(str(error), error.hint) from error
