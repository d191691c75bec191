"""Finds evidence in the ranks' heartbeats that all nodes of an attempt still work together.

A node that cannot reach the coordinator must normally stop before its lease ends. A completed collective of all ranks
shows that the node has not been replaced, so partition.py lets it renew the lease.
"""

import math
from collections.abc import Iterable

from zrun.agent.decisions.rank import WorkerRecord
from zrun.core.ipc.group_position import POINT_TO_POINT


class JointProgress:
    """Tracks when this node's ranks last took part in a collective with all other nodes of one attempt.

    A heartbeat shows only a rank's newest collective. One among all ranks is remembered until the rank has left
    it, and then counts from the time at which it was entered. Steps alone are no evidence: ranks that never communicate
    would keep stepping on a node that has been replaced.
    """

    def __init__(self) -> None:
        self.at = -math.inf
        """The monotonic time at which the latest completed collective of all ranks was entered."""
        self._pending: dict[int, tuple[int, float]] = {}
        """Rank -> the sequence number and entry time of such a collective."""

    def observe(self, workers: Iterable[WorkerRecord]) -> None:
        for worker in workers:
            if (heartbeat := worker.heartbeat) is None:
                continue
            if worker.rank in self._pending:
                sequence, entered_at = self._pending[worker.rank]
                if heartbeat.collectives_finished >= sequence:
                    del self._pending[worker.rank]
                    self.at = max(self.at, entered_at)
            if heartbeat.coll_group in worker.whole_groups and heartbeat.coll_op not in POINT_TO_POINT:
                self._pending.setdefault(worker.rank, (heartbeat.collectives_entered, heartbeat.coll_entered_at))
