"""Answers the agent when a fault has occurred, after making the copy at a fault if this rank's state allows one."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from statistics import median
from typing import Final

from zrun.core.errors import CheckpointError
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import StopKind
from zrun.state.snapshot.fault_copy import FaultCopy
from zrun.state.snapshot.slot import Slot
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext

_TRACKING_BUDGET: Final = 0.01
"""The share of a step that preparing for the copy at a fault may take."""
_TRACKING_WINDOW: Final = 20
"""The number of steps over which that share is measured."""


class _Verdict:
    """Why this rank's process tracks no more trainings, if that is so."""

    def __init__(self, _context: RankContext) -> None:
        self.too_costly = ""


class FaultResponder:
    """After a fault, the agent waits for each surviving rank to answer before it ends them. A rank answers once.

    The training thread tracks the state for `fault_copy` after every step, until that fails or costs too much. Tracking
    never starts again, and after too high a cost not even for a later training. The watcher thread makes the copy and
    answers; it never touches an accelerator.

    `slot` is where the copy goes. `busy` returns whether a snapshot is being taken, which is worth waiting for.
    """

    def __init__(self, context: RankContext, fault_copy: FaultCopy, slot: Slot, busy: Callable[[], bool]) -> None:
        self._context = context
        self._busy = busy
        self._fault_copy: FaultCopy | None = fault_copy
        self._why_untracked = ""
        self._stale_copy: Slot | None = slot
        self._lock = threading.Lock()
        """Held while the slot is written or cleared."""
        self._guard = Guard("the copy of the state at a fault", context.warn)
        self._answered = False
        self._costs: list[float] = []
        self._window_start = time.perf_counter()
        self._verdict = context.part(_Verdict)
        if self._verdict.too_costly:
            self.stop_tracking(self._verdict.too_costly)

    @property
    def tracking(self) -> bool:
        return self._fault_copy is not None

    def track(self, update: Callable[[FaultCopy], None]) -> None:
        """Run `update`. If the state cannot be tracked from step to step, rely on snapshots alone from now on."""
        if self._fault_copy is None:
            return
        with self._guard:
            try:
                update(self._fault_copy)
            except (CheckpointError, OSError) as error:
                self.stop_tracking(str(error))
        if self._guard.disabled:
            self.stop_tracking("it was disabled after an error")

    def track_step(self, update: Callable[[FaultCopy], None]) -> None:
        """Like `track`, for the update of every step, whose cost is limited."""
        started = time.perf_counter()
        self.track(update)
        now = time.perf_counter()
        self._costs.append(now - started)
        if len(self._costs) == _TRACKING_WINDOW:
            share = median(self._costs) * _TRACKING_WINDOW / (now - self._window_start)
            self._costs = []
            self._window_start = now
            if share > _TRACKING_BUDGET:
                self._verdict.too_costly = f"tracking the state takes {share:.1%} of a step"
                self.stop_tracking(self._verdict.too_costly)

    def stop_tracking(self, reason: str) -> None:
        fault_copy = self._fault_copy
        self._fault_copy = None
        if fault_copy is not None:
            self._why_untracked = reason
            fault_copy.close()

    def clear_stale_copy(self) -> None:
        """Free the copy that an earlier attempt made at its fault."""
        with self._lock, suppress(OSError):
            slot = self._stale_copy
            self._stale_copy = None
            if slot is not None:
                slot.clear()

    def poll(self, at_boundary: bool) -> None:
        """On the watcher thread: answer the agent if it reports a fault."""
        request = None if at_boundary else self._context.stop_request()
        if request is not None and request.kind is StopKind.HOLD:
            self._answer(can_wait=True, at_fault=True)

    def close(self, *, copy: bool) -> None:
        """Answer now, because the Session is over. Without `copy`, make none."""
        if not copy:
            self.stop_tracking("the Session is over")
        with self._guard:
            self._answer(can_wait=False, at_fault=copy)
        self.stop_tracking("the Session is over")
        if self._answered:
            self._context.remove_poller(self.poll)

    def _answer(self, *, can_wait: bool, at_fault: bool) -> None:
        """Tell the agent that this rank may be ended, unless waiting would still preserve more."""
        with self._lock:
            context = self._context
            fault_copy = self._fault_copy
            if self._answered:
                return
            started = time.perf_counter()
            taken = None
            problem = self._why_untracked
            try:
                if fault_copy is not None:
                    self._stale_copy = None
                    taken = fault_copy.take(lambda size: context.note(RankEventKind.HOLDING, bytes=size))
            except (CheckpointError, OSError, MemoryError) as error:
                problem = str(error) or type(error).__name__
            if can_wait and (self._busy() or not (taken or problem)):
                return
            self._answered = True
            if taken is None:
                problem = problem or "an optimizer had begun to change it"
                context.note(RankEventKind.HELD, step=None, problem=problem, at_fault=at_fault)
            else:
                seconds = time.perf_counter() - started
                context.note(RankEventKind.HELD, step=taken[0], bytes=taken[1], seconds=seconds, at_fault=at_fault)
