"""Ends a restart at the moment at which it would use an edit that the comparison before its start could not foresee.

A restart need not do what the first attempt did: it may import a module only to resume, or find a new file under an
old name. And the user may still be editing. After its set-up, a job meets an edit just as it would without zrun.
"""

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NoReturn

from zrun.core import env
from zrun.core.diagnosis.risks import FILES_EDITED
from zrun.core.ipc.events import RankEventKind, RankEventWriter
from zrun.core.ipc.heartbeat import wake_path
from zrun.core.strings.commands import quote_command
from zrun.restart.edits import callers, copies, record, versions
from zrun.restart.edits.comparison import list_expected
from zrun.restart.edits.record import Entry
from zrun.restart.edits.recorder import ProcessOrigin
from zrun.restart.edits.versions import InputVersion

_KILLED_WITHIN_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class LaunchedCode:
    """What a restart knows of the launched modules. A spawned worker gets it from its parent."""

    texts: dict[str, bytes]
    """Of the files that are served."""
    own: dict[str, set[InputVersion]]
    """The versions that this node's modules must have."""
    of_any_node: dict[str, set[InputVersion]]
    generated: frozenset[str]
    """The modules that were made while the job ran, and that a command may make again at each start."""
    files_by_name: dict[str, set[str]]
    launched_at: float
    is_new_node: bool
    """Its files may have been copied to it since the launch, so their times say little."""
    restarted_at: float
    copies_folder: str
    notes: str
    """The rank's event file."""

    def find_edit(self, file: str, name: str, *, is_in_project: bool) -> str:
        """Return why the set-up must not run a file that is not served, or "". `name` is that of a plain import."""
        # While it serves, zrun knows that the user has edited the project. Otherwise only clear evidence counts.
        is_strict = bool(self.texts)
        if is_strict and name != callers.MAIN and file not in self.files_by_name.get(name, {file}):
            return f"{file} has taken the place of the module {name} while the job ran"
        if not is_strict and (not name or file in self.generated):
            return ""

        load_copy = partial(copies.load, Path(self.copies_folder))
        known = self.own.get(file) or self.of_any_node.get(file, set())
        if any(not versions.is_edited(file, version, load_copy) for version in known):
            return ""
        if file in self.own:
            return f"{file} was edited while the job ran"

        if self.is_new_node and not (is_strict or known):
            return ""
        status = os.stat(file)  # noqa: PTH116
        # A file that is moved or copied into place may keep its modification time.
        changed_at = max(status.st_mtime, status.st_ctime) if is_strict else status.st_mtime
        may_be_generated = changed_at > self.restarted_at - 1 and not (is_strict and is_in_project)
        if changed_at <= self.launched_at or may_be_generated:
            return ""
        return f"{file} was edited while the job ran, and the restart is the first to import it"

    def is_reinstalled(self, file: str) -> bool:
        """Whether an installed module is newer than the served ones, as after `git pull && pip install .`."""
        if not self.texts or self.is_new_node or "-packages/" not in file:
            return False
        try:
            return self.launched_at < os.stat(file).st_mtime  # noqa: PTH116
        except OSError:  # code may name a file that does not exist
            return False

    def end_job(self, what: str) -> NoReturn:
        """Works in any process of the rank. It raises nothing, since the script could catch that and go on."""
        try:
            events = RankEventWriter(Path(self.notes), wake_path(Path(env.get(env.SHM_DIR))))
            events.write(RankEventKind.RESUME_RISK, code=FILES_EDITED, what=what, hint=describe_remedy())
            time.sleep(_KILLED_WITHIN_S)
        finally:
            os._exit(1)


def describe_launched_code(
    entries: Sequence[Entry], origin: ProcessOrigin, texts: dict[str, bytes], notes: Path
) -> LaunchedCode:
    node_dir = Path(origin.node_dir)
    of_record = [entry for entry in entries if entry["requested"] == origin.requested]
    earlier = [entry for entry in of_record if entry["attempt"] < origin.attempt]
    modules = [entry for entry in earlier if entry["event"] == record.READ and entry["file"].endswith(".py")]
    of_any_node: dict[str, set[InputVersion]] = {}
    files_by_name: dict[str, set[str]] = {}
    for entry in modules:
        of_any_node.setdefault(entry["file"], set()).add(InputVersion(entry["size"], entry["digest"], entry["tree"]))
        if entry.get("module"):
            files_by_name.setdefault(entry["module"], set()).add(entry["file"])

    def find_start(is_wanted: Callable[[Entry], bool]) -> float | None:
        starts = (entry for entry in of_record if entry["event"] == record.STARTED and is_wanted(entry))
        return min((entry["at"] for entry in starts), default=None)

    own_start = find_start(lambda entry: entry["node"] == node_dir.name and entry["attempt"] < origin.attempt)
    expected = list_expected(earlier, origin.requested, node_dir.name, origin.place)
    return LaunchedCode(
        texts=texts,
        own={file: of_file for file, of_file in expected.items() if file in of_any_node},
        of_any_node=of_any_node,
        generated=frozenset(entry["file"] for entry in modules if entry["is_new"]),
        files_by_name=files_by_name,
        launched_at=(None if texts else own_start) or find_start(lambda _: True) or 0.0,
        is_new_node=own_start is None,
        restarted_at=find_start(lambda entry: entry["attempt"] == origin.attempt) or time.time(),
        copies_folder=str(copies.locate(node_dir.parent, origin.requested)),
        notes=str(notes),
    )


def describe_remedy() -> str:
    return (
        f"undo the change, unless it is meant for this job too; then run {quote_command('resume', env.get(env.JOB))}. "
        "With --allow-changed code, restarts take the files as they are"
    )
