"""Stores what zrun has put into a copy of a project, and so tells which of its files the job has made.

A copy lies beside the runs, because the launches of a command and the tasks of an array share it:

    runs/.zrun-code/train-7f3a91/
        copy.json           the CopyRecord
        tree/               stands for a folder above the project, so that `../data` is found
            data            a link
            project/        the copy itself

A *result* is any file or link in the copy's folder that zrun has not put there, or whose content has changed since. It
may lie beside the tree, since a computed path such as `Path(__file__).parents[2]` can lead further up than expected.
"""

import hashlib
import json
import stat
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from zrun.core.host import atomic_files
from zrun.core.host.trust import read_own
from zrun.core.storage import reads

STORE: Final = ".zrun-code"
"""The folder of the copies, beside the runs."""
TREE: Final = "tree"
RECORD: Final = "copy.json"
LOCK: Final = "in-use.lock"
COMMANDS: Final = "commands"
"""The folder with the records of the copy's commands. Each of srun's tasks may have another one."""
UNFINISHED: Final = "unfinished"
"""The file beside the tree to which a file is copied first."""
FORMAT: Final = 1
BYTECODE: Final = "__pycache__"
_CHUNK_BYTES: Final = 1 << 20


class CopiedFile(NamedTuple):
    size: int
    modified_ns: int
    digest: str

    @classmethod
    def of(cls, file: Path) -> "CopiedFile":
        status = file.stat()
        return cls(status.st_size, status.st_mtime_ns, _digest_of(file))

    def is_at(self, path: Path) -> bool:
        """Whether a regular file with this content is at `path`. Raises OSError."""
        status = reads.find_status(path, follow_links=False)
        if status is None or not stat.S_ISREG(status.st_mode) or status.st_size != self.size:
            return False
        return status.st_mtime_ns == self.modified_ns or _digest_of(path) == self.digest


@dataclass(slots=True)
class CopyRecord:
    """The keys of `files`, `folders` and `links` are paths within the tree.

    Attributes:
        folder: Where the copy was when this was written.
        project: The original, without links in its path.
        alias: The same as the user has spelled it, if that differs.
        place: The project's counterpart in the tree. It has one part for each folder that `..` can reach.
        name: The `--name` of the command that has used the copy last, if it had one.
        slurm_job: That command's Slurm job.
        slurm_step: Its step, if srun has started it as one of several tasks. `tasks` are those that have come.

    """

    folder: str
    project: str
    alias: str
    place: str
    files: dict[str, CopiedFile] = field(default_factory=dict)
    folders: list[str] = field(default_factory=list)
    links: dict[str, str] = field(default_factory=dict)
    name: str = ""
    slurm_job: str = ""
    slurm_step: str = ""
    tasks: list[str] = field(default_factory=list)

    @property
    def tree(self) -> Path:
        return Path(self.folder, TREE)

    @property
    def root(self) -> Path:
        """The project's counterpart."""
        return self.tree / self.place

    def write(self) -> None:
        atomic_files.write_bytes(Path(self.folder, RECORD), json.dumps({"format": FORMAT, **asdict(self)}).encode())

    def is_own(self, name: str) -> bool:
        """Whether this file or link in the tree is still as zrun has made it. Raises OSError."""
        path = self.tree / name
        if name in self.links:
            return reads.is_link(path) and str(path.readlink()) == self.links[name]
        return name in self.files and self.files[name].is_at(path)

    def find_edited_original(self, file: str) -> str | None:
        """Return the original of a copied file, if a renewal would replace the file with it. Raises OSError."""
        path = Path(file)
        copied = self.files.get(str(path.relative_to(self.tree))) if path.is_relative_to(self.root) else None
        if copied is None:
            return None
        original = Path(self.project, path.relative_to(self.root))
        return None if copied.is_at(original) or not copied.is_at(path) else str(original)


def read(folder: Path) -> CopyRecord | None:
    """Return the record with today's paths, or None if it is missing or damaged. Raises OSError."""
    try:
        fields = json.loads(read_own(folder / RECORD))
        if fields.pop("format") != FORMAT:
            return None
        record = CopyRecord(**fields)
        record.files = {name: CopiedFile(*values) for name, values in fields["files"].items()}
    except (*reads.ABSENT, ValueError, TypeError, KeyError, AttributeError):
        return None

    # A copy inside its project has moved with that.
    old_folder = Path(record.folder)
    for spelling in filter(None, (record.project, record.alias)):
        if old_folder != folder and old_folder.is_relative_to(spelling):
            inner = old_folder.relative_to(spelling).parts
            if folder.parts[-len(inner) :] == inner and folder.parents[len(inner) - 1].resolve() != Path(
                record.project
            ):
                record.project = str(folder.parents[len(inner) - 1].resolve())
                record.alias = ""
            break
    record.folder = str(folder)
    return record


def find_results(folder: Path) -> list[Path]:
    """Return the copy's results. A folder with nothing of zrun's stands for all that is in it. Raises OSError."""
    record = read(folder) or CopyRecord(str(folder), "", "", "")
    own_folders = set(record.folders)

    def search(parent: Path) -> list[Path]:
        results = []
        for path in reads.list_folder(parent):
            name = str(path.relative_to(record.tree))
            if reads.is_link(path) or not reads.is_folder(path):
                results += [] if record.is_own(name) else [path]
            elif name in own_folders:
                results += search(path)
            elif _has_files(path):
                results.append(path)
        return results

    others = (path for path in reads.list_folder(folder) if not _is_bookkeeping(path.name))
    beside_tree = [path for path in others if reads.is_link(path) or not reads.is_folder(path) or _has_files(path)]
    return [*search(record.tree), *beside_tree]


def _is_bookkeeping(name: str) -> bool:
    """The last are the record's temporary file, and what NFS leaves of a deleted file that is still open."""
    return name in {TREE, RECORD, LOCK, COMMANDS, UNFINISHED} or name.startswith((f".{RECORD}.", ".nfs"))


def _has_files(folder: Path) -> bool:
    """Whether the folder holds anything but empty folders and Python's bytecode. Raises OSError."""
    for path in reads.list_folder(folder):
        if reads.is_folder(path) and not reads.is_link(path):
            if _has_files(path):
                return True
        elif not (folder.name == BYTECODE and ".pyc" in path.name):
            return True
    return False


def _digest_of(file: Path) -> str:
    digest = hashlib.sha256()
    with file.open("rb") as content:
        while chunk := content.read(_CHUNK_BYTES):
            digest.update(chunk)
    return digest.hexdigest()
