"""Watches the script's own saves, which the `Tracker` counts. Rank 0's count decides for all ranks.

zrun takes a state after such a save, so that a restart need not fall back on it. A preemption waits for one that is due
soon, because zrun may later refuse to resume from its own state.
"""

import signal
import time
from collections.abc import Callable
from typing import Any, Final

from zrun.core.ipc.heartbeat import Flag
from zrun.restart.saves.cadence import EverySeconds
from zrun.restart.script_saves.tracker import Tracker
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_LOOK_EVERY_S: Final = 30.0
_LATENESS: Final = 1.25
_REPORT_S: Final = 2.0
"""The script's next save is awaited for `_LATENESS` times its interval plus these seconds, as by the coordinator."""


class ScriptSaves:
    def __init__(self, rank: RankContext, tracker: Tracker, from_rank_zero: Callable[[Any], Any]) -> None:
        self.timer = EverySeconds(_LOOK_EVERY_S, from_rank_zero)
        """Tells when to `look`."""
        self._rank = rank
        self._tracker = tracker
        self._from_rank_zero = from_rank_zero
        self._seen = 0
        """How many saves the script had finished at the last look."""
        self._awaited_until: float | None = None
        """The Unix time until which a preemption waits for the next save."""

    def look(self) -> bool:
        """Start the timer again, and return whether the script has saved since the last look. Collective."""
        self.timer.saved()
        count: int = self._from_rank_zero(self._tracker.finished_saves.count)
        has_saved = count > self._seen
        self._seen = count
        return has_saved

    def begin_stop(self) -> None:
        self._seen = self._tracker.finished_saves.count
        self._awaited_until = self._end_of_next_save()

    def _end_of_next_save(self) -> float | None:
        """Return the Unix time by which the next save will have ended, or None if it is not worth waiting for."""
        stops = training_of(self._rank).stops
        saves = self._tracker.finished_saves
        request = self._rank.stop_request()
        has_sigterm = request is not None and request.signal == signal.SIGTERM
        is_preempted = has_sigterm or self._rank.has_flag(Flag.TERM_SEEN)
        if not is_preempted or not saves.count or stops.script_handles_stop():
            return None

        last_save_unix = time.time() + saves.last_at - time.monotonic()
        due_at = last_save_unix + _LATENESS * saves.interval_s + _REPORT_S
        return due_at if due_at <= stops.delay_limit() else None

    def is_waiting(self) -> bool:
        """Return whether the stop still waits for a save. Collective."""
        return bool(self._from_rank_zero(self._awaited_until is not None and time.time() < self._awaited_until))

    def awaited_save_has_come(self) -> bool:
        """Return whether the script has saved since the wait began. Collective."""
        has_saved = self._tracker.finished_saves.count > self._seen
        return bool(self._from_rank_zero(self._awaited_until is not None and has_saved))

    def end_wait(self) -> None:
        self._awaited_until = None
