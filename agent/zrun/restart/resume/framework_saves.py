"""Records each checkpoint that Trainer or Lightning writes, so that a later attempt can find it.

The records go to the ledger. A *regular* save follows the framework's own schedule. An *extra* save is one that zrun
has asked for, and is deleted once a regular save has superseded it.
"""

import functools
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from zrun.core.guard import Guard
from zrun.core.ipc.heartbeat import Phase
from zrun.restart.inputs.hooks import writes_to
from zrun.restart.resume import chooser
from zrun.restart.resume.catalog import Catalog, Format, Stamp
from zrun.restart.resume.chooser import Candidate
from zrun.restart.resume.identity import TrainingIdentity
from zrun.restart.script_saves import staging
from zrun.restart.script_saves.digest import take_digest
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.watch.errors.phases import in_phase
from zrun.watch.rank.context import RankContext


class _RegularSave(NamedTuple):
    """A save by the framework's own schedule."""

    path: str
    step: int
    previous_stamp: Stamp | None
    """A *stamp* is the size and time of a checkpoint's last file. This one is from before the save."""


class FrameworkSaveLog:
    """The saves of one `train()` or `fit()` call. `identity` writes to the ledger, and `catalog` lists the saves."""

    def __init__(
        self, rank: RankContext, guard: Guard, identity: TrainingIdentity, catalog: Catalog, checkpoints: Format
    ) -> None:
        self._rank = rank
        self._guard = guard
        self._identity = identity
        self._catalog = catalog
        self._format = checkpoints
        self._extras = extra_saves_of(rank)
        self._pending_regular_save: _RegularSave | None = None
        """The newest regular save, until it is known to be complete."""

    @contextmanager
    def saving(
        self, find_path: Callable[[], str], describe: Callable[[], dict[str, Any]], step: int | None, *, lasting: bool
    ) -> Iterator[None]:
        """Surround the framework's save, and record "saving" before it and "saved" after it.

        The first record is needed because the framework deletes older checkpoints before it returns. After a kill at
        that moment, the ledger might otherwise name only deleted checkpoints.

        `describe` returns the records' other fields.
        `lasting` says that the save goes among the framework's other checkpoints, so it can replace an extra save.
        """
        path = self._guard.wrap(find_path)()
        if path is None:  # the guard has caught an error, now or earlier
            yield
            return

        self._guard.wrap(self.delete_superseded_extras)()
        fields = describe()
        # An extra save is written under a hidden name. Record its final path, and its end only once it is renamed.
        if (staged := staging.current()) is not None:
            path = str(staged.target)
            fields["extra"] = True
        elif not lasting:
            fields["elsewhere"] = True  # the script has chosen the path, so the framework restores no score for it

        previous_stamp = self._catalog.stamp(path)
        self._identity.record("saving", path=path, stamp=previous_stamp, **fields)
        yield

        if staged is not None:
            staged.when_published.append(functools.partial(self._record_saved, path, previous_stamp, fields))
            return

        self._record_saved(path, previous_stamp, fields)
        # After a stop signal, the script's handler may save in the middle of a step. That replaces no extra save.
        if lasting and not fields["after_stop"]:
            self._pending_regular_save = _RegularSave(
                path, step or self._format.to_candidate(Path(path)).step, previous_stamp
            )
            self._guard.wrap(self.delete_superseded_extras)()

    def _record_saved(self, path: str, previous_stamp: Stamp | None, fields: dict[str, Any]) -> None:
        # A new stamp shows that the files were written, and a remote save has no stamp to check. Any other save is
        # still being written in the background, and keeps only its record "saving".
        if (after := self._catalog.stamp(path)) != previous_stamp or "://" in path:
            digest = after and take_digest(Path(path), self._extras.pause_file_tracking, self._format.last_file)
            self._identity.record("saved", path=path, stamp=after, digest=digest, **fields)
            self._catalog.add(Path(path), fields, ended_at=time.monotonic())
            # Record the training's output folder for later launches.
            writes_to(Path(path).parent)

    def delete_superseded_extras(self) -> None:
        """Delete the extra saves that the newest regular save makes needless, if that is complete.

        Another rank or thread may still be writing the regular save, so this is tried again later.
        """
        if self._pending_regular_save is None:
            return
        path, step, previous_stamp = self._pending_regular_save
        if names := self._extras.superseded_by(path, step):
            with in_phase(self._rank, Phase.SAVE), self._extras.pause_file_tracking(), suppress(OSError):
                checkpoint = chooser.inspect_candidate(self._format.find_defect, Candidate(Path(path), step))
                # With its old stamp, an intact checkpoint would only be the one that the save is about to overwrite.
                if self._catalog.stamp(path) != previous_stamp and not checkpoint.defect:
                    self._extras.delete(names, step)
                    self._pending_regular_save = None
