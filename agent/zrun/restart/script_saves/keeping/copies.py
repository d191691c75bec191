"""Finds and deletes zrun's *copies* of the saves that the script has destroyed. Any process of the job may do that.

The ledger lists them; see formats/script_saves/replaced_saves.py. This package's docstring says when they go.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from os.path import commonpath
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.diagnosis.risks import SAVE_NOT_KEPT
from zrun.core.ipc.events import RankEventKind
from zrun.core.storage import reads
from zrun.core.strings.formatting import format_list
from zrun.formats.script_saves import kept_files, replaced_saves
from zrun.formats.script_saves.ledger import Entry, Ledger
from zrun.formats.script_saves.replaced_saves import Copies
from zrun.restart.script_saves import room
from zrun.watch.errors.failed_writes import FailedWrite, nearest_existing
from zrun.watch.process import file_stream
from zrun.watch.rank.context import RankContext

_MAX_NAMED: Final = 3


class KeptCopies:
    """The job's copies. `report` gets a sentence about each deletion, and the file or folder that is gone.

    A *store* is the folder above those of the copies. The methods may raise OSError.
    """

    def __init__(self, report: Callable[[str, Path], object]) -> None:
        self.own_entries: list[Entry] = []
        """This process's records of copies, which a full disk may keep out of the ledger."""
        self._report = report

    def read_entries(self) -> list[Entry]:
        if attempt_dir := env.get(env.ATTEMPT_DIR):
            with file_stream.paused(), suppress(OSError):
                return [*Ledger(Path(attempt_dir).parent, attempt=0, rank=0).read(), *self.own_entries]
        return self.own_entries

    def find(self) -> list[Copies]:
        """Return those that may go, in that order."""
        return replaced_saves.list_copies(self.read_entries())

    def find_beside(self, directory: Path) -> list[Copies]:
        """Return those on the file system of `directory`, or none if the storage does not tell."""
        with suppress(OSError):
            return [
                copies
                for copies in self.find()
                if copies.folder.stat().st_dev == nearest_existing(directory).stat().st_dev
            ]
        return []

    def measure_beside(self, directory: Path) -> int:
        """Return the bytes that a save in `directory` could get from them."""
        return sum(map(replaced_saves.measure, self.find_beside(directory)))

    def free_next(self, store: Path, reason: str) -> bool:
        """Delete the store's copies that are next in turn, and return whether there were any."""
        all_copies = self.find()
        return any(self.delete(copies, all_copies, reason) for copies in all_copies if copies.store == store)

    def free_for_checkpoint(self, candidates: Sequence[Copies], path: Path, shortage: int) -> bool:
        """Delete `shortage` bytes of the `candidates` for a refused write at `path`, or none if they have less."""
        write = FailedWrite(path, is_full=True)
        stores = {copies.store for copies in candidates}
        helpful = {store for store in stores if room.shares_limit(store, write)}
        chosen = replaced_saves.choose([copies for copies in candidates if copies.store in helpful], shortage)
        if sum(map(replaced_saves.measure, chosen)) < shortage:
            return False
        delete = partial(self.delete, all_copies=candidates, reason="to make room for zrun's checkpoint")
        return any(list(map(delete, chosen)))

    def delete(self, copies: Copies, all_copies: Sequence[Copies], reason: str) -> bool:
        """Return whether they are gone now."""
        folder = copies.folder
        rest = [place for other in all_copies if other.folder == folder and other != copies for place in other.places]
        with file_stream.paused():
            if copies.is_last_resort or any(map(reads.exists, rest)):
                gone = Path(commonpath(copies.places))
                for place in copies.places:
                    with suppress(OSError):  # the result is checked below
                        place.unlink()
            else:
                gone = folder
                kept_files.delete(folder)

        is_deleted = not any(map(reads.exists, copies.places))
        if is_deleted:
            names = sorted(str(place.relative_to(folder)) for place in copies.places)
            self._report(f"the copies of {format_list(names, _MAX_NAMED)} in {folder} were deleted {reason}", gone)
        return is_deleted


def copies_of(rank: RankContext) -> KeptCopies:
    return rank.part(_create)


def _create(rank: RankContext) -> KeptCopies:
    def report(what: str, gone: Path) -> None:
        rank.note(RankEventKind.RESUME_RISK, code=SAVE_NOT_KEPT, what=what, hint=str(gone))
        rank.report_change(what)

    return KeptCopies(report)
