"""command.json: the latest command that has launched or resumed a run.

The next command compares itself with this record, by the rule in spec/identity/, to find the run that it continues.
A copy lies in an external `checkpoint.dir`, so that the run is found even if its own directory is gone.
"""

import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zrun.client.stored import read_spec
from zrun.core import env, split_runs
from zrun.core.host import atomic_files
from zrun.core.release import RELEASE
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.formats.checkpoint.directory import CONTROL
from zrun.spec.identity.invocation import Invocation
from zrun.spec.identity.values import Identity
from zrun.spec.job import JobSpec

FILE: Final = "command.json"


class CommandRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A command, stored as digests, because its values may be secret.

    Attributes:
        identity: Its settings, words and variables, as digests salted with the run's id. None up to release 0.4.0.
        has_twin: Another run had the same identity at the same time, or below the same command. So nothing tells which
            of the two a repetition means.
        command: In those old records, a digest of the words and the settings.
        variables: In those old records, the digests of the variables.
        release: The record's stamp (core/release.py).

    """

    run_dir: str
    identity: Identity | None = None
    has_twin: bool = False
    command: str = ""
    variables: dict[str, str] = {}
    release: str = ""

    @classmethod
    def of(cls, folder: RunFolder, identity: Identity, *, has_twin: bool) -> "CommandRecord":
        # A path may have bytes that are not valid UTF-8. JSON cannot hold those, so they are replaced.
        run_dir = str(folder.root).encode(errors="replace").decode()
        return cls(run_dir, identity.with_hashed_texts(folder.job), has_twin, release=RELEASE)

    @property
    def folder(self) -> RunFolder:
        return RunFolder(Path(self.run_dir))

    def write(self, directory: Path) -> None:
        with suppress(OSError):  # the run then continues only with --resume
            atomic_files.write_bytes(directory / FILE, msgspec.json.encode(self))


def read(directory: Path) -> CommandRecord | None:
    try:
        return msgspec.json.decode((directory / FILE).read_bytes(), type=CommandRecord)
    except (OSError, msgspec.DecodeError):
        return None


def changed_variables(folder: RunFolder, spec: JobSpec) -> list[str]:
    """Return the variables in which this process differs from the command that has launched the run."""
    record = read(folder.root)
    if record is None or record.identity is None:
        return []
    identity = Invocation.of(spec, env.snapshot(), time.time()).identity.with_hashed_texts(folder.job)
    return list(identity.changed_variables(record.identity))


def withdraw(folder: RunFolder) -> None:
    """Delete the record in the `checkpoint.dir` of a run that has succeeded or is being removed.

    Otherwise it would lead a later command to that run.
    """
    directory = folder.root / read_spec(folder)["checkpoint"]["dir"] / CONTROL
    if (record := read(directory)) is not None and record.folder.job == folder.job:
        with suppress(OSError):
            (directory / FILE).unlink()
            _remove_if_unused(folder, directory)


def _remove_if_unused(folder: RunFolder, control: Path) -> None:
    """Delete a split run's folder in the project if it has only locks and the like. Raises OSError."""
    if (project_folder := split_runs.find_project_folder(folder.root)) is None:
        return
    control = control.resolve()
    # Every other entry is a folder on the way to the control folder, or a file directly in that.
    entries = (path.resolve() for path in reads.walk(project_folder) if path != RunFolder(project_folder).gitignore)
    if all(control.is_relative_to(path) or (path.parent == control and reads.is_file(path)) for path in entries):
        shutil.rmtree(project_folder)
