"""The questions that StateSaver asks before it writes a checkpoint of its own accord.

A subclass can spare the disk, as when the script already writes checkpoints of its own.
"""

from zrun.restart.saves.save_interval import OtherSave


class DiskPolicy:
    """Limits the saves that nobody has asked for. This one allows all. Ranks must give equal answers."""

    def find_other_save(self) -> OtherSave | None:
        """Return the newest save that stands in for a timed checkpoint. Only rank 0 is asked."""
        return None

    def wants_timed_save(self) -> bool:
        """Return whether to write the periodic checkpoint that is due."""
        return True

    def has_room(self) -> bool:
        """Return whether to write the step before a failing one to disk, and not only to memory."""
        return True
