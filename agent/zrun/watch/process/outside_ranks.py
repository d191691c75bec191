"""Notices that the default process group has ranks which belong to no node of this job.

decisions/job/recovery/outside_ranks.py says how that comes about, and what follows from it.
"""

import sys
from typing import Final

from zrun.core import env
from zrun.core.diagnosis.risks import OUTSIDE_RANKS
from zrun.core.ipc.events import has_spawned_group
from zrun.watch.process.trainer_search import count_group_members
from zrun.watch.rank.context import RankContext

_HINT: Final = (
    "zrun cannot restart those with it, so it passes the script no checkpoint, and makes no restart unless the job "
    "asks for restarts. To make one job of all machines, have the script start no workers and read RANK and WORLD_SIZE "
    "from the environment, and run `zrun --nnodes N --node-rank I --master-addr HOST --nproc-per-node GPUS SCRIPT` on "
    "each."
)


class OutsideRanks:
    """Compares the group's size with the number of the script's processes that have a group."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._script_pid = 0

    def watch(self, script_pid: int) -> None:
        """Call once this process has a group that may be larger than the job."""
        if not self._script_pid:
            self._script_pid = script_pid
            self._rank.pollers.append(self._poll)

    def _poll(self, _at_boundary: bool) -> None:
        heartbeat = self._rank.heartbeat
        distributed = sys.modules["torch.distributed"]
        if heartbeat is None or not distributed.is_initialized():
            return
        # Under NCCL, a rank may have its group while others are still starting. A finished collective rules that out.
        has_left_collective = heartbeat.collective_entered_at() and heartbeat.current_collective_name() is None
        if not (has_left_collective or heartbeat.completed_step()):
            return

        self._rank.remove_poller(self._poll)
        try:
            size = distributed.get_world_size()
        except (RuntimeError, ValueError):  # the script has just destroyed the group
            return
        if self._exceeds_job(size):
            what = f"the script's process group of {size} ranks has some that belong to no node of this job"
            self._rank.report_risk(OUTSIDE_RANKS, what, _HINT)

    def _exceeds_job(self, size: int) -> bool:
        local_members = count_group_members(self._script_pid)
        if not local_members or has_spawned_group():  # they cannot be counted, or the agent has taken in all
            return False
        if self._rank.is_spawned_worker or self._rank.world_size == 1:
            return local_members < size
        # This rank cannot count the workers that the job's other ranks have started. A command that runs once per node
        # may start any number, and another rank may have added a helper.
        has_started_none = local_members == 1 and not env.get(env.COMMAND)
        return has_started_none and self._rank.rank == 0 and size >= 2 * self._rank.world_size
