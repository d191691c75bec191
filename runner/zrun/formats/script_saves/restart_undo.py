"""Puts back the originals (see originals.py) once zrun has ended a restart for damage, or it has been stopped.

Each node puts back the files of its own disks when its ranks have gone. The node whose ranks go last puts back those
on shared storage. An original that cannot return goes to `preserved/`. So does the restart's version of a file that is
put back. If that version cannot be kept, it stays where it is, and the original does not return.
"""

import filecmp
import os
import shutil
import stat
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from zrun.core.host import procfs
from zrun.core.run_dir import RunFolder
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list
from zrun.formats.script_saves import kept_files, originals
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.formats.script_saves.originals import Change, Original, Originals, Version, version_of

_RANKS_GONE: Final = "ranks-gone"
"""A ledger event: no rank of the attempt lives on `node`, which has put back the files of its own disks."""
_IN_USE: Final = "has-only-copies"
"""A file in the store: an original could neither return nor move to `preserved/`, so the store must stay."""
_MAX_NAMED: Final = 10
_COMPARED_BYTES: Final = 1 << 20
"""A larger file counts as unchanged by its size and time alone."""


@dataclass(slots=True)
class Outcome:
    """The paths of the files that the restart has changed, by what has become of them."""

    preserved_dir: Path
    """Has the originals that were kept, but not put back."""
    put_back: list[str] = field(default_factory=list)
    appended: list[str] = field(default_factory=list)
    foreign: list[str] = field(default_factory=list)
    """Someone else has changed them since."""
    failed: list[str] = field(default_factory=list)
    """Their originals were kept, but an error has prevented their return."""
    left_both: list[str] = field(default_factory=list)
    """Their originals would have overwritten the only copy of the restart's version."""
    not_kept: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    """Their originals stay, since the restart may go on in another attempt."""
    elsewhere: list[str] = field(default_factory=list)
    """The places of those originals that are missing from `preserved_dir`."""

    def describe_put_back(self) -> str:
        return f"zrun has put back what the restart had replaced or deleted: {_name(self.put_back)}"

    def describe_rest(self) -> list[str]:
        """Return a sentence for each kind of file that is not as it was before the restart."""
        places = format_list([str(self.preserved_dir), *self.elsewhere], _MAX_NAMED)
        earlier = f"; see {places} for what was there before the restart"
        kinds = [
            ("the restart has replaced or deleted files", self.kept, earlier),
            ("the restart has replaced or deleted files that zrun could not keep", self.not_kept, ""),
            ("zrun could not put back files that the restart has replaced or deleted", self.failed, earlier),
            ("zrun has left the restart's version of files, which it could keep nowhere else", self.left_both, earlier),
            ("zrun has not put back files that someone else has changed since the restart", self.foreign, earlier),
            ("the restart has appended to files", self.appended, ""),
        ]
        return [f"{what}: {_name(paths)}{remark}" for what, paths, remark in kinds if paths]


def undo_restart(ledger: Ledger, *, are_all_gone: bool, undecided_since: int = 0) -> Outcome | None:
    """Call once this node's ranks of the ledger's attempt have gone. Return None if no originals were kept.

    `are_all_gone` says that no node has ranks any more, even if one has not said so, as a lost one. `undecided_since`
    is the restart's first attempt, if zrun has not ended it for damage. Raises OSError.
    """
    first_attempt = _find_restart(ledger.read(), ledger.attempt, undecided_since)
    outcome = None
    if first_attempt is not None:
        outcome = Outcome(ledger.node_dir.parent / kept_files.STORE / f"before-attempt-{first_attempt}")
        _Undo(Originals(ledger, first_attempt), outcome).put_back_all(ledger.node_dir.name)
    ledger.append(_RANKS_GONE, node=ledger.node_dir.name)

    # Another node's ranks may have begun to keep originals since the first look.
    entries = ledger.read()
    first_attempt = _find_restart(entries, ledger.attempt, undecided_since)
    entries = [entry for entry in entries if entry["attempt"] == ledger.attempt]
    is_last = _find_nodes(ledger) <= {entry["node"] for entry in entries if entry["event"] == _RANKS_GONE}
    if first_attempt is None or not (is_last or are_all_gone):
        return outcome

    store = Originals(ledger, first_attempt)
    outcome = outcome or Outcome(store.run_dir / kept_files.STORE / store.folder.name)
    try:
        (store.folder / "undone").mkdir()
    except (FileExistsError, FileNotFoundError):  # another node was first
        return outcome
    except OSError:
        pass  # the files have to return even on a full disk
    undo = _Undo(store, outcome)
    undo.put_back_all("")
    outcome.not_kept += undo.skipped_paths
    if is_last and not reads.exists(store.folder / _IN_USE):
        store.delete()
    return outcome


def list_changes(ledger: Ledger, undecided_since: int) -> Outcome | None:
    """Return what `undo_restart` would deal with, and give the originals their own names in the store. Raises OSError.

    It changes none of the script's files, so another attempt may follow.
    """
    first_attempt = _find_restart(ledger.read(), ledger.attempt, undecided_since)
    if first_attempt is None:
        return None
    store = Originals(ledger, first_attempt)
    outcome = Outcome(store.folder / "files")
    undo = _Undo(store, outcome)
    undo.list_all(ledger.node_dir.name)
    outcome.not_kept += undo.skipped_paths
    return outcome


def _find_restart(entries: Sequence[Entry], attempt: int, undecided_since: int) -> int | None:
    """Return the first attempt of the restart whose originals count for `attempt`."""
    entries = [entry for entry in entries if (undecided_since or attempt) <= entry["attempt"] <= attempt]
    # A script that has loaded its save may have done new work without any step, such as an evaluation.
    if undecided_since and any(entry["event"] in ("resumed", "warmed-up") for entry in entries):
        return None
    return originals.find_open_restart(entries)


def _find_nodes(ledger: Ledger) -> set[str]:
    """Return the folder names of the attempt's nodes that share this run directory."""
    run = RunFolder(ledger.node_dir.parent)
    folders = [folder.name for folder in reads.glob(run.root, "node-*")]
    return {name for name in folders if reads.exists(run.first_rank_file(name.removeprefix("node-"), ledger.attempt))}


class _Undo:
    def __init__(self, store: Originals, outcome: Outcome) -> None:
        writes = store.writes.read() if reads.exists(store.folder) else []
        self.skipped_paths = sorted({entry["path"] for entry in writes if entry["event"] == originals.SKIPPED})
        self._store = store
        self._outcome = outcome
        self._writes_by_path: defaultdict[str, list[Entry]] = defaultdict(list)
        for entry in writes:
            self._writes_by_path[entry["path"]].append(entry)

    def put_back_all(self, node: str) -> None:
        records = [original for original in self._store.read() if original.node == node]
        open_files = _list_open_files() if records else set()
        # An append is judged last, because the file may have been replaced after it.
        for original in sorted(records, key=lambda original: original.change == Change.APPENDED):
            try:
                if original.change == Change.REPLACED:
                    self._settle(original, is_open=original.path in open_files)
                elif original.change == Change.APPENDED and _read_version(Path(original.path)) != original.version:
                    self._outcome.appended.append(original.path)
            except OSError:
                self._outcome.failed.append(original.path)
                self._preserve(original)

    def list_all(self, node: str) -> None:
        for original in self._store.read():
            if original.change != Change.REPLACED or original.node not in ("", node) or _is_unchanged(original):
                continue
            if not _is_kept(original):
                self._outcome.not_kept.append(original.path)
                continue
            self._outcome.kept.append(original.path)
            # The preserved copy of a save may be huge, and has its own name already.
            means = (kept_files.copy,) if Path(original.place).is_relative_to(self._store.folder) else ()
            target = self._outcome.preserved_dir / self._relative(Path(original.path))
            try:
                _recreate(original, target, kept_files.link, *means)
            except OSError:
                self._outcome.elsewhere.append(original.place or str(self._store.folder / "records"))

    def _settle(self, original: Original, *, is_open: bool) -> None:
        if _is_unchanged(original):
            return

        version = _read_version(Path(original.path))
        if not _is_kept(original):
            self._outcome.not_kept.append(original.path)
        elif is_open or not _is_of_restart(version, self._writes_by_path[original.path]):
            self._outcome.foreign.append(original.path)
            self._preserve(original)
        elif self._put_back(original):
            self._outcome.put_back.append(original.path)
        else:
            self._outcome.left_both.append(original.path)
            self._preserve(original)

    def _put_back(self, original: Original) -> bool:
        """Return False, and change nothing, if the restart's version cannot be kept."""
        path = Path(original.path)
        place = Path(original.place)
        if kept_files.is_folder(path):
            raise IsADirectoryError(path)
        # If it is the same file, it keeps its owner and its other names.
        if _is_same_file(original) and self._displace(original, _copy_unless_large):
            kept_files.copy_back(place, path, place.stat().st_size)
            with suppress(OSError):  # only the owner may set the time
                shutil.copystat(place, path)
            return True

        # The original gets here first, so that a lack of room cannot leave the path empty.
        arrived = kept_files.temporary_name(path)
        # A preserved save stays where a warning has said, and must not share its content with the script's file.
        means = (kept_files.link,) if place.is_relative_to(self._store.folder) else ()
        try:
            _recreate(original, arrived, *means, kept_files.copy)
            if not self._displace(original, kept_files.link, kept_files.move, _copy_unless_large):
                return False
            arrived.replace(path)
        finally:
            arrived.unlink(missing_ok=True)
        return True

    def _displace(self, original: Original, *means: kept_files.Means) -> bool:
        """Keep the restart's version, which may have unseen writes of someone else. Return False if that fails."""
        path = Path(original.path)
        if not reads.exists(path, follow_links=False) or not path.lstat().st_size:
            return True
        folder = self._store.run_dir / kept_files.STORE / f"attempt-{self._store.writes.attempt}"
        displaced = folder / original.node / self._relative(path)
        if reads.exists(displaced, follow_links=False):  # `keep` would take that other file for this one
            return False
        try:
            kept_files.keep(path, [displaced], *means)
        except OSError:
            return False
        return True

    def _preserve(self, original: Original) -> None:
        if not (original.place or original.link):
            return
        # The same path on the disks of two nodes stands for two files.
        target = self._outcome.preserved_dir / original.node / self._relative(Path(original.path))
        try:
            _recreate(original, target, kept_files.link, kept_files.copy)
        except OSError:
            if original.place and not Path(original.place).is_relative_to(self._store.folder):
                self._outcome.elsewhere.append(original.place)
            elif str(self._store.folder) not in self._outcome.elsewhere:
                self._outcome.elsewhere.insert(0, str(self._store.folder))
            with suppress(OSError):
                (self._store.folder / _IN_USE).touch()

    def _relative(self, path: Path) -> Path:
        """Shorten the path by what it has in common with the run directory."""
        return path.relative_to(os.path.commonpath([path.parent, self._store.run_dir.resolve()]))


def _recreate(original: Original, target: Path, *means: kept_files.Means) -> None:
    """Give `target` the original's content, or make it the same symbolic link. Raises OSError."""
    if original.link:
        means = (lambda _place, link: link.symlink_to(original.link),)
    kept_files.keep(Path(original.place), [target], *means)


def _copy_unless_large(path: Path, place: Path) -> None:
    if reads.is_link(path):
        shutil.copy2(path, place, follow_symlinks=False)
    elif 2 * path.stat().st_size > originals.BUDGET_BYTES:
        raise OSError(f"{path} is too large to copy")
    else:
        kept_files.copy(path, place)


def _is_same_file(original: Original) -> bool:
    with suppress(FileNotFoundError):
        status = Path(original.path).lstat()
        return not original.link and status.st_ino == original.inode and stat.S_ISREG(status.st_mode)
    return False


def _is_kept(original: Original) -> bool:
    if original.link:
        return True
    return bool(original.place) and _read_version(Path(original.place)) == original.place_version


def _is_unchanged(original: Original) -> bool:
    is_link = reads.is_link(Path(original.path))
    if original.link or is_link:
        return is_link and os.readlink(original.path) == original.link  # noqa: PTH115 - a Path would normalize it
    version = _read_version(Path(original.path))
    if _is_kept(original) and version is not None and version[0] <= _COMPARED_BYTES:
        return filecmp.cmp(original.path, original.place, shallow=False)
    return version == original.version


def _is_of_restart(version: Version | None, writes: Sequence[Entry]) -> bool:
    """Whether a process of the restart has left the file at this version, or was still writing it when it ended."""
    last_writes = {(entry["attempt"], entry["rank"], entry["pid"]): entry for entry in writes}.values()
    if version is not None and any(entry["event"] == originals.WRITING for entry in last_writes):
        return True
    return any(entry["event"] == originals.LEFT and entry["version"] == version for entry in writes)


def _read_version(path: Path) -> Version | None:
    """Return None if there is no such file. It is opened, because NFS may answer a mere `stat` from its cache."""
    if reads.is_link(path):
        return version_of(path.lstat())
    try:
        handle = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except (FileNotFoundError, NotADirectoryError):
        return None
    try:
        return version_of(os.fstat(handle))
    finally:
        os.close(handle)


def _list_open_files() -> set[str]:
    """Return the files that other processes of this node have open for writing. None of those is a rank."""
    paths = set()
    for pid in set(procfs.pids()) - {os.getpid()}:
        for link in procfs.list_or_empty(procfs.PROC / str(pid) / "fd"):
            with suppress(OSError):  # it was closed
                if link.lstat().st_mode & stat.S_IWUSR:  # a link's mode shows how its file was opened
                    paths.add(str(link.readlink()))
    return paths


def _name(paths: Sequence[str]) -> str:
    """Return a phrase such as `results.json and samples/1.png in /project/out`, with the uppermost files first."""
    if len(paths) == 1:
        return paths[0]
    folder = os.path.commonpath([Path(path).parent for path in paths])
    names = [os.path.relpath(path, folder) for path in sorted(paths, key=lambda path: (path.count("/"), path))]
    return f"{format_list(names, _MAX_NAMED)} in {folder}"
