"""Notifies streaming clients of changed jobs, at most twice a second.

A slow reader may miss intermediate states, but always gets the latest.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final

EVERY_S: Final = 0.5


class ChangeFeed:
    """Tracks the version at which each job last changed.

    One counter serves all jobs. `mark_changed` advances it, stamps the job with it and wakes the readers. Each reader
    remembers the last version that it has sent, so nothing is queued for a slow one.
    """

    def __init__(self) -> None:
        self._versions: dict[str, int] = {}
        self._version = 0
        self._readers: set[asyncio.Event] = set()
        self._over = False
        self._interruptions = 0

    def mark_changed(self, job: str) -> None:
        self._version += 1
        self._versions[job] = self._version
        for reader in self._readers:
            reader.set()

    def forget(self, job: str) -> None:
        """Stop tracking a job that was evicted from memory."""
        self._versions.pop(job, None)

    def close(self) -> None:
        """End all streams before the server stops."""
        self._over = True
        for reader in self._readers:
            reader.set()

    def end_current_streams(self) -> None:
        """End the present streams, so that their clients connect again."""
        self._interruptions += 1
        for reader in self._readers:
            reader.set()

    async def changed(
        self, after: int = 0, allowed: Callable[[], bool] = lambda: True
    ) -> AsyncIterator[list[tuple[int, str]]]:
        """Yield batches of (version, job) changed since `after`, for as long as `allowed()` is true."""
        if after > self._version:
            after = 0  # a version from before the coordinator restarted

        wake = asyncio.Event()
        self._readers.add(wake)
        interruptions = self._interruptions
        try:
            while not self._over and interruptions == self._interruptions:
                wake.clear()
                changed = sorted((version, job) for job, version in self._versions.items() if version > after)
                if changed and not allowed():
                    return
                if changed:
                    after = changed[-1][0]
                    yield changed

                await wake.wait()
                if not self._over:
                    await asyncio.sleep(EVERY_S)
        finally:
            self._readers.discard(wake)
