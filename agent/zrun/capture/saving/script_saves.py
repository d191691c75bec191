"""Watches the checkpoints that the script writes by itself, while zrun saves its captured loop.

They matter to zrun in two ways:

- After such a save, zrun takes a snapshot. Otherwise the script's checkpoint would be the newer one, and a restart
  would fall back on it.
- In a preemption, the job trains on until the script's next save, if that is due soon. zrun may later find that it
  cannot resume from its own state, and the script's checkpoint is then all that the job has.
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

_POLL_EVERY_S: Final = 30.0
"""A snapshot follows each save of the script within this time, if the snapshots' share of the time allows one."""
_LATENESS: Final = 1.25
"""The next save may take this many times the usual interval to come."""
_REPORT_S: Final = 2.0
"""A further margin, for the save to be reported. The coordinator allows the same when it waits for a save."""


class ScriptSaves:
    """Answers the LoopSaver's questions about the script's saves, which the `tracker` counts.

    During training, the saver calls `poll_for_new_save` whenever the `timer` is due. In a stop, it calls `begin_stop`,
    and trains on while `is_waiting`. Once `awaited_save_has_come`, it calls `end_wait`.

    All ranks must act alike, so each answer is rank 0's, which `from_rank_zero` broadcasts.
    """

    def __init__(self, rank: RankContext, tracker: Tracker, from_rank_zero: Callable[[Any], Any]) -> None:
        self.timer = EverySeconds(_POLL_EVERY_S, from_rank_zero)
        self._rank = rank
        self._tracker = tracker
        self._from_rank_zero = from_rank_zero
        self._seen_save_count = 0
        """How many saves the script had finished at the last poll, or when the stop began."""
        self._awaited_until: float | None = None
        """The Unix time until which a preemption waits for the next save."""

    def poll_for_new_save(self) -> bool:
        """Return whether the script has saved since the last poll. Collective."""
        self.timer.saved()  # this only starts the timer's next interval
        count: int = self._from_rank_zero(self._tracker.finished_saves.count)
        has_saved = count > self._seen_save_count
        self._seen_save_count = count
        return has_saved

    def begin_stop(self) -> None:
        """Decide whether the stop waits for the script's next save, and for how long."""
        self._seen_save_count = self._tracker.finished_saves.count
        self._awaited_until = self._end_of_next_save()

    def _end_of_next_save(self) -> float | None:
        """Return the Unix time by which the next save will have ended, or None if it is not worth waiting for."""
        stops = training_of(self._rank).stop_handler
        saves = self._tracker.finished_saves
        request = self._rank.stop_request()
        has_sigterm = request is not None and request.signal == signal.SIGTERM
        is_preempted = has_sigterm or self._rank.has_flag(Flag.TERM_SEEN)
        if not is_preempted:
            return None  # any other stop, such as `zrun stop`, does not wait
        if not saves.count:
            return None  # without an earlier save, the next cannot be predicted
        if stops.script_handles_stop():
            return None  # the script's own signal handler decides whether to save

        # `last_at` is on the monotonic clock. With a save every 60 s, the next is due 1.25 * 60 + 2 = 77 s after it.
        last_save_unix = time.time() + saves.last_at - time.monotonic()
        due_at = last_save_unix + _LATENESS * saves.interval_s + _REPORT_S
        return due_at if due_at <= stops.delay_limit() else None

    def is_waiting(self) -> bool:
        """Return whether the stop still waits for a save. Collective."""
        return bool(self._from_rank_zero(self._awaited_until is not None and time.time() < self._awaited_until))

    def awaited_save_has_come(self) -> bool:
        """Return whether the script has saved since the wait began. Collective."""
        has_saved = self._tracker.finished_saves.count > self._seen_save_count
        return bool(self._from_rank_zero(self._awaited_until is not None and has_saved))

    def end_wait(self) -> None:
        self._awaited_until = None
