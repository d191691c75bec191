"""Notifies streaming clients of changed jobs, at most twice a second.

A slow reader may miss intermediate states, but always gets the latest.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Final

EVERY_S: Final = 0.5


class ChangeFeed:
    """Tracks the version at which each job last changed.

    One counter serves all jobs. `mark_changed` advances it, stamps the job with it and wakes the readers. Each reader
    remembers the last version that it has sent, so nothing is queued for a slow one.
    """

    def __init__(self) -> None:
        self._version_by_job: dict[str, int] = {}
        self._newest_version = 0
        self._readers: set[asyncio.Event] = set()
        self._is_closed = False
        self._interruptions = 0

    def mark_changed(self, job: str) -> None:
        self._newest_version += 1
        self._version_by_job[job] = self._newest_version
        for reader in self._readers:
            reader.set()

    def forget(self, job: str) -> None:
        """Stop tracking a job that was evicted from memory."""
        self._version_by_job.pop(job, None)

    @property
    def has_readers(self) -> bool:
        return bool(self._readers)

    def close(self) -> None:
        """End all streams before the server stops. Each first gets the changes that it lacks, such as a job's end."""
        self._is_closed = True
        for reader in self._readers:
            reader.set()

    def end_current_streams(self) -> None:
        """End the present streams, so that their clients connect again."""
        self._interruptions += 1
        for reader in self._readers:
            reader.set()

    async def changed(
        self, after: int = 0, allowed: Callable[[], bool] = lambda: True, idle_s: float | None = None
    ) -> AsyncIterator[list[tuple[int, str]]]:
        """Yield batches of (version, job) for the jobs that have changed since the version `after`.

        `allowed` tells whether the client's credential is still valid. It is asked before each batch. With `idle_s`,
        a batch comes at once and after each wait of that length, even if it is empty.
        """
        if after > self._newest_version:
            after = 0  # a version from before the coordinator restarted

        wake = asyncio.Event()
        self._readers.add(wake)
        interruptions_at_start = self._interruptions
        try:
            while interruptions_at_start == self._interruptions:
                wake.clear()
                is_last_batch = self._is_closed
                batch = sorted((version, job) for job, version in self._version_by_job.items() if version > after)
                if batch or idle_s is not None:
                    if not allowed():
                        return
                    after = batch[-1][0] if batch else after
                    yield batch
                if is_last_batch:
                    return

                with suppress(TimeoutError):
                    async with asyncio.timeout(idle_s):
                        await wake.wait()
                if not self._is_closed:
                    await asyncio.sleep(EVERY_S)
        finally:
            self._readers.discard(wake)
