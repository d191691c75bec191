"""Says what a copy holds: the selected files, the folders that they are in, and links to all else in those."""

import os
import re
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final

from zrun.core.errors import UsageError
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list, format_size
from zrun.formats.code_copies import BYTECODE, STORE, CopyRecord
from zrun.launch.code_copies import selection
from zrun.spec.copied_job import CODE_SUFFIXES, SETTINGS_SUFFIXES

MOST_BYTES: Final = 500 << 20
MOST_FILES: Final = 50_000
_MOST_LINKS: Final = 2000
"""A folder that would need more links holds data, and is linked as a whole."""
_UPWARDS: Final = re.compile(r"(?:\.\./){2,}")


@dataclass(slots=True)
class Selected:
    """`files` are copied. `withheld` would have been, but for a credential in them."""

    files: set[Path] = field(default_factory=set)
    withheld: list[Path] = field(default_factory=list)


@dataclass(slots=True)
class Layout:
    """By their paths within the tree: the folders, parents first, each file's original, and each link's text."""

    folders: list[str] = field(default_factory=list)
    files: dict[str, Path] = field(default_factory=dict)
    links: dict[str, str] = field(default_factory=dict)


def select(project: Path, workdir: Path, secrets: Collection[str]) -> Selected:
    """Raises UsageError if the project is too large, or OSError."""
    files = set(islice(selection.list_files(project, workdir), MOST_FILES + 1))
    _check_size(project, files)
    selected = Selected()
    for file in sorted(files):
        if reads.is_link(file):
            selected.files.add(file)
        elif os.access(file, os.R_OK):
            if selection.has_credential_name(file) or selection.holds_credential(file, secrets):
                selected.withheld.append(file)
            else:
                selected.files.add(file)
    return selected


def _check_size(project: Path, files: Collection[Path]) -> None:
    is_too_many = len(files) > MOST_FILES
    shares: Counter[str] = Counter()
    for file in files:
        status = None if is_too_many else reads.find_status(file, follow_links=False)
        shares[file.relative_to(project).parts[0]] += 1 if status is None else status.st_size
    if not is_too_many and shares.total() <= MOST_BYTES:
        return

    size = f"more than {MOST_FILES:,} files" if is_too_many else format_size(shares.total())
    largest = [name for name, share in shares.most_common(3) if share * 10 >= shares.total()]
    why = f"{project} is too large for copy_code: it has {size} to copy"
    if largest:
        why += f", mostly in {format_list(largest, 3)}"
    hint = f"the limits are {format_size(MOST_BYTES)} and {MOST_FILES:,} files. "
    if reads.exists(project / ".git"):
        raise UsageError(why, hint + "List data and output in .gitignore, so that they are linked and not copied")
    raise UsageError(why, hint + "Run `git init` in the code's folder, and list data and output in .gitignore")


def choose_place(project: Path, workdir: Path, words: Iterable[str], files: Iterable[Path]) -> Path:
    """Return the project's path within the tree. It is as deep as the job's `../..` lead out of the project."""
    levels = [1, *(_count_upwards(word) - len(workdir.relative_to(project).parts) for word in words)]
    for file in files:
        if file.name.endswith((*CODE_SUFFIXES, *SETTINGS_SUFFIXES, ".json")) and not reads.is_link(file):
            # A relative path begins at the file's own folder, or at the working directory.
            depth = min(len(folder.relative_to(project).parts) for folder in (file.parent, workdir))
            with file.open(errors="replace") as text:
                levels.append(_count_upwards(text.read(selection.SMALL_BYTES)) - depth)
    return Path(*project.parts[1:][-max(levels) :])


def _count_upwards(text: str) -> int:
    return max((len(match) // len("../") for match in _UPWARDS.findall(text)), default=0)


def _is_placeholder(file: Path) -> bool:
    """Whether the file only keeps a folder like `data` in the repository: it is Git's own, or hidden and empty."""
    status = reads.find_status(file, follow_links=False) if file.name.startswith(".") else None
    return status is not None and (file.name == ".gitignore" or not status.st_size)


class Planner:
    """Lays out the copy of `record`. Raises OSError."""

    def __init__(self, record: CopyRecord, workdir: Path, files: Collection[Path]) -> None:
        self._record = record
        self._project = Path(record.project)
        self._files = files
        self._runs_dir = Path(record.folder).parents[1].resolve()
        self._root = record.root.resolve()
        self._layout = Layout()
        # The runs' folder is no link, or a tool that follows links would find the copy inside itself.
        self._required = {workdir, *workdir.parents, self._runs_dir, *self._runs_dir.parents}
        parents = {file.parent for file in files if not _is_placeholder(file)}
        self._with_files = parents.union(*(folder.parents for folder in parents))

    def plan(self) -> Layout:
        place = Path(self._record.place)
        above = zip(place.parents, self._project.parents, strict=False)
        for inner, folder in reversed(list(above)):
            self._add_above(folder, inner, place.parts[len(inner.parts)])
        self._add_folder(self._project, place)
        return self._layout

    def _add_above(self, folder: Path, inner: Path, next_name: str) -> None:
        """Link to the project's neighbours. Hidden ones, such as a home's `.ssh`, are left out."""
        self._layout.folders.append(str(inner))
        with suppress(PermissionError):
            for path in reads.list_folder(folder):
                is_way_to_project = self._project.is_relative_to(path) or path.name == next_name
                if not (is_way_to_project or path.name.startswith(".")):
                    self._add(path, inner / path.name)

    def _add_folder(self, folder: Path, inner: Path) -> None:
        self._layout.folders.append(str(inner))
        with suppress(PermissionError):
            for path in reads.list_folder(folder):
                if path.name not in {BYTECODE, STORE}:
                    self._add(path, inner / path.name)

    def _add(self, path: Path, inner: Path) -> None:
        if reads.is_link(path):
            target = Path(os.path.realpath(path))
            if target == self._runs_dir:
                self._add_folder(path, inner)
            else:
                self._add_link(inner, self._find_counterpart(target) or path)
        elif path in self._files:
            self._layout.files[str(inner)] = path
        elif path in self._required or (path in self._with_files and not self._holds_data(path)):
            self._add_folder(path, inner)
        else:
            self._add_link(inner, path)

    def _find_counterpart(self, target: Path) -> Path | None:
        """A link to the project's code leads to that of the copy."""
        is_copied = target in self._files or (target in self._with_files and target.is_relative_to(self._project))
        return self._root / target.relative_to(self._project) if is_copied else None

    def _holds_data(self, folder: Path) -> bool:
        others = (path for path in folder.iterdir() if path not in self._files and path not in self._with_files)
        return next(islice(others, _MOST_LINKS, None), None) is not None

    def _add_link(self, inner: Path, target: Path) -> None:
        """A copy inside its project gets relative links, so that the two can be moved or mounted elsewhere together."""
        is_relative = self._root.is_relative_to(self._project) or target.is_relative_to(self._root)
        parent = self._root.parents[len(Path(self._record.place).parts) - 1] / inner.parent
        self._layout.links[str(inner)] = os.path.relpath(target, parent) if is_relative else str(target)
