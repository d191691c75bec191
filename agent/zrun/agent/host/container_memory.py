"""Warns the coordinator of an OOM kill that would take the agent too, so that nobody could report it afterwards.

Kubernetes has the kernel kill a whole container under cgroup v2, unless the kubelet has `singleProcessOOMKill`.
"""

import math
from collections.abc import Callable
from typing import Final

from zrun.core.host.memory import Memory, read_group_memory

_LEAST_FREE_SHARE: Final = 0.1
_HOLD_S: Final = 60.0


class ContainerMemory:
    """Tells whether the container is near its memory limit.

    A shortage is remembered for a minute. The job's use may cross the threshold in every step, and the coordinator
    would journal each change.
    """

    def __init__(self, read: Callable[[], Memory | None] = read_group_memory) -> None:
        self._read = read
        # `read` returns None if the kernel would kill only single processes.
        self._is_killed_as_group = read() is not None
        self._short_at = -math.inf

    def near_limit(self, now: float) -> int:
        """Return the container's limit in bytes if it has lately come near that, and otherwise 0."""
        memory = self._read() if self._is_killed_as_group else None
        if memory is None:
            return 0
        if memory.free < _LEAST_FREE_SHARE * memory.limit:
            self._short_at = now
        return memory.limit if now - self._short_at < _HOLD_S else 0
