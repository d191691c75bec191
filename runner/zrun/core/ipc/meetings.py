"""Tells the watchdog when a rank waits in a meeting: one of zrun's own exchanges among all ranks.

These exchanges are not recorded as collectives, so a rank that waits in one would otherwise look stuck by itself.

The rank's observer writes each entry and exit to the heartbeat block, where the agent reads it as a MeetingPosition. A
*channel* is the number of the set of connections over which the ranks meet.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Final, NamedTuple

observers: Final[list[Callable[[int], AbstractContextManager[None]]]] = []
"""The context managers to enter around each meeting on the training thread. The rank's context adds one."""


class MeetingPosition(NamedTuple):
    """A rank's place in the meetings, which all ranks attend in the same order."""

    completed: int = 0
    channel: int = 0
    """The channel of the meeting that the rank is in, or 0."""
    collective_in_background: bool = False
    """The rank's newest collective runs for a background thread, such as that of an asynchronous save."""


@contextmanager
def meeting(channel: int = 0) -> Iterator[None]:
    """Mark the block as a meeting.

    Pass a `channel` if no rank can complete the meeting before all have entered it. Only such meetings are counted.
    """
    with ExitStack() as stack:
        for observer in observers:
            stack.enter_context(observer(channel))
        yield
