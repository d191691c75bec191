"""Decides from measured times whether a stopping job can still save, or should write the snapshot that it has.

A preempted job has a deadline. A final save loses no step, but the ranks must first finish the steps up to it. The
snapshot in host memory is older, but can be written at once. If the deadline is unknown, the job does both.
"""

from dataclasses import dataclass
from typing import Final

WRITER_START_S: Final = 10.0
"""The time to signal the ranks, and for the snapshot's writer to import torch."""
_WRITE_MARGIN_S: Final = 600.0
_STALLED_BYTES_PER_S: Final = 20e6
"""With the margin, the write of a snapshot is given up after 10 min plus 50 s per GB."""


def write_limit_s(size: int) -> float:
    """Return the time after which the write of a snapshot with `size` bytes counts as stalled."""
    return _WRITE_MARGIN_S + size / _STALLED_BYTES_PER_S


@dataclass(frozen=True, slots=True)
class SaveTimes:
    """The measured durations that a final save depends on. A time that has not been measured is zero."""

    step_s: float
    save_s: float
    write_s: float = 0.0
    """The part of `save_s` in which the nodes only wrote, all at once."""
    further_steps: int = 1
    """The steps between the current one and the save."""

    @property
    def longest_s(self) -> float:
        """The time until the save is on disk, if the current step has just begun."""
        return (1 + self.further_steps) * self.step_s + self.save_s

    def fits(self, left_s: float) -> bool:
        return self.longest_s <= left_s

    def calls_for_snapshot(self, left_s: float) -> bool:
        """Whether the save may not fit, and the snapshot has the better chance."""
        if self.fits(left_s):
            return False
        snapshot_s = WRITER_START_S + self.write_s
        shortest_s = self.longest_s - self.step_s
        return snapshot_s <= left_s or snapshot_s < shortest_s

    def is_far_off(self, waited_s: float) -> bool:
        """Whether a snapshot that is written now, beside the ranks, would be on disk before their save alone.

        Ranks that have not begun the save after `waited_s`, as in an evaluation, are expected to need as long again.
        """
        lead_s = max(self.longest_s - self.save_s, waited_s) - WRITER_START_S
        # Once both write, each has half of the storage's speed. The snapshot then wins only if it is half done.
        return lead_s > self.write_s / 2
