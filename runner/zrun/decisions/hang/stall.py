"""The facts of a stall from which deadline.py decides when it ends. Journals store them."""

from enum import StrEnum
from typing import Final

import msgspec

NAMED_AFTER_S: Final = 45.0
"""A stall is named after this long in any phase. That leaves time to find its line within the minute."""
USUAL_FACTOR: Final = 1.5
"""A pause is nothing new until it exceeds this multiple of one that the job has completed in the same phase."""
_SAME_TIME_S: Final = 5.0
"""Times are derived from the ages in reports, and so vary by up to this much."""


class Activity(StrEnum):
    """What the suspects do."""

    IDLE = "idle"
    BUSY = "busy"
    """They work, as agent/monitor/work.py defines it."""
    BLOCKED = "blocked"
    """They wait for a file system, which a restart would not cure."""
    WAITING = "waiting"
    """They seem to wait on purpose, as for a connection or a child process."""
    STUCK = "stuck"
    """Every rank waits for its device or inside a collective, so a kernel or a link has stopped."""
    LOCKED = "locked"
    """They wait for a loader worker whose threads all wait for locks."""

    @property
    def is_work(self) -> bool:
        return self in {Activity.BUSY, Activity.BLOCKED}


class Stall(msgspec.Struct, frozen=True):
    """Times are on the job machine's clock."""

    activity: Activity
    began_at: float
    """The suspects' last progress."""
    idle_since: float
    """Their last work, or else their last progress."""
    patience_from: float
    """When the wait for their `activity` begins: at their phase's limit, or when they took up that activity."""

    is_early: bool = False
    """The phase's limit has not passed yet."""
    limit_is_set: bool = False
    """The user has set that limit, or `watchdog.collective`."""
    phase: str = "step"
    before_steps: bool = False
    """The attempt has completed no step."""
    awaits_group: bool = False
    """A rank waits for the others to create a process group. Only its stack shows that, and not since when."""
    in_first_collective: bool = False
    """The ranks are stuck in a process group's first collective, in which they connect."""
    usual_s: float = 0.0
    """The longest pause that the job has completed in this phase."""

    # These are None unless a rank waits for the suspects.
    awaited_since: float | None = None
    bare_timeout_s: float | None = None
    """The timeout that its process group has without zrun."""
    timeout_s: float | None = None
    """The collective timeout, as the phase's limit extends it."""
    torch_timeout_s: float | None = None
    """The timeout that the group really has, if that is known. zrun cannot wait any longer."""


def has_new_facts(old: Stall | None, new: Stall | None) -> bool:
    """Return whether a later look at the same stall could give another deadline."""
    if old is None or new is None:
        return False
    if any(
        getattr(old, name) != getattr(new, name) for name in ("activity", "is_early", "awaits_group", "bare_timeout_s")
    ):
        return True
    return abs((old.awaited_since or 0.0) - (new.awaited_since or 0.0)) > _SAME_TIME_S
