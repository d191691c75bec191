"""Has a program run its own save at a step that all ranks agree on, in the place of a save of zrun's."""

import contextlib
from functools import partial
from pathlib import Path
from typing import Final

import torch.distributed as dist

from zrun.core.host.file_system import free_bytes
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.core.ipc.settings import RankSettings
from zrun.state import consensus
from zrun.training.saves.cadence import EverySeconds, EverySteps
from zrun.training.saves.save_adapter import (
    NOT_SAVED,
    Outcome,
    SaveAdapter,
    problem_of,
    save_extra,
    save_if_due,
    supersede,
)
from zrun.training.saves.save_interval import RISK_LIMIT_S
from zrun.training.script_saves.announcements import announce
from zrun.training.script_saves.extra_saves import extra_saves_of, is_remote
from zrun.training.sources.optimizers import counter_of
from zrun.training.stops import StopHandler
from zrun.worker.guard import Guard
from zrun.worker.rank.context import current_rank

_FREE_COPIES: Final = 3
"""A timed save needs room for this many checkpoints, so that the program's next ones still fit."""


class SaveRequests:
    """Serves a preemption, `zrun stop`, `zrun save` and the limit on unsaved work with a program's own save.

    Enter it on every rank around the training loop, after the program has loaded its checkpoint, and call `step_done`
    after each step. Without zrun, that only calls `adapter.save(step, force=False)`.

    No rank decides alone: requests come with a step that all have acknowledged, the timer is rank 0's, and the ranks
    meet before and after a forced save. After an error in this class a rank leaves these meetings, which ends them for
    all, and the program goes on saving by its own schedule.

    The ranks do not meet after a regular save. So it counts as complete, and replaces an extra save, only once the
    next step or the loop has ended.

    Args:
        adapter: The program's save.
        done: The number of steps that its checkpoint has completed, or 0.
        total: The number of its last step, if known.

    """

    def __init__(self, adapter: SaveAdapter, done: int = 0, total: int | None = None) -> None:
        self._adapter, self._done, self._total = adapter, done, total
        self._rank = rank = current_rank()
        self._steps, self._stops = counter_of(rank), StopHandler(rank)
        self._guard = Guard("saving on request", self._step_aside)
        self._watched = rank.heartbeat is not None and not rank.session
        self._ranks: consensus.Consensus | None = None
        """Set while requests are served."""
        self._timer: EverySteps | EverySeconds = EverySteps(None)
        self._newest, self._unannounced = "", 0
        """The path of the newest save, and its step until it is on disk."""
        self._regular: tuple[str, int] | None = None
        """The path and the step of the program's newest regular save, until it has replaced the extra one."""
        self._extras = extra_saves_of(rank)
        self._asked_until = 0
        self._has_timed = self._has_stopped = False

    def __enter__(self) -> "SaveRequests":  # noqa: PYI034 - Python 3.10 has no Self
        if self._watched:
            self._rank.announces_saves = True
            self._steps.training(self._done, self._total)
            self._asked_until = self._steps.step
            with self._guard:
                self._open()
            self._begin(self._done + 1)
        return self

    def __exit__(self, *raised: object) -> None:
        if self._watched:
            self._guard.wrap(self._announce)()
            if not any(raised):
                self._guard.wrap(self._replace_extra)()
            self._rank.announces_saves = False
            if not self._has_stopped:  # or else the agent would end the rank in the middle of its cleanup
                self._rank.lower_flag(Flag.STOPS_AT_STEP)
            self._steps.trained()

    def step_done(self, step: int) -> None:
        """Let the program save if that is due, and make it save if zrun needs that. Collective.

        Raises:
            SystemExit: With code 0, after the save for a stop, unless the script handles the signal.

        """
        if not self._watched:
            self._adapter.save(step, force=False)
            return
        self._steps.completed(step)
        first, self._asked_until = self._asked_until + 1, self._steps.step
        self._guard.wrap(self._announce)()
        self._guard.wrap(self._replace_extra)()
        saved = save_if_due(self._adapter, step)
        with self._guard:
            if saved:
                self._note_save(saved)
                self._regular = (str(saved), step)
            if self._ranks is not None and not self._has_stopped:
                self._serve(self._ranks, step, saved, self._stops.on_steps_end(first, self._steps.step))
        self._begin(step + 1)

    def saved_otherwise(self) -> None:
        """Restart the wait for a timed save, after a save of the program's that would not serve a stop."""
        self._timer.saved()

    def _open(self) -> None:
        rank, settings = self._rank, self._rank.settings
        if settings.observe:
            return
        if (dist.get_world_size() if dist.is_initialized() else 1) != rank.world_size:
            raise ValueError("the default process group does not have all ranks")
        ranks = consensus.Consensus(rank.rank, rank.world_size)
        if all(ranks.numbers(bool(self._adapter.enabled))):
            self._ranks = ranks
            self._timer = _timer_for(settings, ranks)
            rank.raise_flag(Flag.STOPS_AT_STEP)

    def _begin(self, step: int) -> None:
        if not self._total or step <= self._total:
            self._steps.begun(step)
            if self._ranks is not None:
                self._stops.on_step_start(self._steps.step + 1)

    def _serve(self, ranks: consensus.Consensus, step: int, saved: str | Path | None, asked: StopKind) -> None:
        timed = self._timer.due(self._steps.step)
        self._rank.boundary = self._steps.step
        failed_here_before = self._steps.step == self._rank.settings.save_at
        if asked is StopKind.NONE and not (timed or failed_here_before):
            return
        on_any_rank = partial(_on_any_rank, ranks)
        self._timer.saved()
        has_saved = on_any_rank(saved)
        if asked is StopKind.SAVE and self._rank.rank == 0:
            self._extras.take_request(self._steps.step)
        if asked is StopKind.NONE and (has_saved or on_any_rank(self._rank.rank == 0 and not self._has_room())):
            return
        if asked is StopKind.NONE and timed and self._rank.rank == 0 and not self._has_timed:
            self._has_timed = True
            self._rank.say("asking the program for a timed save; checkpoint.every sets how often")
        outcome = self._await_regular(saved) if has_saved else save_extra(self._adapter, step, on_any_rank)
        path = outcome.path
        problems = ranks.problems(outcome.problem or None)
        if problems:
            self._regular = None  # it may be the one that has failed
        else:
            self._note_save(path)
            self._replace_extra()
        if problems and self._rank.rank == 0:
            error = next(iter(problems.values()))
            self._rank.note(RankEventKind.SAVE_FAILED, step=self._steps.step, error=error, path=path, disk_full=False)
        if asked is StopKind.STOP:
            self._has_stopped = True
            self._stops.stop(self._steps.step, saved=not problems, on_any_rank=on_any_rank)

    def _await_regular(self, saved: str | Path | None) -> Outcome:
        self._extras.serves_user()  # so that no later extra save is taken for the user's
        lacks_path = self._rank.rank == 0 and not saved
        return Outcome(str(saved or ""), problem_of(self._adapter.wait) or (NOT_SAVED if lacks_path else ""))

    def _replace_extra(self) -> None:
        if self._regular is not None and not self._adapter.is_writing():
            path, step = self._regular
            self._regular = None
            if is_remote(path) or Path(path).exists():
                supersede(self._adapter, path, step)

    def _has_room(self) -> bool:
        """Some programs never delete a checkpoint, so zrun's additional ones must not fill the disk."""
        newest = Path(self._newest)
        with contextlib.suppress(OSError):
            size = sum(one.stat().st_size for one in (newest, *newest.rglob("*"))) if self._newest else 0
            if 0 <= free_bytes(newest) < _FREE_COPIES * size:
                self._rank.warn(f"zrun asks for no extra save, because the disk of {newest} is nearly full")
                return False
        return True

    def _note_save(self, path: str | Path) -> None:
        self._timer.saved()
        self._newest, self._unannounced = str(path), self._steps.step
        self._announce()

    def _announce(self) -> None:
        if self._unannounced and not self._adapter.is_writing():
            announce(self._rank, self._unannounced, self._newest)
            self._unannounced = 0

    def _step_aside(self, warning: str) -> None:
        self._ranks = None
        self._rank.lower_flag(Flag.STOPS_AT_STEP)
        consensus.disconnect()
        if "by peer" not in warning:  # that rank has given its own warning, or its failure ends the attempt
            self._rank.warn(warning)


def _timer_for(settings: RankSettings, ranks: consensus.Consensus) -> EverySteps | EverySeconds:
    steps = settings.save_every_steps
    is_default = steps == RankSettings().save_every_steps and not settings.save_every_explicit
    if steps is not None and not is_default:  # the default is for Session
        return EverySteps(steps)
    every_s = None if settings.save_every_auto else settings.save_every_s
    return EverySeconds(every_s or RISK_LIMIT_S, ranks.broadcast_from_rank_zero)


def _on_any_rank(ranks: consensus.Consensus, own: object) -> bool:
    return any(ranks.numbers(bool(own)))
