"""What a stalled rank can be doing, and when its stall is named. `zrun status` imports this, so it stays light."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

NAMED_AFTER_S: Final = 45.0
"""A stall is named after this long in any phase. That leaves time to find its line within the minute."""
USUAL_FACTOR: Final = 1.5
"""A pause is nothing new until it exceeds this multiple of one that the job has completed in the same phase."""
LINK_CHECKS: Final = (
    "check the links between the ranks: run with NCCL_DEBUG=INFO, set NCCL_SOCKET_IFNAME (or GLOO_SOCKET_IFNAME), "
    "and try NCCL_P2P_DISABLE=1 or NCCL_IB_DISABLE=1"
)
"""The advice for ranks that do not connect."""
_MAX_LISTED: Final = 3


def advise_on_arguments(group_arguments: Mapping[int, str]) -> str:
    """Return the advice that replaces LINK_CHECKS if ranks have passed other numbers than the launcher's."""
    listed = [f"rank {rank} passed {text}" for rank, text in sorted(group_arguments.items())[:_MAX_LISTED]]
    if len(group_arguments) > len(listed):
        listed.append(f"{len(group_arguments) - len(listed)} more passed other numbers too")
    return f"give init_process_group the launcher's RANK and WORLD_SIZE: {'; '.join(listed)}"


class Activity(StrEnum):
    """What the suspects do."""

    IDLE = "idle"
    BUSY = "busy"
    """They work, as agent/monitor/work.py defines it."""
    BLOCKED = "blocked"
    """They wait for a file system, which a restart would not cure, or for something else in the kernel (state D)."""
    WAITING = "waiting"
    """They seem to wait on purpose, as for a connection, a server's answers or a child process."""
    STUCK = "stuck"
    """Every rank waits for its device or inside a collective, so a kernel or a link has stopped."""
    LOCKED = "locked"
    """They wait for a loader worker whose threads all wait for locks."""

    @property
    def is_work(self) -> bool:
        return self in {Activity.BUSY, Activity.BLOCKED}

    @property
    def is_stuck(self) -> bool:
        """Whether the stall is of a kind that a restart cures, and that no script makes on purpose."""
        return self in {Activity.STUCK, Activity.LOCKED}
