"""Finds and deletes the *cache*: the checkpoints that zrun has written unasked. cache.py decides when.

A checkpoint stays if it is pinned, if `zrun save` has requested it, or if someone has added files to it. Requests are
kept in the ledger.
"""

from collections.abc import Sequence
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.ipc.events import RankEventKind
from zrun.core.storage.path import StoragePath
from zrun.formats.checkpoint import pruning
from zrun.formats.checkpoint.deletion import Occasion, Successor
from zrun.formats.checkpoint.directory import CheckpointInfo, scan
from zrun.formats.checkpoint.retention import ProtectedSteps, RetentionPolicy, apply_policy
from zrun.restart.script_saves import hooks
from zrun.watch.rank.context import RankContext

# The events in the ledger
WRITTEN: Final = "cache-written"
REQUESTED: Final = "save-requested"
DELETED: Final = "cache-deleted"


class CacheContents:
    """The cache's checkpoints in `directory`, and its events. The `guard` turns a failed deletion into a warning.

    `may_delete` is False if the directory's checkpoints are the user's, and no cache.
    """

    def __init__(self, context: RankContext, directory: StoragePath, guard: Guard, *, may_delete: bool) -> None:
        self._may_delete = may_delete
        self._context = context
        self._directory = directory
        self._guard = guard
        self._tracker = hooks.current()
        """The tracker of the script's files, which keeps the ledger."""
        self.events = {entry["event"] for entry in self._tracker.entries} if self._tracker is not None else set()
        """The kinds of ledger event that earlier attempts or this object have recorded."""

    def delete(self, ground: Successor | Occasion, *, keep_newest: bool = False) -> int:
        """Delete the checkpoints that belong to the cache, and return their size.

        `ground` justifies the deletion: either a newer state that stays, or an occasion such as a full disk.
        """
        size = 0
        if not self._may_delete:
            return size
        with self._guard:
            for checkpoint in self.find(ground, keep_newest=keep_newest):
                assert checkpoint.manifest is not None
                # Report it first: a rank that is failing may be ended during a long deletion.
                self._context.note(RankEventKind.PRUNED, pruned=[checkpoint.step])
                if pruning.remove(self._directory, checkpoint.path):
                    size += checkpoint.manifest.bytes
            pruning.empty_trash(self._directory)  # another rank may have been first, and still be deleting
        if size:
            self.record(DELETED)
        return size

    def find(self, ground: Successor | Occasion, *, keep_newest: bool = False) -> list[CheckpointInfo]:
        """Return the checkpoints that belong to the cache and may go. Raises OSError."""
        if not (checkpoints := scan(self._directory, tensors=False)):
            return []
        if keep_newest:
            checkpoints = _superseded(checkpoints)

        # A Session's checkpoints are the user's, and no cache. They lack the key "training", the id of a training that
        # zrun saves unasked.
        cached = [
            checkpoint
            for checkpoint in checkpoints
            if checkpoint.manifest is not None and "training" in checkpoint.manifest.fingerprint
        ]
        return pruning.select_deletable(self._directory, cached, ground, self.requested_steps())

    def requested_steps(self) -> set[int]:
        entries = self._tracker.ledger.read() if self._tracker is not None else ()
        return {entry["step"] for entry in entries if entry["event"] == REQUESTED}

    def record(self, event: str, **fields: Any) -> None:
        self.events.add(event)
        if self._tracker is not None:
            self._tracker.ledger.append(event, **fields)


def _superseded(checkpoints: Sequence[CheckpointInfo]) -> list[CheckpointInfo]:
    """Return the checkpoints that go if only the newest is kept, and no step is protected."""
    return [
        fate.checkpoint_info
        for fate in apply_policy(checkpoints, RetentionPolicy(1), ProtectedSteps())
        if not fate.keep
    ]
