"""Keeps calls on shared storage off an event loop, because a hard NFS mount can block them for minutes."""

import contextvars
import errno
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial
from typing import Any, Final, TypeVar

STALL_S: Final = 2.0
MAX_WAITING: Final = 10_000
_T = TypeVar("_T")


class StorageStalledError(OSError):
    """The storage has not answered. What was asked may still happen once it does."""

    def __init__(self) -> None:
        super().__init__(errno.ETIMEDOUT, "the storage does not answer")


class StorageThread:
    """Runs calls in order on one thread, and lets the caller wait for them only while the storage answers.

    With healthy storage a call is therefore synchronous, errors included. Once a call has run for STALL_S, the storage
    counts as stalled, and nobody waits until that call returns: a stall delays the caller once, by at most STALL_S.
    Use it from one thread.

    The three ways to submit work differ in a stall:

        start    never waits, and returns a future
        post     waits while the storage answers; in a stall, the work stays queued, which suits writes
        call     waits likewise, and returns the result; in a stall it raises, which suits reads
    """

    def __init__(self) -> None:
        self._waiting: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = queue.SimpleQueue()
        """The queued calls, each with the future for its result. None ends the thread."""
        self._running_since: float | None = None
        self._newest: Future[Any] | None = None
        """The future of the call that was queued last. Once it is done, all are."""
        if not sys.is_finalizing():  # Python 3.11 would wait for the thread's start for good
            # The thread inherits the block. A signal that it took would not wake the main thread for its handler.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            try:
                threading.Thread(target=self._run, name="storage", daemon=True).start()
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    @property
    def stalled_s(self) -> float:
        """How long the current call has been running if that is STALL_S or more, and otherwise 0."""
        since = self._running_since
        running_s = 0.0 if since is None else time.monotonic() - since
        return running_s if running_s >= STALL_S else 0.0

    @property
    def idle(self) -> bool:
        return self._newest is None or self._newest.done()

    def start(self, work: Callable[[], _T]) -> "Future[_T]":
        """Queue `work`, with the caller's context variables.

        Raises StorageStalledError if too much is queued, or if Python has stopped its threads at the exit.
        """
        if self._waiting.qsize() >= MAX_WAITING or sys.is_finalizing():
            raise StorageStalledError
        future: Future[_T] = Future()
        self._newest = future
        self._waiting.put((partial(contextvars.copy_context().run, work), future))
        return future

    def post(self, work: Callable[[], _T]) -> "Future[_T]":
        """Do `work` now, or after a stall. Raises its error if it fails now, or StorageStalledError as `start` does."""
        # The wait counts from the start of the call that is running, so there is none once the storage has stalled.
        since = self._running_since or time.monotonic()
        future = self.start(work)
        if wait([future], max(0.0, since + STALL_S - time.monotonic())).done:
            # Raise the work's error, if it had one.
            future.result()
        return future

    def call(self, work: Callable[[], _T]) -> _T:
        """Return the result of `work`. Raises its error, or StorageStalledError."""
        if self.stalled_s or not (future := self.post(work)).done():
            raise StorageStalledError
        return future.result()

    def finish(self) -> None:
        """Wait for all queued work, however long that takes."""
        if self._newest is not None:
            wait([self._newest])

    def close(self) -> None:
        """End the thread after the queued work."""
        self._waiting.put(None)

    def _run(self) -> None:
        while (task := self._waiting.get()) is not None:
            work, future = task
            self._running_since = time.monotonic()
            try:
                result = work()
            except Exception as error:  # belongs to the caller
                self._running_since = None
                future.set_exception(error)
            else:
                self._running_since = None
                future.set_result(result)
