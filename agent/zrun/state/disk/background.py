"""Runs one task at a time in a low-priority background thread."""

import contextlib
import os
import threading
import time
from collections.abc import Callable
from typing import Final

_NICER_BY: Final = 5
"""Added to the thread's nice value, which leaves it a third of the training thread's CPU weight.

A much lower weight would make training wait for the GIL while this thread is descheduled.
"""


class BackgroundTask:
    """A daemon thread: a task that is unfinished at interpreter exit is abandoned."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._over = threading.Event()
        self._over.set()

    @property
    def busy(self) -> bool:
        return not self._over.is_set()

    def start(self, act: Callable[[], None]) -> None:
        """Run `act`, which must not raise. RuntimeError while another one runs."""
        if self.busy:
            raise RuntimeError(f"{self._name} is busy")
        self._over.clear()
        try:
            threading.Thread(target=self._run, args=([act],), name=self._name, daemon=True).start()
        except BaseException:
            self._over.set()
            raise

    def _run(self, acts: list[Callable[[], None]]) -> None:
        """Run the one task in `acts`. It comes in a list, so that `pop` can drop the thread's only reference to it.

        Its tensors are thus freed before it counts as done. Freeing one during Python's teardown would abort the rank.
        """
        with contextlib.suppress(OSError, AttributeError):  # only Linux has per-thread priorities
            thread = threading.get_native_id()
            os.setpriority(os.PRIO_PROCESS, thread, os.getpriority(os.PRIO_PROCESS, thread) + _NICER_BY)
        try:
            acts.pop()()
        finally:
            self._over.set()

    def wait(self, within_s: float | None = None) -> bool:
        """Wait up to `within_s`, or indefinitely if None, and return whether the task is done.

        Signal handlers still run.
        """
        deadline = None if within_s is None else time.monotonic() + within_s
        while self.busy:
            left_s = 1.0 if deadline is None else min(1.0, deadline - time.monotonic())
            if left_s <= 0:
                return False
            self._over.wait(left_s)
        return True
