"""The saver for a program of which zrun keeps no state: every save is the program's own.

A *program* is torchtitan, Megatron-LM, or a script with a save adapter. It makes *regular* saves by its own schedule,
and *extra* ones when zrun forces it to. `SaveRequests` calls `open` before the loop, and `close` after it. In between,
if the user asks for a save of step 70:

1. `SaveRequests` calls `save_by_schedule(70)`, as after every step. The program saves if that is due.
2. The rank's `Training` calls `save_requested`, which only notes who has asked.
3. `Training` calls `save`, as after every step. That waits for the program's save of step 70, or else forces one.

`save_requested`, `save` and `on_any_rank` override `Saver`.
"""

import contextlib
import time
from pathlib import Path
from typing import Final

import torch.distributed as dist

from zrun.core.guard import Guard, summarize
from zrun.core.host.file_system import free_bytes
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import StopKind
from zrun.core.ipc.settings import RankSettings
from zrun.core.storage import reads
from zrun.restart.saves.adapter_calls import (
    NOT_SAVED,
    ExtraSaveOutcome,
    delete_superseded_saves,
    problem_of,
    save_extra,
    save_if_due,
)
from zrun.restart.saves.cadence import EverySeconds, EverySteps
from zrun.restart.saves.save_adapter import SaveAdapter
from zrun.restart.saves.save_interval import RISK_LIMIT_S, choose_interval
from zrun.restart.script_saves.announcements.message import announce
from zrun.restart.script_saves.extra_saves import extra_saves_of, is_remote
from zrun.watch.rank import consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.saver import Saver, SaveStatus
from zrun.watch.steps.training import training_of

_FREE_COPIES: Final = 3
"""A timed save needs room for this many checkpoints, so that the program's next ones still fit."""


class ProgramSaver(Saver):
    """Follows a program's regular saves, and forces one for a request, a retry or the limit on unsaved work.

    No rank decides alone: requests come with a step that all have acknowledged, the timer is rank 0's, and the ranks
    meet before and after a forced save. After an error in this class a rank leaves these meetings, which ends them for
    all, and the program goes on saving by its own schedule.

    The ranks do not meet after a regular save. So it counts as complete, and replaces an extra save, only once the
    next step or the loop has ended.
    """

    def __init__(self, rank: RankContext, adapter: SaveAdapter) -> None:
        self.guard: Guard = Guard.with_error_handler(self._step_aside)
        self.timer: EverySteps | EverySeconds = EverySteps(None)
        self._rank = rank
        self._adapter = adapter
        self._training = training_of(rank)
        self._extras = extra_saves_of(rank)
        self._consensus: consensus.Consensus
        """The exchanges among the ranks, which `open` sets up."""

        self._program_step = 0
        """The program's number of the completed step."""
        self._regular_path_of_step: str | Path | None = None
        """Where the program has saved that step by its own schedule, if it has."""
        self._newest_path = ""
        """The path of the newest save."""
        self._unannounced_step = 0
        """The step of the newest save, until that is on disk and the agent has been told. Otherwise 0."""
        self._superseding_save: tuple[str, int] | None = None
        """The path and the step of the program's newest regular save, until it has replaced the extra one."""
        self._has_explained_timer = False
        """The user has been told about timed saves."""
        self._write_s = 0.0
        """How long training has waited for the newest extra save."""

    def open(self) -> None:
        """Join the Training's savers, if the program can save on every rank. Collective."""
        rank = self._rank
        # This class tells the agent of each save, so zrun need not infer saves from the program's file operations.
        self._training.announces_saves = True
        if rank.settings.observe:
            return
        with self.guard:
            group_size = dist.get_world_size() if dist.is_initialized() else 1
            if group_size != rank.world_size:
                raise ValueError("the default process group does not have all ranks")
            self._consensus = consensus.Consensus(rank.rank, rank.world_size)
            is_disabled_on_some_rank = self._consensus.on_any_rank(not self._adapter.enabled)
            if not is_disabled_on_some_rank:
                self.timer = self._make_timer(rank.settings)
                self._training.add_saver(self)

    def _make_timer(self, settings: RankSettings) -> EverySteps | EverySeconds:
        broadcast = self._consensus.broadcast_from_rank_zero
        if settings.save_every_auto:
            return EverySeconds(lambda: choose_interval(self._write_s, blocks=True), broadcast)

        # Only an interval in steps that the user has chosen counts. The default one is meant for a Session.
        steps = settings.save_every_steps
        is_default = steps == RankSettings().save_every_steps and not settings.save_every_explicit
        if steps is not None and not is_default:
            return EverySteps(steps)
        return EverySeconds(settings.save_every_s or RISK_LIMIT_S, broadcast)

    def close(self, *, failed: bool) -> None:
        """Report the last save, and leave the Training's savers."""
        self.guard.wrap(self._announce)()
        # After a failure, the newest regular save may be incomplete, so the extra ones must stay.
        if not failed:
            self.guard.wrap(self._delete_superseded_extras)()
        self._training.announces_saves = False
        self._training.remove_saver(self)

    def save_by_schedule(self, step: int) -> None:
        """Let the program save its `step` if that is due. Call it before the safe point. Its errors are its own."""
        self.guard.wrap(self._announce)()
        self.guard.wrap(self._delete_superseded_extras)()
        self._program_step = step
        self._regular_path_of_step = save_if_due(self._adapter, step)
        if self._regular_path_of_step:
            with self.guard:
                self._note_save(self._regular_path_of_step)
                self._superseding_save = (str(self._regular_path_of_step), step)

    def save_requested(self) -> None:
        if self._rank.rank == 0:
            # Note whether the request is the user's, whose saves are kept for good, or the supervisor's.
            self._extras.take_request(self._training.step)

    def save(self, request: StopKind, *, last: bool) -> SaveStatus:  # noqa: ARG002 - the program saves its last step
        rank = self._rank
        job_step = self._training.step
        rank.last_savable_step = job_step  # if the next step raises, this becomes the next attempt's `save_at`
        is_timed = self.timer.due(job_step)
        # An earlier attempt raised after this step. A save here lets further retries begin just before the error.
        is_retry = job_step == rank.settings.save_at
        is_requested = request is not StopKind.NONE
        if not (is_requested or is_timed or is_retry):
            return SaveStatus.NOT_SAVED

        # Restart the timer now, so that a save that is skipped or fails is not tried again in every step.
        self.timer.saved()
        has_regular_save = self._consensus.on_any_rank(self._regular_path_of_step)
        # Nobody waits for a timed save or a retry's. Skip it if the program has just saved, or room is short.
        if not is_requested:
            if has_regular_save:
                return SaveStatus.NOT_SAVED
            lacks_room = rank.rank == 0 and not self._has_room()
            if self.on_any_rank(lacks_room):
                return SaveStatus.NOT_SAVED
            if is_timed and rank.rank == 0 and not self._has_explained_timer:
                self._has_explained_timer = True
                rank.say("asking the program for a timed save; checkpoint.every sets how often")

        outcome = self._await_regular() if has_regular_save else self._save_extra()
        return self._conclude(outcome, job_step)

    def _conclude(self, outcome: ExtraSaveOutcome, job_step: int) -> SaveStatus:
        """Report the save as complete if it has succeeded on every rank, and otherwise as failed. Collective."""
        rank = self._rank
        problems = self._consensus.gather_errors(outcome.problem or None)
        if not problems:
            self._note_save(outcome.path)
            self._delete_superseded_extras()
            return SaveStatus.SAVED

        self._superseding_save = None  # it may be the one that has failed
        if rank.rank == 0:
            error = next(iter(problems.values()))
            rank.note(RankEventKind.SAVE_FAILED, step=job_step, error=error, path=outcome.path, disk_full=False)
        return SaveStatus.NOT_SAVED

    def on_any_rank(self, own: bool) -> bool:
        return self._consensus.on_any_rank(own)

    def _save_extra(self) -> ExtraSaveOutcome:
        began_at = time.monotonic()
        outcome = save_extra(self._adapter, self._program_step, self.on_any_rank)
        self._write_s = time.monotonic() - began_at
        return outcome

    def _await_regular(self) -> ExtraSaveOutcome:
        """Wait for the save that the program has made of this step anyway, which then serves the request."""
        self._extras.user_requests.close()  # so that no later extra save is taken for the user's
        path = self._regular_path_of_step
        problem = problem_of(self._adapter.wait)
        # Another rank has reported this save. Rank 0 must have its path too, or the save counts as failed.
        if not problem and not path and self._rank.rank == 0:
            problem = NOT_SAVED
        return ExtraSaveOutcome(str(path or ""), problem)

    def _delete_superseded_extras(self) -> None:
        """Delete the extra saves that the newest regular save makes needless, once that is on disk."""
        if self._superseding_save is not None and not self._adapter.is_writing():
            path, step = self._superseding_save
            self._superseding_save = None
            if is_remote(path) or reads.exists(Path(path)):
                delete_superseded_saves(self._adapter, path, step)

    def _has_room(self) -> bool:
        """Return whether the disk has room to spare. Some programs never delete a checkpoint."""
        newest = Path(self._newest_path)
        with contextlib.suppress(OSError):
            size = sum(path.stat().st_size for path in (newest, *reads.walk(newest))) if self._newest_path else 0
            if 0 <= free_bytes(newest) < _FREE_COPIES * size:  # -1 means that the free space is unknown
                self._rank.warn(f"zrun asks for no extra save, because the disk of {newest} is nearly full")
                return False
        return True

    def _note_save(self, path: str | Path) -> None:
        self.timer.saved()
        self._newest_path = str(path)
        self._unannounced_step = self._training.step
        self._announce()

    def _announce(self) -> None:
        if self._unannounced_step and not self._adapter.is_writing():
            announce(self._rank, self._unannounced_step, self._newest_path)
            self._unannounced_step = 0

    def _step_aside(self, error: Exception) -> None:
        self._training.remove_saver(self)
        consensus.disconnect()
        if not consensus.is_lost_peer(error):  # that rank has given its own warning, or its failure ends the attempt
            self._rank.warn(f"saving on request was disabled after an error ({summarize(error)})")
