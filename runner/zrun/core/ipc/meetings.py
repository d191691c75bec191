"""Tells the watchdog when a rank waits in a meeting: one of zrun's own exchanges among all ranks."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Final

observers: Final[list[Callable[[], AbstractContextManager[None]]]] = []
"""Each surrounds every meeting on the training thread. The rank's context adds one."""


@contextmanager
def meeting() -> Iterator[None]:
    with ExitStack() as stack:
        for observer in observers:
            stack.enter_context(observer())
        yield
