"""Hidden folders, which keep an interrupted save or deletion from looking like a checkpoint.

A save at zrun's request is written in such a folder and then renamed. An outdated one is renamed to such a folder and
then deleted. The ledger lists the folders, so that the next attempt removes what is left.
"""

import hashlib
import shutil
from functools import partial
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.storage import moves, reads
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.restart.script_saves import partial_saves
from zrun.watch.rank.context import RankContext

_SCRATCH: Final = "scratch-folder"
"""A ledger event: a hidden folder of zrun's, which the next attempt deletes."""


class ScratchFolders:
    """Names, records and removes the hidden folders on one rank. No method is collective."""

    def __init__(self, rank: RankContext, ledger: Ledger | None) -> None:
        self._rank = rank
        self._ledger = ledger

    def name_in(self, folder: Path, purpose: str) -> Path:
        """Return a hidden name that is the same on all ranks of this attempt, and that no other job uses."""
        owner = f"{env.get(env.JOB)} {self._rank.attempt}"
        return folder / f".zrun-{purpose}-{hashlib.sha256(owner.encode()).hexdigest()[:12]}"

    def record(self, folder: Path) -> None:
        """Have the next attempt delete this folder, in case a kill leaves it behind."""
        if self._ledger is not None:
            self._ledger.append(_SCRATCH, path=str(folder))

    def discard(self, path: Path) -> None:
        """Delete a file or a directory so that, even after a kill, no attempt finds a part of it. Raises OSError."""
        if reads.is_link(path) or not reads.is_folder(path):
            path.unlink()
            return
        trash = self.name_in(path.parent, f"deleted-{self._rank.rank}")
        self.record(trash)
        if not moves.try_rename(path, trash):
            # The folder cannot be renamed. Mark it while deleting it in place, so the next attempt can finish.
            with partial_saves.guarding_against_partial_save(path, trash):
                moves.remove_files(path)
        moves.remove_files(trash)

    def clear_earlier(self, earlier: list[Entry]) -> None:
        """Remove the folders that the earlier attempts have recorded. A failure is a warning."""
        for scratch in {Path(entry["path"]) for entry in earlier if entry["event"] == _SCRATCH}:
            try:
                self._clear(scratch)
            except OSError as error:
                self._rank.warn(f"zrun could not clear up {scratch}, which an extra save may have left: {error}")

    def _clear(self, scratch: Path) -> None:
        """Remove a hidden folder that an earlier attempt has left, and any incomplete save that it describes.

        Where folders cannot be renamed, a save is moved or deleted file by file, and a hidden folder lists its files
        meanwhile. Every rank removes such a save, because any rank's script may be the first to look for checkpoints.
        """
        if path := reads.retry(partial(partial_saves.remove_partial, scratch)):
            self._rank.say(
                f"removed {path}: it was saved at zrun's request, and an interruption left only a part of it"
            )
        # One rank of each node deletes the hidden folder, which may be on a node-local disk.
        if leads_node():
            shutil.rmtree(scratch, ignore_errors=True)


def leads_node() -> bool:
    return env.of_rank("LOCAL_RANK") in {"", "0"}
