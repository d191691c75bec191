"""Protects the checkpoints that a script writes itself from a restart that does not resume from them.

Until an attempt has read a checkpoint of an earlier attempt, those files are preserved before they are overwritten or
deleted. Completing a step without such a read is a resume risk. Scripts that use Session are not tracked.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext
from zrun.worker.saved_work import backups, formats, history
from zrun.worker.saved_work.appends import Appends
from zrun.worker.saved_work.formats import Kind
from zrun.worker.saved_work.ledger import Ledger

NOT_RESUMED: Final = "checkpoint-not-resumed"
NOT_PRESERVED: Final = "checkpoint-not-preserved"


class Tracker:
    """Receives file operations, with real paths, before they are carried out. Any thread may report one."""

    def __init__(self, rank: RankContext, ledger: Ledger, run_dir: Path) -> None:
        self.rank = rank
        self.ledger = ledger
        self.guard = Guard("checkpoint tracking", rank.warn)
        self.appends = Appends(rank)
        self.entries = ledger.earlier()
        self.earlier = history.replay(self.entries)
        """The files of earlier attempts that this process has not replaced yet."""
        self._checkpoints = history.checkpoints(self.earlier)
        self._written: set[Path] = set()
        self._original_paths: dict[Path, Path] = {}
        """Of renamed files. Backups use these, because a rotation gives several files the same name in turn."""
        self._workdir = Path.cwd()
        self._backup_dir = run_dir / "preserved"
        self._resumed = self._decided = self._stepped = self._announced = False
        self._thread = threading.local()

    @property
    def active(self) -> bool:
        rank = self.rank
        return not (rank.session or rank.child or self.guard.disabled or getattr(self._thread, "paused", False))

    @property
    def awaits_read(self) -> bool:
        return bool(self._checkpoints) and not self._resumed and not self._decided

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore the file operations of this thread."""
        before, self._thread.paused = getattr(self._thread, "paused", False), True
        try:
            yield
        finally:
            self._thread.paused = before

    def can_resume(self) -> bool:
        """Return whether this node sees a complete checkpoint of an earlier attempt."""
        with self.paused():
            return any(
                file.kind is Kind.STATE and not formats.is_temporary(path) and formats.is_complete(path)
                for path, file in reversed(self._checkpoints.items())
            )

    # File operations

    def read(self, path: Path) -> None:
        if self.awaits_read and path in self._checkpoints and path in self.earlier and formats.is_complete(path):
            self._resumed = True
            self.ledger.append("resumed", path=str(path))

    def write(self, path: Path, kind: Kind) -> None:
        previous = self.earlier.get(path)
        self._protect(path, path, in_place=True)
        self._record(path, kind or (previous.kind if previous else kind), known=previous is not None)

    def move(self, source: Path, target: Path) -> None:
        if source == target or not source.exists():
            return
        known = target in self.earlier
        self._protect(target, target, in_place=False)
        for path in _files(source):
            moved = target / path.relative_to(source)
            if path in self.earlier:
                self.earlier[moved] = self.earlier.pop(path)
                self._original_paths[moved] = self._original_paths.pop(path, path)
                if path in self._checkpoints:
                    self._checkpoints[moved] = self._checkpoints.pop(path)
            elif path in self._written:
                self._written.discard(path)
                self._written.add(moved)
            else:  # written under a temporary name, or by another rank
                self._record(moved, formats.kind_of_name(moved), known=known)
                continue
            self.ledger.append("moved", path=str(path), target=str(moved))

    def remove(self, root: Path) -> None:
        for path in _files(root) if self.earlier or self._written else ():
            if path in self.earlier or path in self._written:
                self._protect(path, root, in_place=False)
                self._written.discard(path)
                self.ledger.append("removed", path=str(path))

    def _record(self, path: Path, kind: Kind, *, known: bool) -> None:
        if kind and (self._stepped or known or (kind is Kind.STATE and formats.is_named_checkpoint(path))):
            self._written.add(path)
            self.ledger.append("written", path=str(path), kind=kind, setup=not self._stepped)

    # Protection

    def first_step(self) -> None:
        """Decide whether this attempt has resumed. Reading a checkpoint later does not undo a start from scratch."""
        if not self.active:
            return
        self._stepped = True
        with self.guard, self.paused():
            self._has_resumed()
            self._decided = True
            self.ledger.append("stepped")
            for path, file in () if self._resumed else reversed(list(self._checkpoints.items())):
                if path not in self.earlier or path.exists():
                    if file.rank % self.rank.world_size == self.rank.rank:
                        self.not_resumed(path)
                    break

    def not_resumed(self, path: Path | str) -> None:
        """Report that training starts without the checkpoint at `path`, and protect the earlier files from now on."""
        self._resumed, self._decided, self._checkpoints = False, True, {}
        self.rank.report_risk(
            NOT_RESUMED,
            f"a restart began training without reading {path}, which an earlier attempt saved",
            "Load the checkpoint when the script starts, or put the script's resume flag in restart.args. Earlier "
            f"checkpoints are kept in {self._backup_dir} before they are overwritten or deleted.",
        )

    def _has_resumed(self) -> bool:
        if self.awaits_read:  # one rank may load for all
            self._resumed = any(
                entry["event"] == "resumed" and entry["attempt"] == self.rank.attempt for entry in self.ledger.read()
            )
        return self._resumed

    def _protect(self, path: Path, root: Path, *, in_place: bool) -> None:
        """`root` is the file or directory that the operation destroys."""
        file = self.earlier.pop(path, None)
        if file is None or not path.is_file() or self._has_resumed():
            return
        attempt = f"attempt-{file.attempt}"
        original = self._original_paths.pop(path, path)
        name = original.relative_to(self._workdir if original.is_relative_to(self._workdir) else original.anchor)
        beside = path.relative_to(root.parent).with_name(original.name)
        targets = [
            self._backup_dir / attempt / name,
            root.parent / backups.FALLBACK / self._backup_dir.parent.name / attempt / beside,
        ]
        try:
            backup = backups.preserve(path, targets, in_place=in_place)
        except OSError as error:
            self.rank.report_risk(
                NOT_PRESERVED,
                f"{path} of attempt {file.attempt} is being replaced and could not be preserved: {error}",
                "Free some disk space. Set checkpoint.strict to stop the job before a checkpoint is lost.",
            )
            return
        if not self._announced or backup != targets[0]:
            self._announced = True
            self.rank.warn(f"{path} of attempt {file.attempt} was never loaded. It is preserved as {backup}")


def _files(root: Path) -> list[Path]:
    return [path for path in root.rglob("*") if path.is_file()] if root.is_dir() and not root.is_symlink() else [root]
