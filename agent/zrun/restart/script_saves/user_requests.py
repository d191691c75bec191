"""Tells the user's requests to save from the supervisor's, because only the user's saves are kept for good.

The user asks with `zrun save`, and the supervisor shortly before Slurm's time limit. Both requests reach a rank in the
same way, so the supervisor marks its own with a file in the run directory.
"""

from contextlib import suppress
from pathlib import Path

from zrun.core import env
from zrun.core.ipc.heartbeat import StopKind
from zrun.core.run_dir import OWN_SAVE_REQUEST
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of


class UserRequests:
    """On rank 0, `receive` opens a request of the user's, and the next save calls `close`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._latest_step: int | None = None
        self._is_latest_from_user = False
        self._is_open = False

    def receive(self, step: int) -> bool:
        """Note a request to save the job's `step`, and return whether it is the user's. Each saver may call this."""
        if step != self._latest_step:
            self._latest_step = step
            self._is_latest_from_user = not _take_supervisors_flag(self._rank)
            self._is_open = self._is_latest_from_user
        return self._is_latest_from_user

    def close(self) -> bool:
        """Close the user's open request, if any, and return whether this step's save answers it.

        Say that the user asked for step 100, and the next save is of step 105. That answers the request, unless it is
        made for a stop.
        """
        is_of_this_step = self._latest_step == training_of(self._rank).step
        stop_request = self._rank.stop_request()
        is_for_stop = stop_request is not None and stop_request.kind is StopKind.STOP
        was_open = self._is_open
        self._is_open = False
        return was_open and (is_of_this_step or not is_for_stop)


def _take_supervisors_flag(rank: RankContext) -> bool:
    """Remove the file that marks a save request as zrun's own, and return whether it counts.

    A flag from before this rank is of a request that was never served.
    """
    flag = Path(env.get(env.RUN_DIR), OWN_SAVE_REQUEST)
    with suppress(OSError):
        made_at = flag.stat().st_mtime
        flag.unlink()
        return made_at >= rank.started_at
    return False
