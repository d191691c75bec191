"""Tells the watchdog when a rank waits in a meeting: one of zrun's own exchanges among all ranks."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Final, NamedTuple

observers: Final[list[Callable[[int], AbstractContextManager[None]]]] = []
"""Each surrounds every meeting on the training thread, and is given its channel. The rank's context adds one."""


class MeetingPosition(NamedTuple):
    """A rank's place in the meetings, which all ranks attend in the same order."""

    completed: int = 0
    channel: int = 0
    """That of the meeting which it is in, or 0."""
    collective_in_background: bool = False
    """Its newest collective runs on the host, for another thread than the one that attends the meetings."""


@contextmanager
def meeting(channel: int = 0) -> Iterator[None]:
    """With a `channel`, no rank completes the meeting before all have entered it. Only such meetings are counted."""
    with ExitStack() as stack:
        for observer in observers:
            stack.enter_context(observer(channel))
        yield
