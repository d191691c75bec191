"""The two guards around all that zrun does in one call of a framework's `train()` or `fit()`.

    guard         covers                                           after an error, the training goes on
    state         the *loop*, which saves zrun's own state         with the framework's checkpoints alone
    checkpoints   the choice and the record of those checkpoints   as it would without zrun

Neither absorbs an error while a restart is returning to its saved work, since the training would go on from a wrong
state, or give that work up. The attempt then fails.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from zrun.core import env
from zrun.core.guard import RestoreGuard
from zrun.core.ipc.snapshots import allocated_bytes, list_snapshot_files
from zrun.watch.rank import consensus
from zrun.watch.rank.attendance import Attendance
from zrun.watch.rank.context import RankContext

_Loop = TypeVar("_Loop")


class TrainingGuards:
    """The adapter calls `create_loop`, `restore_begins` if the training resumes, and `training_begins`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._attendance = rank.part(Attendance)
        self.checkpoints = RestoreGuard(
            "the saving and resuming of this training", partial(self._step_aside, resumes=False)
        )
        self.state = RestoreGuard(
            "the saving of zrun's own state of this training", partial(self._step_aside, resumes=True)
        )
        self.stop_saving: Callable[[], None] | None = None
        """The adapter sets it once there is a loop. After an error, it ends the saving of zrun's state on this rank."""

        # In a later training, the other ranks first reconnect, and nothing could tell them to do without this one.
        self.checkpoints.is_restoring = rank.attempt > 1 or self._attendance.was_complete

    def create_loop(self, create: Callable[[], _Loop | None]) -> _Loop | None:
        """Return the result of `create`, or None after an error that gives up no saved state."""
        self.state.is_restoring = self._attendance.was_complete or (self._rank.attempt > 1 and _has_saved_state())
        loop = self.state.call(create)
        self.state.is_restoring = False
        return loop

    def restore_begins(self) -> None:
        self.state.is_restoring = self._rank.attempt > 1

    def training_begins(self, *, loop_changes_data: bool = False) -> None:
        """Call once nothing is left to restore. After a resize, the loop may go on changing the data's order."""
        self.checkpoints.is_restoring = loop_changes_data
        self.state.is_restoring = loop_changes_data

    def _step_aside(self, warning: str, *, resumes: bool) -> None:
        """Warn, and see to it that no rank waits for this one."""
        self._rank.warn(warning)
        self.state.disabled = True
        self._attendance.report_absence(resumes=resumes)
        if self._attendance.was_complete:
            consensus.disconnect()
        if self.stop_saving is not None:
            with suppress(Exception):  # the same code may fail again
                self.stop_saving()


def _has_saved_state() -> bool:
    """Whether this rank sees a checkpoint or a snapshot of zrun's, which may or may not be usable."""
    slots = [path for paths in list_snapshot_files(env.get(env.MEMORY)).values() for path in paths.values()]
    return env.get(env.RESUME_STEP, "0") != "0" or any(map(allocated_bytes, slots))
