"""Decides when a node copies its neighbour's snapshot, and how long the ranks' next snapshot waits for that.

The copy is called a mirror. It lets the job resume from memory after the neighbour is lost.
"""

import math
from collections import deque
from typing import Final

from zrun.core.ipc.snapshots import SNAPSHOT_SLOTS

_SYNC_INTERVAL_S: Final = 1.0
_LONGEST_COPY_S: Final = 300.0
"""Snapshots wait for the copy. A longer wait would lose more steps at ordinary faults than a mirror saves."""
_TRIAL_S: Final = 30.0
"""A copy runs for this long before its rate is judged."""
_SLOW_RETRY_S: Final = 600.0
"""The pause after a copy that was given up as too slow. Snapshots do not wait for a mirror meanwhile."""
_MEMORY_RETRY_S: Final = 30.0
_SEALING_S: Final = 30.0
"""How long the ranks wait for a copy to begin. The neighbour must first seal its snapshot, which completes it."""
_REPORT_AFTER_S: Final = 10.0
"""A missing mirror is reported only after this long, because every attempt lacks one for a moment."""


class MirrorPace:
    """The pace of one attempt's mirrors on one node.

    A mirror helps only while the other nodes hold a snapshot of the same step, and they hold only two. So the
    mirrors must keep up with the snapshots, and one round goes like this:

    1. The ranks of all nodes take a snapshot.
    2. This node copies its neighbour's.
    3. The link rests for as long as the copy took, so mirrors use it for at most half of the time.

    The next periodic snapshot waits for the end of the round. It does not wait for a mirror that has failed or is too
    slow, and `missing_reason` then gives the reason. All times are monotonic.

    A *sync* looks for a new snapshot on the neighbour, at `sync_at`. It calls `copy_began` if there is one, and ends
    with `record_sync`, `failed`, `was_too_slow` or `lacked_memory`. Meanwhile the agent's loop calls `observe`, and
    passes `wait_s` on to the ranks.
    """

    def __init__(self) -> None:
        self.sync_at = -math.inf
        """When to look for a new snapshot on the neighbour."""
        self._local_steps: deque[int] = deque(maxlen=len(SNAPSHOT_SLOTS))
        """The steps of the snapshots that this node's own ranks hold, the newest last."""
        self._snapshot_at = -math.inf
        self._mirrored_steps: set[int] = set()
        self._copying_since: float | None = None
        self._rest_ends_at = -math.inf
        """When the link's rest after the latest copy ends."""
        self._missing_since: float | None = None
        self._failure = ""

    def observe(self, local_step: int | None, now: float, kept_step: int = 0) -> None:
        """Record the step of the newest snapshot of this node's own ranks, or that they have none.

        `kept_step` is that of their other snapshot, if known. It is not the previous one if a save has replaced that.
        """
        if local_step is None:
            self._local_steps.clear()
        elif not self._local_steps or local_step != self._local_steps[-1]:
            if kept_step:
                self._local_steps.append(kept_step)
            self._local_steps.append(local_step)
            self._snapshot_at = now

        # No mirror is missing while there is no snapshot yet, or while the mirror's step is still held.
        if not self._local_steps or self._mirrored_steps.intersection(self._local_steps):
            self._missing_since = None
        elif self._missing_since is None:
            self._missing_since = now

    def copy_began(self, now: float) -> None:
        self._copying_since = now

    def record_sync(self, step: int | None, now: float) -> None:
        """A sync has ended. `step` is None unless the neighbour's newest snapshot is now here for all its ranks."""
        self._end_sync(now, _SYNC_INTERVAL_S)
        self._failure = ""
        if step is not None:
            self._mirrored_steps = {step, *self._mirrored_steps.intersection(self._local_steps)}

    def failed(self, reason: str, now: float) -> None:
        self._end_sync(now, _SYNC_INTERVAL_S)
        self._failure = reason

    def was_too_slow(self, reason: str, now: float) -> None:
        self._end_sync(now, _SLOW_RETRY_S)
        self._failure = reason

    def lacked_memory(self, now: float) -> None:
        self._end_sync(now, _MEMORY_RETRY_S)
        self._failure = "too little host memory"
        self.record_mirrors_freed()

    def record_mirrors_freed(self) -> None:
        """The memory budget has taken back the mirrors."""
        self._mirrored_steps.clear()

    def _end_sync(self, now: float, pause_s: float) -> None:
        if self._copying_since is not None:
            self._rest_ends_at = now + (now - self._copying_since)
            self._copying_since = None
        self.sync_at = max(self._rest_ends_at, now + pause_s)

    def wait_s(self, now: float) -> float:
        """Return how long the next periodic snapshot must wait at least. The ranks then ask again."""
        if self._copying_since is not None:
            copy_s = now - self._copying_since
            if copy_s > _LONGEST_COPY_S:
                return 0.0  # the copy is too slow to wait for
            return max(copy_s, _SYNC_INTERVAL_S)  # afterwards, the link will rest for at least this long
        if self._failure or not self._local_steps:
            return 0.0

        rest_s = max(0.0, self._rest_ends_at - now)
        # If the copy of the newest step has not begun yet, the ranks wait for the sync that will find it.
        is_behind = self._local_steps[-1] not in self._mirrored_steps
        if is_behind and now < max(self._snapshot_at, self._rest_ends_at) + _SEALING_S:
            return rest_s + _SYNC_INTERVAL_S
        return rest_s

    @property
    def usable_step(self) -> int:
        """The newest mirrored step of which this node's own ranks still hold a snapshot, or 0."""
        return max(self._mirrored_steps.intersection(self._local_steps), default=0)

    def missing_reason(self, now: float) -> str:
        """Return why no snapshot that the job still holds has a mirror here, or ""."""
        if self._missing_since is None or now - self._missing_since < _REPORT_AFTER_S:
            return ""
        return self._failure or "the copy is not complete yet"


def judge_rate(copied_bytes: int, total_bytes: int, copy_s: float) -> str:
    """Return why a copy that has run for `copy_s` is too slow to finish, or "" if it may go on."""
    if copy_s < _TRIAL_S:
        return ""
    rate = max(1, copied_bytes) / copy_s
    needed_s = total_bytes / rate
    if needed_s <= _LONGEST_COPY_S:
        return ""
    return f"a copy would take {math.ceil(needed_s / 60)} min at {rate / 1e6:.1f} MB/s"
