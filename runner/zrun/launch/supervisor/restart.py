"""Restart backoff and crash counting, shared by the supervisor, `zrun agent --respawn` and the ssh launcher."""

from dataclasses import dataclass
from typing import Final

from zrun.launch.supervisor import crash_loop

_MAX_DOUBLINGS: Final = 32
"""Prevents a float overflow after hours of restarts."""


@dataclass(slots=True)
class RestartTracker:
    """Decides from a process's exits when to restart it and whether it is in a crash loop. Reads no clock."""

    min_delay_s: float
    max_delay_s: float
    exits_since_reset: int = 0
    """Exits since the backoff was reset, including the one that reset it. The delay doubles from the second on."""
    consecutive_crashes: int = 0
    """Consecutive crashes, as defined by `crash_loop.is_early_crash`."""

    def record_exit(self, code: int | None, lived_s: float, *, reset_backoff: bool) -> float:
        """Count an exit and return the delay in seconds before the next start. `code` is None if unknown."""
        self.consecutive_crashes = self.consecutive_crashes + 1 if crash_loop.is_early_crash(code, lived_s) else 0
        self.exits_since_reset = 1 if reset_backoff else self.exits_since_reset + 1
        return min(self.min_delay_s * 2.0 ** min(self.exits_since_reset - 1, _MAX_DOUBLINGS), self.max_delay_s)

    @property
    def is_at_crash_limit(self) -> bool:
        """Whether the process has reached the limit of consecutive crashes."""
        return self.consecutive_crashes >= crash_loop.LIMIT
