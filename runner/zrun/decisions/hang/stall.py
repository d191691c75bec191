"""The facts of a stall from which deadline.py decides when it ends. Journals store them."""

from typing import Final

import msgspec

from zrun.decisions.hang.gaps import Gap
from zrun.decisions.hang.stall_terms import Activity

_SAME_TIME_S: Final = 5.0
"""Times are derived from the ages in reports, and so vary by up to this much."""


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
    """The ranks are stuck where they connect: in a process group's first collective, or all in its creation."""
    awaits_batch: bool = False
    """A suspect waits for its data loader."""
    is_uninterruptible: bool = False
    """The suspects are BLOCKED, but only their state D shows that. The GPU's driver causes that state too."""
    survived_s: float = 0.0
    """The longest pause that the job has completed in this phase."""
    usual_s: float = 0.0
    """The longest of those that is like this one. A pause that was all work does not make an idle stall usual."""
    gaps_s: float = 0.0
    """The attempt's time in gaps (gaps.py), which a restart would not repeat."""

    # These are None unless a rank waits for the suspects.
    awaited_since: float | None = None
    bare_timeout_s: float | None = None
    """The timeout that its process group has without zrun."""
    timeout_s: float | None = None
    """The collective timeout, as the phase's limit extends it."""
    torch_timeout_s: float | None = None
    """The timeout that the group really has, if that is known. zrun cannot wait any longer."""

    @property
    def blocked_in(self) -> str:
        """Where suspects that are BLOCKED wait, as far as that is known."""
        return "the kernel, in a file system or the GPU's driver" if self.is_uninterruptible else "a file system"

    def after(self, gap: Gap) -> "Stall":
        """Return the stall as if the gap had taken no time."""
        return msgspec.structs.replace(
            self,
            began_at=gap.skip(self.began_at),
            idle_since=gap.skip(self.idle_since),
            patience_from=self.patience_from + gap.seconds,
            gaps_s=self.gaps_s + gap.seconds,
            awaited_since=None if self.awaited_since is None else gap.skip(self.awaited_since),
        )


def has_new_facts(old: Stall | None, new: Stall | None) -> bool:
    """Return whether a later look at the same stall could give another deadline or hint."""
    if old is None or new is None:
        return False
    names = ("activity", "is_early", "awaits_group", "in_first_collective", "bare_timeout_s", "blocked_in")
    if any(getattr(old, name) != getattr(new, name) for name in names):
        return True
    return abs((old.awaited_since or 0.0) - (new.awaited_since or 0.0)) > _SAME_TIME_S
