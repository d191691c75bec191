"""Finds runs that the registry does not list, as in a container with a new home directory: by path, or in ./runs."""

import heapq
import os
from contextlib import suppress
from pathlib import Path

from zrun.client import registry
from zrun.client.registry import RunEntry
from zrun.client.stored import read_spec
from zrun.core.errors import NotFoundError
from zrun.core.host.procfs import list_or_empty
from zrun.core.host.trust import describe_foreign_ownership
from zrun.core.ids import JOB_ID
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads


def list_runs() -> tuple[list[RunEntry], list[RunEntry]]:
    """Return the registered runs, and the user's other runs in ./runs, each newest first.

    A copy in ./runs hides its registered original, which a command that is given beside the copy must not change.
    """
    registered = registry.list_runs()
    listed_folders = {entry.job: entry.folder for entry in registered}
    unlisted = []
    for path in list_or_empty(Path("runs")):
        is_listed = path.name in listed_folders and is_same_folder(path, listed_folders[path.name])
        if not is_listed and (entry := _describe(path.absolute())) and not describe_foreign_ownership(path):
            unlisted.append(entry)

    hidden = {entry.job for entry in unlisted}
    unlisted.sort(key=lambda entry: entry.started, reverse=True)
    return [entry for entry in registered if entry.job not in hidden], unlisted


def list_all_runs() -> list[RunEntry]:
    """Return the runs that `zrun ls` and the read-only dashboard show, newest first."""
    return list(heapq.merge(*list_runs(), key=lambda entry: entry.started, reverse=True))


def is_path(argument: str) -> bool:
    """Whether a JOB argument is a path. Neither an id nor a name has a slash, or begins with a dot."""
    return "/" in argument or argument in {".", ".."}


def find_by_path(argument: str) -> RunEntry:
    """Return the run in this directory. Raises NotFoundError."""
    path = Path(os.path.abspath(argument))  # noqa: PTH100 - keeps the links under which a run was launched
    if reads.is_link(path):
        path = path.resolve()
    for entry in registry.list_runs():
        if entry.job == path.name and is_same_folder(path, entry.folder):
            return entry  # it may name a standalone coordinator
    if (unlisted_entry := _describe(path)) is None:
        raise NotFoundError(f"{argument} is not a readable run directory", "give a path such as runs/JOB")
    return unlisted_entry


def is_same_folder(folder: Path, other: Path) -> bool:
    with suppress(OSError):
        return folder.samefile(other)
    return False


def _describe(path: Path) -> RunEntry | None:
    folder = RunFolder(path)
    with suppress(OSError):
        if JOB_ID.fullmatch(folder.job) and (name := read_spec(folder)["name"]):
            return RunEntry(folder.job, name, str(path), folder.spec_json.stat().st_mtime)
    return None
