"""Tells when a save of the script's own is complete, which the script itself never says.

A *save* is all the files that are written between two steps. Say that the script saves after step 100. When step 101
ends, the training has moved on, and `save.finished` becomes true. If the training thread itself wrote the files, the
save is now complete. If a background thread writes them, it is complete only once the files themselves look whole.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from zrun.formats.script_saves import file_types, saves
from zrun.formats.script_saves.history import SaveId
from zrun.formats.script_saves.ledger import Entry
from zrun.formats.script_saves.save_replay import replay_saves

_MAX_AWAITED: Final = 4
"""How many incomplete saves are followed. Older ones are given up, because a save that has failed never ends."""


class Review(NamedTuple):
    """What `PendingSaves.review` has looked at and found."""

    entries: tuple[Entry, ...]
    awaited: list[saves.Save]
    """The saves in these entries that are not complete yet."""


class PendingSaves:
    """Follows one rank's saves until they are complete.

    The caller appends to `entries` what the rank writes to the job's log of saves. From time to time it calls `review`,
    which rebuilds the saves from those entries, and passes the result to `prune`.
    """

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        """The entries since the oldest save that is still awaited. Any thread may add one."""
        self.awaits_files = False
        """A background thread is still writing. No entry will mark its end, so the caller must keep reviewing."""
        self._completed: set[SaveId] = set()
        """The saves already found complete, so that a later review does not report them again."""

    def review(self, on_complete: Callable[[saves.Save, list[saves.Save]], None]) -> Review:
        """Call `on_complete` for each save of training state that has become complete, with all recent saves."""
        entries = tuple(self.entries)
        recent_saves = replay_saves(entries)
        awaited = []
        for save in recent_saves:
            if save.id in self._completed:
                continue
            if not save.finished or _is_being_written(save):
                awaited.append(save)
                continue
            self._completed.add(save.id)
            if save.state_files:
                on_complete(save, recent_saves)
        return Review(entries, awaited[-_MAX_AWAITED:])

    def prune(self, review: Review, newest: saves.Save | None, current_step: int) -> None:
        """Give up the saves before the `newest` complete one, and forget the entries that no awaited save needs."""
        awaited = [save for save in review.awaited if newest is None or save.id > newest.id]
        # The training has moved on from a `finished` save. If that is still awaited, a background thread is writing it.
        self.awaits_files = any(save.finished for save in awaited)
        oldest_needed_step = min((save.id.step for save in awaited), default=current_step)

        needed_entries = [entry for entry in review.entries if entry.get("step", 0) >= oldest_needed_step]
        # Replace only the entries that were reviewed, because another thread may have added more.
        self.entries[: len(review.entries)] = needed_entries
        self._completed = {save_id for save_id in self._completed if save_id.step >= oldest_needed_step}


def _is_being_written(save: saves.Save) -> bool:
    """Whether a background thread is still at work on the save."""
    if save.is_foreground:  # the training thread wrote it
        return False
    files = [path for path, kind in save.files.items() if kind is file_types.Kind.STATE]
    # Unlike `files`, `state_files` leaves out temporary names such as `model.pt.tmp`. So the rename is still to come.
    if files and not save.state_files:
        return True
    return any(file_types.is_temporary(path) or not file_types.is_complete(path) for path in files)
