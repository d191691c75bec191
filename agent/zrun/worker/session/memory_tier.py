"""The memory tier of one Session: takes periodic snapshots, and answers the agent when a fault has occurred.

A lack of memory never ends training: it is reported once, and the job relies on its checkpoints.
"""

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from statistics import median
from typing import Any, Final

from zrun.core.errors import CheckpointError
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import StopKind
from zrun.state.capture.progress import Progress
from zrun.state.capture.train_state import TrainState
from zrun.state.capture.verified_state import Capture, HostCopy
from zrun.state.checkpointer import Checkpointer
from zrun.state.snapshot.fault_copy import FaultCopy
from zrun.state.snapshot.files import find_local_files, this_node
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import Origin, Slot
from zrun.state.tensors import devices
from zrun.state.tensors.staging import copy_threads, staging_limit
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext
from zrun.worker.session.snapshot_cadence import Measurements, MemoryCadence

_TRACKING_BUDGET: Final = 0.01
"""The share of a step that preparing for the copy at a fault may take."""
_TRACKING_WINDOW: Final = 20
"""The number of steps over which that share is measured."""
_MAX_POSTPONED_S: Final = 30.0
"""Once a save has delayed a snapshot for this long, later saves make their own copy if there is memory for it."""


class MemoryTier:
    """Create it on every rank, after the restore.

    `save_phase` tells the watchdog that a copy is in progress. `in_memory` says that the step `resumed` was restored
    from this node's memory, where it stays valid until this attempt has completed a step.
    """

    def __init__(
        self,
        context: RankContext,
        train_state: TrainState,
        checkpoints: Checkpointer,
        origin: Origin,
        resumed: int,
        save_phase: Callable[[], AbstractContextManager[object]],
        *,
        in_memory: bool = False,
    ) -> None:
        self._context, self._train_state, self._checkpoints, self._save_phase = (
            context,
            train_state,
            checkpoints,
            save_phase,
        )
        self._node = node = this_node(origin.world_size)
        self._cadence = MemoryCadence(context.settings.memory_every, resumed, node.nodes)
        self._snapshots: Snapshots | None = None
        self._fault_copy: FaultCopy | None = None
        self._stale_copy: Slot | None = None
        self._fault_slot_lock = threading.Lock()
        self._no_fault_copy = ""
        self._snapshot_guard = Guard("taking snapshots in memory", context.warn)
        self._fault_guard = Guard("the copy of the state at a fault", context.warn)
        self._copying = self._answered = False
        self._warned: set[str] = set()
        self._copy_s = self._exchange_s = 0.0
        self._last_step, self._last_time = resumed, time.perf_counter()
        self._tracking_costs: list[float] = []
        self._window_start = self._last_time
        self._inherited = resumed if in_memory and node.nodes == 1 else None
        """The step that an earlier attempt left in memory. Tracking would overwrite a part of it.

        On several nodes it is snapshotted again, because only the current attempt's snapshots are mirrored.
        """
        self._captured: Capture | None = None
        self._lends = context.settings.memory_every == "auto"
        """Whether saves write from a snapshot. That can delay later ones, so an explicit interval rules it out."""
        self._postponed_at: float | None = None
        files = {rank: paths for rank, paths in find_local_files().items() if rank in node.ranks}
        place = files.get(origin.rank)
        if all(checkpoints.consensus.numbers(int(place is not None))) and place is not None:
            threads = copy_threads(checkpoints.cores)
            self._snapshots = Snapshots({rank: one.snapshots for rank, one in files.items()}, origin, threads, resumed)
            self._stale_copy = Slot(place.fault, [one.fault for one in files.values()])
            self._fault_copy = FaultCopy(train_state, place.page, self._stale_copy, origin, threads)
            context.sweepers.append(self.sweep)
            context.note(RankEventKind.HOLDS)

    def step_done(self, progress: Progress, cursor: Callable[[], dict[str, Any]], *, accumulating: bool) -> None:
        """This rank has finished the body of `progress.step`. Collective at the steps of the cadence.

        `cursor` gives the data position on demand. A step that is only `accumulating` gradients cannot be resumed from.
        """
        if progress.step == self._inherited:
            return
        if not accumulating and self._fault_copy is not None and self._inherited is None:
            started = time.perf_counter()
            self._track(lambda fault_copy: fault_copy.step_done(progress, cursor))
            self._check_tracking_cost(started)
        if self._snapshots is not None and self._cadence.due(progress.step):
            self._snapshot(self._snapshots, replace(progress, cursor=cursor()), accumulating=accumulating)

    def before_checkpoint(self, progress: Progress, *, accumulating: bool) -> tuple[Capture | None, HostCopy | None]:
        """Return what the save of the step just done can reuse from its snapshot. Collective.

        No save may be in flight.
        """
        snapshots, step = self._snapshots, progress.step
        if snapshots is None:
            return None, None
        snapshots.lent()  # notices that the previous save has ended
        if self._captured is None and self._cadence.due(step, checkpoint=True):
            snapshots.wait()
            self._snapshot(snapshots, progress, accumulating=accumulating)
        if self._captured is None or not self._lends:
            return self._captured, None
        return self._captured, snapshots.lend(step, lambda: not self._checkpoints.wait(0))

    def before_step(self) -> None:
        """Training continues, so the capture of the previous step is out of date."""
        self._captured = None

    def supersede(self, step: int) -> None:
        """The script saves `step` after its loop, and may have changed the state since the step ended."""
        self._stop_tracking("the loop is over")
        if self._snapshots is not None:
            with self._save_phase():
                self._checkpoints.wait()  # it may be reading a slot
            self._snapshots.discard(step)
        self._clear_stale_copy()

    def _snapshot(self, snapshots: Snapshots, progress: Progress, *, accumulating: bool) -> None:
        # Queued kernels belong to the step: for the cadence, and for the watchdog if one of them is stuck.
        devices.synchronize(devices.accelerators(self._train_state.parameters().values()))
        if self._context.settings.memory_every != "auto" and snapshots.sealing:
            with self._save_phase():
                snapshots.wait()
        measured = self._exchange(snapshots, progress.step, accumulating=accumulating)
        if measured is None:
            return  # try again after the next step
        self._cadence.taken(progress.step, measured)
        if self._inherited is not None:  # every rank has completed a newer step
            self._inherited = None
            self._track(lambda fault_copy: fault_copy.step_done(progress, lambda: progress.cursor))
        if self._lends:  # later saves write from a snapshot, so the initial save's copy would stay unused
            self._checkpoints.release_buffers()
        self._copying = True
        try:
            with self._save_phase():
                if measured.cost_s is not None:
                    snapshots.confirm()
                    self._clear_stale_copy()
                started = time.perf_counter()
                self._capture(snapshots, progress)
        finally:
            self._copying = False
        self._last_step, self._last_time = progress.step, time.perf_counter()
        self._copy_s = self._last_time - started

    def _exchange(self, snapshots: Snapshots, step: int, *, accumulating: bool) -> Measurements | None:
        """Meet all ranks at the end of `step` and learn how their previous snapshot went. None if one is not ready."""
        started = time.perf_counter()
        busy, previous = snapshots.sealing, snapshots.pending
        if previous is not None and previous.error:
            self._warn_once(previous.error)
        lent_newer, lent_older = snapshots.lent()
        own = {
            "lent_newer": lent_newer,
            "lent_older": lent_older,
            "not_ready": accumulating or busy,
            "unsealed": previous is None or not previous.sealed,
            "tracking": self._fault_copy is not None,
            "step_s": (started - self._last_time) / max(1, step - self._last_step),
            "copy_s": self._copy_s - previous.setup_s + previous.contended_s if previous is not None else 0.0,
            "bytes": previous.bytes if previous is not None else 0,
            # Negated to get the minimum: only the last rank to arrive measures the collective and no waiting.
            "exchange_s": -self._exchange_s,
        }
        worst = dict(zip(own, self._checkpoints.consensus.largest([*own.values()]), strict=True))
        self._exchange_s = time.perf_counter() - started
        if worst["not_ready"]:
            return None
        if worst["lent_newer" if worst["unsealed"] else "lent_older"]:
            self._postpone(step, worst["bytes"] * len(self._node.ranks))
            return None
        self._postponed_at = None
        cost_s = None if worst["unsealed"] else worst["copy_s"] - worst["exchange_s"]
        return Measurements(worst["step_s"], cost_s, worst["bytes"] * len(self._node.ranks), bool(worst["tracking"]))

    def _postpone(self, step: int, node_bytes: float) -> None:
        """A save is still writing from the slot that the snapshot of `step` needs."""
        self._cadence.postponed(step)
        self._postponed_at = self._postponed_at or time.perf_counter()
        if time.perf_counter() - self._postponed_at > _MAX_POSTPONED_S:
            self._lends &= node_bytes > staging_limit()
            if self._checkpoints.consensus.rank == 0:
                reason = f"the save of step {self._checkpoints.in_flight} is slow, and still uses that memory"
                self._warn_once(reason, kind="delay")

    def _capture(self, snapshots: Snapshots, progress: Progress) -> None:
        try:
            state = self._checkpoints.capture(self._train_state, progress)
        except CheckpointError as error:  # the same on every rank
            if self._checkpoints.consensus.rank == 0:
                self._warn_once(str(error))
            return
        self._captured = state
        self._snapshot_guard.wrap(self._copy)(snapshots, state)
        self._track(lambda fault_copy: fault_copy.verify(state))

    def _copy(self, snapshots: Snapshots, state: Capture) -> None:
        try:
            snapshot = snapshots.take(state)
        except (CheckpointError, OSError, MemoryError) as error:
            self._warn_once(str(error))
        else:
            if self._context.heartbeat is not None:
                self._context.heartbeat.copied(snapshot.step, snapshot.bytes)

    def _warn_once(self, reason: str, kind: str = "failure") -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            self._context.warn(f"no snapshot could be taken in memory, so a restart may repeat more steps: {reason}")

    def _clear_stale_copy(self) -> None:
        """Free the copy that an earlier attempt made at its fault."""
        with self._fault_slot_lock, suppress(OSError):
            slot, self._stale_copy = self._stale_copy, None
            if slot is not None:
                slot.clear()

    def _track(self, update: Callable[[FaultCopy], None]) -> None:
        """Run `update`. If the state cannot be tracked from step to step, rely on snapshots alone from now on."""
        if self._fault_copy is None:
            return
        with self._fault_guard:
            try:
                update(self._fault_copy)
            except (CheckpointError, OSError) as error:
                self._stop_tracking(str(error))
        if self._fault_guard.disabled:
            self._stop_tracking("it was disabled after an error")

    def _check_tracking_cost(self, started: float) -> None:
        now = time.perf_counter()
        self._tracking_costs.append(now - started)
        if len(self._tracking_costs) == _TRACKING_WINDOW:
            share = median(self._tracking_costs) * _TRACKING_WINDOW / (now - self._window_start)
            self._tracking_costs, self._window_start = [], now
            if share > _TRACKING_BUDGET:
                self._stop_tracking(f"tracking the state takes {share:.1%} of a step")

    def _stop_tracking(self, reason: str) -> None:
        fault_copy, self._fault_copy = self._fault_copy, None
        if fault_copy is not None:
            self._no_fault_copy = reason
            fault_copy.close()

    def sweep(self, moved_on: bool) -> None:
        """On the watcher thread: answer the agent if it reports a fault. Never touches an accelerator."""
        request = None if moved_on else self._context.stop_request()
        if request is not None and request.kind is StopKind.HOLD:
            self._answer(can_wait=True)

    def leave(self) -> None:
        """The script is raising an exception."""
        if self._snapshots is not None:
            self._snapshots.wait()
            with self._fault_guard:
                self._answer(can_wait=False)
            self._stop_tracking("the Session is over")

    def finish(self) -> None:
        """The Session has ended normally."""
        if self._snapshots is not None:
            self._snapshots.wait()
            self._stop_tracking("the Session is over")
            self._answer(can_wait=False)
            self._snapshots = None

    def _answer(self, *, can_wait: bool) -> None:
        """Tell the agent that this rank may be ended, unless waiting would still preserve more."""
        with self._fault_slot_lock:
            snapshots, fault_copy = self._snapshots, self._fault_copy
            if self._answered or snapshots is None:
                return
            started = time.perf_counter()
            taken, problem = None, self._no_fault_copy
            try:
                if fault_copy is not None:
                    self._stale_copy = None
                    taken = fault_copy.take(lambda size: self._context.note(RankEventKind.HOLDING, bytes=size))
            except (CheckpointError, OSError, MemoryError) as error:
                problem = str(error) or type(error).__name__
            if can_wait and (self._copying or snapshots.sealing or not (taken or problem)):
                return
            self._answered = True
            if taken is None:
                self._context.note(
                    RankEventKind.HELD, step=None, problem=problem or "an optimizer had begun to change it"
                )
            else:
                self._context.note(
                    RankEventKind.HELD, step=taken[0], bytes=taken[1], seconds=time.perf_counter() - started
                )
