"""Decides whether zrun writes a checkpoint that nobody has requested, under Trainer or Lightning.

Such checkpoints are only a cache. One is skipped if the framework has just saved, or if the disk is short of room.
"""

from zrun.restart.resume.framework_checkpoints import FrameworkCheckpoints
from zrun.restart.saves.save_interval import OtherSave
from zrun.state.resume.state_sequence import StateSequence
from zrun.state.saves.disk_policy import DiskPolicy


class CachePolicy(DiskPolicy):
    """Answers the StateSaver during one training.

    `offset` turns the framework's step, which restarts in each training, into the job's. `sequence` has the cache,
    and its `open()` returns the connection among the ranks.
    """

    def __init__(self, sequence: StateSequence, checkpoints: FrameworkCheckpoints, offset: int) -> None:
        self._sequence = sequence
        self._framework_checkpoints = checkpoints
        self._offset = offset

    def find_other_save(self) -> OtherSave | None:
        """Return the framework's newest save, if that stands in for a timed checkpoint."""
        if not self._sequence.cache.counts_other_saves:
            return None
        save = self._framework_checkpoints.newest_save()
        return None if save is None else OtherSave(save.step + self._offset, save.ended_at)

    def wants_timed_save(self) -> bool:
        """Return whether every rank finds room for a checkpoint. Collective."""
        lacks_room = not self._sequence.cache.check_disk_room()
        return not self._sequence.open().on_any_rank(lacks_room)

    def has_room(self) -> bool:
        """Return False if a write has found the disk full, and it has shown no room since. Collective."""
        return not self._sequence.open().on_any_rank(self._sequence.cache.was_full)
