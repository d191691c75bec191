"""Follows a script that starts workers, and then joins their process group itself, as its rank 0.

joining.py calls `prepare` before each `init_process_group`, `join` after it, and `leave` once the group is destroyed.
The workers have a Membership (member.py) with the same methods.
"""

import os
import sys

from zrun.core.ipc.events import RankEventKind
from zrun.watch.process import script_children
from zrun.watch.rank.context import RankContext
from zrun.worker.spawned import admission
from zrun.worker.spawned.overlap import SaverLock, follow_saves


class ScriptMembership:
    """The script's own part in its groups. It is a rank already, and only tells the agent of them."""

    def __init__(self, script: RankContext) -> None:
        self.pid = os.getpid()
        self._script = script
        self._lock: SaverLock | None = None
        """Set while the script is in a group. It detects whether another group saves at the same time."""

    def prepare(self) -> None:
        """Do nothing. Unlike a worker, the script has had zrun's hooks since its start."""

    def join(self, _reads: list[str]) -> None:
        from zrun.watch.collectives import recorder

        script = self._script
        distributed = sys.modules["torch.distributed"]
        rank_in_group = distributed.get_rank()
        size = distributed.get_world_size()
        # Nothing changes if the job has several ranks anyway, or if the group has no other member.
        if script.world_size > 1 or size == 1:
            return
        if rank_in_group != 0:
            if script_children.living_workers():
                script.warn(
                    f"the script is rank {rank_in_group} of its group, and not rank 0, so its workers are not watched"
                )
            return

        recorder.count_anew(script)  # the new peers number their collectives from 1, so the script must too
        script.has_own_peers = True
        self._lock = follow_saves()
        script.note(RankEventKind.JOINED, pid=self.pid, index=0, size=size, rendezvous=admission.current_rendezvous())

    def leave(self) -> None:
        if self._lock is not None:
            self._lock.release()
            self._lock = None
        self._script.note(RankEventKind.LEFT_GROUP)

    def end(self, _error: BaseException | None) -> None:
        """Do nothing, because the script's end is reported like any rank's."""
