"""The memory tier of one rank: periodic snapshots in host memory that outlives the rank.

A fault may strike in the middle of a copy, so each rank has two *slots*, each with room for one snapshot. Say that slot
A has step 10, and the next snapshots are due after steps 20 and 30:

1. After step 20, the ranks *meet* to agree that all are ready. Each copies its state to slot B, and trains on.
2. A background thread *seals* slot B: it verifies the copy and adds digests. Only a sealed slot can be restored.
3. The meeting after step 30 *confirms* that all ranks have sealed step 20. Only now may slot A be overwritten.

So from the first confirmed snapshot on, a fault at any moment leaves one that is complete on every rank. A step that
was restored from an earlier attempt's memory is protected in the same way.

On several nodes, step 3 also waits until step 20 has its mirrors. A save cannot wait for that. So its snapshot replaces
step 20, and step 10 stays as the one that would survive the loss of a node.

Errors never end training, unless a peer has died. At worst, the job relies on its checkpoints.
"""

import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Final

import torch

from zrun.core.batches.data_cursor import DataCursor
from zrun.core.errors import CheckpointError
from zrun.core.guard import Guard
from zrun.core.ipc.heartbeat import Phase, RankMemory
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import CapturedState, HostCopy
from zrun.state.disk.frozen import FrozenTensors
from zrun.state.memory.base_model_wait import BaseModelWait
from zrun.state.memory.cadence import MemoryCadence, Occasion
from zrun.state.memory.exchange import SnapshotExchange
from zrun.state.memory.fault_hold import FaultHold
from zrun.state.memory.measurements import Measurements, SlotState
from zrun.state.memory.overlap import SnapshotOverlap
from zrun.state.memory.preparation import SlotPreparation
from zrun.state.memory.readings import Readiness, Spending
from zrun.state.node import this_node
from zrun.state.snapshot.files import SnapshotPaths, find_local_files
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.slot import CopyOrigin
from zrun.state.tensors import allowance
from zrun.state.tensors.staging import copy_threads, staging_limit
from zrun.watch.device.threads import start_thread
from zrun.watch.errors.phases import in_phase
from zrun.watch.objects import devices
from zrun.watch.rank.context import RankContext

_MAX_POSTPONED_S: Final = 30.0
"""Once a save has delayed a snapshot for this long, later saves make their own copy if there is memory for it."""
_ALLOCATING_S: Final = 0.005
"""A snapshot whose slot took longer to prepare has allocated it, so its cost is not typical."""


def open_memory_tier(
    context: RankContext,
    train_state: TrainState,
    checkpoints: Checkpointer,
    origin: CopyOrigin,
    resumed: int,
    *,
    in_memory: bool,
    frozen: FrozenTensors | None,
) -> "MemoryTier | None":
    """Return the memory tier, or None if this rank has no files for its slots. Call it after the restore."""
    ranks = this_node(origin.world_size).ranks
    files = {rank: paths for rank, paths in find_local_files().items() if rank in ranks}
    if origin.rank not in files:
        return None
    return MemoryTier(
        context, train_state, checkpoints, origin, resumed, files=files, in_memory=in_memory, frozen=frozen
    )


class MemoryTier:
    """Takes one rank's snapshots.

    `files` are the slots of the ranks on this node. `in_memory` says that the step `resumed` was restored from them.
    `frozen` knows the frozen weights that snapshots may omit, such as LoRA's base model. All ranks have it, or none.

    After a step, the loop calls `step_done`, then `before_checkpoint` if it saves too, and `before_step` when it goes
    on. It ends with `finish`, or with `leave` after an exception.
    """

    def __init__(
        self,
        context: RankContext,
        train_state: TrainState,
        checkpoints: Checkpointer,
        origin: CopyOrigin,
        resumed: int,
        *,
        files: Mapping[int, SnapshotPaths],
        in_memory: bool,
        frozen: FrozenTensors | None,
    ) -> None:
        self._context = context
        self._train_state = train_state
        self._checkpoints = checkpoints
        self._frozen = frozen

        node = this_node(origin.world_size)
        threads = copy_threads(checkpoints.cores)
        self._cadence = MemoryCadence(context.settings.memory_every, resumed, node.nodes)
        """Chooses the steps: at a fixed interval, or with `memory_every: auto` as often as a budget of time allows."""
        self._base_model_wait = BaseModelWait(frozen, self._cadence, context)
        self._exchange = SnapshotExchange(
            checkpoints.consensus,
            len(node.host_ranks),
            resumed,
            context.part(Spending),
            has_mirrors=len(node.host_ranks) < origin.world_size,
        )
        """Holds the meetings, and measures how much training time the snapshots cost."""
        self._snapshots = Snapshots(files, origin, threads, resumed)
        """Owns the two slots, and does the copying and sealing."""
        self._fault_hold = FaultHold(context, self._snapshots)
        """After a fault, has the agent wait for a snapshot that is under way before it kills this rank."""
        self._preparation = SlotPreparation(len(node.host_ranks), context.warn)
        """Allocates and pins the next slot in the background."""
        self._guard = Guard("taking snapshots in memory", context.warn)
        """An internal error disables snapshots on this rank, which still attends the meetings."""
        self._overlap = SnapshotOverlap(train_state, context.warn, wanted=context.settings.memory_overlap)
        """Can copy a GPU's state during the next step, and times the following steps to learn what that costs."""

        self._warned: set[str] = set()
        self._captured: CapturedState | None = None
        """The state of the step just done, if a snapshot has *captured* it: listed its tensors, without a copy."""
        self._inherited_step = resumed if in_memory and node.nodes == 1 else None
        """The restored step, if it is already in memory and needs no new snapshot.

        Any other restored step soon gets one, so that another fault does not lose it. That includes a step in the
        memory of several nodes, because only the current attempt's snapshots are *mirrored* to another node.
        """

        # Lending a slot to a checkpoint
        self._lends_to_saves = context.settings.memory_every == "auto"
        """Whether a checkpoint borrows the snapshot of its step, instead of making its own copy.

        A snapshot that needs the lent slot must wait for the write, so a fixed interval rules this out.
        """
        self._postponed_at: float | None = None
        """Since when a snapshot has been waiting for a lent slot."""

        # Freeing the slots from another thread, when the node runs short of memory
        self._slots_lock = threading.RLock()
        """Held while the slots are written, discarded or freed. Those that hold `_captured` are never freed."""
        self._slots_allocated = False
        """The slots take up memory that the node's budget could ask back."""
        self._device: torch.device | None = None
        self._freeing: threading.Thread | None = None

        context.pollers.extend((self._fault_hold.poll, self._free_if_wanted_back))
        self._fault_hold.announce()

    def step_done(self, progress: Progress, cursor: Callable[[], DataCursor], *, accumulating: bool) -> None:
        """This rank has finished the body of `progress.step`. Collective at the steps of the cadence.

        `cursor` gives the data position on demand. A step that is only `accumulating` gradients cannot be resumed from.
        """
        if progress.step == self._inherited_step:
            return
        self._exchange.step_done()
        is_due = self._cadence.due(progress.step)
        self._overlap.step_done(due=is_due)
        if is_due:
            self._snapshot(replace(progress, cursor=cursor()), Occasion.PERIODIC, accumulating=accumulating)

    def is_due(self, step: int) -> bool:
        """Return whether `step_done` would try a snapshot. A loop that asks this may skip that call if it would not."""
        self._exchange.step_done()  # its timing needs every step's end, and a second call does nothing
        return self._cadence.due(step)

    def needs_step(self, step: int) -> bool:
        """Return whether `step_done` has anything to do. If not, the caller may skip it."""
        return self.is_due(step) or self._overlap.is_on

    def snapshot_now(self, progress: Progress, *, accumulating: bool, last: bool) -> None:
        """Take a snapshot after a framework's save or `last` step, unless that cannot be afforded. Collective."""
        # The step may have a snapshot already: one that was just captured, or the one that it was restored from.
        if self._captured is None and progress.step != self._inherited_step:
            self._snapshot(progress, Occasion.NEEDED if last else Occasion.FRAMEWORK_SAVE, accumulating=accumulating)

    def before_step(self) -> None:
        """Training continues, so the capture of the previous step is out of date."""
        self._captured = None

    # Taking a snapshot

    def _snapshot(
        self, progress: Progress, occasion: Occasion, *, accumulating: bool, is_for_save: bool = False
    ) -> None:
        """Meet the other ranks, and take the snapshot unless there is a reason to wait.

        Every condition here is equal on all ranks, so their collectives match. `is_for_save` says that a save of this
        step follows, and so that no earlier one is reading a slot.
        """
        step = progress.step
        with self._slots_lock:
            ready, slot_lent, measured = self._meet(step, occasion, accumulating=accumulating)
            if not ready:  # some rank is accumulating gradients or still sealing, so try again after the next step
                return
            self._cadence.observe(step, measured)

            if slot_lent:
                self._postpone_for_save(step, measured)
                return
            self._postponed_at = None
            if self._base_model_wait.should_postpone_snapshot(step, measured, occasion):
                self._cadence.schedule_retry(step, measured)
                return
            # The cadence declines if the snapshot cannot be afforded yet, its slot is still being prepared, or the
            # previous one is still being mirrored.
            if not self._cadence.allows(step, measured, occasion):
                return

            self._fault_hold.is_copying = True
            try:
                with (
                    in_phase(self._context, Phase.SAVE),
                    self._context.counting_as_overhead(),
                    self._exchange.timed_pause(),
                ):
                    self._capture_and_copy(progress, measured, occasion, is_for_save=is_for_save)
            finally:
                self._fault_hold.is_copying = False

    def _meet(self, step: int, occasion: Occasion, *, accumulating: bool) -> Readiness:
        """Wait for the device, and exchange measurements with the other ranks."""
        snapshots = self._snapshots
        accelerators = devices.accelerators(self._train_state.parameters().values())
        self._exchange.await_devices(accelerators)
        self._device = next((device for device in accelerators if devices.has_streams(device.type)), None)

        # If the previous snapshot is still being sealed, wait for it, unless this one may as well come a step later.
        can_come_later = occasion is Occasion.PERIODIC and self._context.settings.memory_every == "auto"
        if snapshots.is_sealing and not can_come_later:
            with (
                in_phase(self._context, Phase.SAVE),
                self._context.counting_as_overhead(),
                self._exchange.timed_pause(),
            ):
                snapshots.wait()
        if occasion is Occasion.NEEDED:
            self._preparation.wait_briefly()

        heartbeat = self._context.heartbeat
        readiness = self._exchange.exchange_measurements(
            snapshots,
            step,
            accumulating=accumulating,
            device_s=self._overlap.cost_s(),
            last_step=heartbeat.total_steps() if heartbeat is not None else 0,
            mirror_wait_s=heartbeat.mirror_wait_s() if heartbeat is not None else 0.0,
            mirrored_step=heartbeat.mirrored_step() if heartbeat is not None else 0,
            slot=self._preparation.state,
        )
        # `pending` is the previous snapshot. If it was copied during a step that changed a tensor, it was discarded.
        if snapshots.pending is not None and snapshots.pending.was_overlap_discarded:
            self._overlap.give_up(snapshots.pending.error)
        elif snapshots.pending is not None and snapshots.pending.error:
            self._warn_once(snapshots.pending.error)

        return readiness

    def _capture_and_copy(
        self, progress: Progress, measured: Measurements, occasion: Occasion, *, is_for_save: bool
    ) -> None:
        """Confirm the previous snapshot, capture the state, and copy it if every rank has its slot. Collective."""
        cadence = self._cadence
        checkpoints = self._checkpoints
        # The meeting reports a cost only if the previous snapshot has succeeded on every rank.
        is_previous_sealed = measured.cost_s is not None
        replaces_previous = is_for_save and measured.is_mirror_behind
        if is_previous_sealed and not replaces_previous:
            self._snapshots.confirm()

        try:
            state = self._captured = checkpoints.capture(self._train_state, progress)
        except CheckpointError as error:  # the same on every rank
            # Schedule the next try as after a snapshot, so that the failure does not recur at every step.
            cadence.schedule_after_snapshot(progress.step, measured)
            if checkpoints.consensus.rank == 0:
                self._warn_once(str(error))
            return

        find_omitted = cache(lambda: self._find_omitted(state))  # cached, because it reads the whole base model
        if self._lends_to_saves:  # later saves write from a snapshot, so the initial save's copy would stay unused
            checkpoints.release_buffers()

        # Pin a slot only if its size is final, and the training lasts long enough to gain from faster copies.
        pins = self._base_model_wait.tensors_being_compared is None and cadence.pinning_pays(measured)
        if not is_previous_sealed:
            slowest_slot = self._prepare_first_slot(state, find_omitted, pins=pins)
            # Under `auto`, the cadence declines while any rank is still preparing. A later call finds the slot ready.
            if not cadence.allows(progress.step, replace(measured, slot=slowest_slot), occasion):
                return

        cadence.schedule_after_snapshot(progress.step, measured)
        self._guard.wrap(lambda: self._copy(state, find_omitted(), pins=pins))()

    def _find_omitted(self, state: CapturedState) -> dict[int, str]:
        """Return the frozen shards that the snapshot leaves out."""
        return self._frozen.omitted_in_memory(self._snapshots.own_shards(state)) if self._frozen is not None else {}

    def _prepare_first_slot(
        self, state: CapturedState, find_omitted: Callable[[], Mapping[int, str]], *, pins: bool
    ) -> SlotState:
        """Begin to prepare the slot of the first snapshot, or of one after a failure. Collective.

        Usually `_copy` has done that after the previous snapshot. Here it had to wait until the capture showed the
        size. Return how far the slowest rank has got.
        """
        self._guard.wrap(lambda: self._prepare_slot(state, find_omitted(), pins=pins))()
        return SlotState(max(self._checkpoints.consensus.gather_integers(int(self._preparation.state))))

    def _prepare_slot(self, state: CapturedState, omitted: Mapping[int, str], *, pins: bool) -> None:
        self._preparation.cancel_and_wait()
        self._overlap.prepare(self._device)  # this loads kernels, which is no cost of a snapshot
        try:
            slot = self._snapshots.prepare(state, omitted)
        except (CheckpointError, OSError) as error:
            self._warn_once(str(error))
        else:
            self._slots_allocated = True
            self._preparation.start(slot, self._device if pins else None)
            self._preparation.wait_briefly()

    def _copy(self, state: CapturedState, omitted: Mapping[int, str], *, pins: bool) -> None:
        """Take the snapshot, and begin to prepare the slot of the next."""
        self._preparation.cancel_and_wait()
        try:
            snapshot = self._snapshots.take(state, self._overlap.prepare(self._device), omitted)
        except (CheckpointError, OSError, MemoryError) as error:
            # The slot stays unsealed, so the next snapshot uses it again.
            self._warn_once(str(error))
            return

        self._slots_allocated = True
        # Measure what this snapshot costs the next steps, unless it had to allocate its slot.
        if snapshot.setup_s < _ALLOCATING_S:
            self._overlap.begin_timing()
        if self._context.heartbeat is not None:
            self._context.heartbeat.record_snapshot(snapshot.step, snapshot.bytes, self._snapshots.kept_step)
        with suppress(CheckpointError, OSError):  # the next snapshot tries again, and reports it
            self._preparation.start(self._snapshots.prepare_other(state, omitted), self._device if pins else None)

    def _warn_once(self, reason: str, kind: str = "failure") -> None:
        if kind not in self._warned:
            self._warned.add(kind)
            self._context.warn(f"no snapshot could be taken in memory, so a restart may repeat more steps: {reason}")

    # Lending a slot to a checkpoint

    def checkpoint_lead_s(self, step: int) -> float:
        """Return how many seconds early a checkpoint should come, to use the snapshot of `step`. Equal on all ranks."""
        return self._cadence.checkpoint_lead_s(step)

    def before_checkpoint(
        self, progress: Progress, *, accumulating: bool
    ) -> tuple[CapturedState | None, HostCopy | None]:
        """Return what the save of the step just done can reuse from its snapshot. Collective.

        No save may be in flight.
        """
        self._snapshots.slots_being_read()  # called for its effect: it takes back the slot of a save that has ended
        if self._captured is None and self._cadence.due(progress.step, checkpoint=True):
            self._snapshot(progress, Occasion.NEEDED, accumulating=accumulating, is_for_save=True)
        self._overlap.cancel_timing()  # the save's time would count as the snapshot's cost
        if self._captured is None or not self._lends_to_saves:
            return self._captured, None
        # The slot stays lent as long as the function returns True, that is while the save is running.
        return self._captured, self._snapshots.lend_to_checkpoint(progress.step, lambda: not self._checkpoints.wait(0))

    def _postpone_for_save(self, step: int, measured: Measurements) -> None:
        """Put the snapshot off while a save reads its slot. If that lasts long, warn and try to stop lending."""
        self._cadence.schedule_retry(step, measured)
        self._postponed_at = self._postponed_at or time.perf_counter()
        if time.perf_counter() - self._postponed_at > _MAX_POSTPONED_S:
            if measured.node_bytes <= staging_limit():  # there is memory for a save's own copy
                self._lends_to_saves = False
            if self._checkpoints.consensus.rank == 0:
                reason = f"the save of step {self._checkpoints.in_flight_step} is slow, and still uses that memory"
                self._warn_once(reason, kind="delay")

    # Giving up the slots

    def supersede(self, step: int) -> None:
        """Discard the snapshot of `step`. The script saves it after its loop, and may have changed the state since."""
        with in_phase(self._context, Phase.SAVE):
            self._checkpoints.wait()  # it may be reading a slot
        with self._slots_lock:
            self._preparation.cancel_and_wait()
            self._snapshots.discard(step)

    def leave(self) -> None:
        """Finish the snapshot under way and keep the slots, because the script is raising an exception."""
        self._preparation.cancel()
        self._preparation.wait_briefly()  # not for a pinning, which may be stuck in the driver
        self._snapshots.wait()
        self._captured = None
        self._close()

    def finish(self) -> None:
        """Release the slots after a normal end. No save may be in flight."""
        with self._slots_lock:
            self._slots_allocated = False
            self._captured = None
            self._preparation.cancel_and_wait()
            self._snapshots.release()
        self._close()
        self._context.remove_poller(self._free_if_wanted_back)

    def _close(self) -> None:
        self._overlap.close()
        self._fault_hold.answer_agent()
        self._context.remove_poller(self._fault_hold.poll)

    def _free_if_wanted_back(self, at_boundary: bool) -> None:
        """Free the slots if the agent wants their memory back. To the other ranks, that looks like a failed copy.

        The watcher thread polls this, even in the middle of a step. The training thread's calls, `at_boundary`, are
        ignored. Unpinning can block, so the slots are freed on a thread of their own.
        """
        if at_boundary:
            return
        must_free = self._slots_allocated and allowance.is_wanted_back(RankMemory.SNAPSHOTS)
        if not must_free or self._guard.disabled:
            return
        is_freeing_already = self._freeing is not None and self._freeing.is_alive()
        if not is_freeing_already:
            self._freeing = start_thread(self._guard, self._device, self._free_slots)

    def _free_slots(self) -> None:
        with self._slots_lock:
            # Slots that this step's snapshot or a save still uses are left for a later poll.
            if self._slots_allocated and self._captured is None and not any(self._snapshots.slots_being_read()):
                self._slots_allocated = False
                self._preparation.cancel_and_wait()
                self._snapshots.free()
                if self._context.heartbeat is not None:
                    self._context.heartbeat.forget_snapshot()


class NoMemoryTier:
    """Stands in for MemoryTier if snapshots are off, or some rank has no slots."""

    def before_checkpoint(self, *_: object, **__: object) -> tuple[None, None]:
        return None, None

    def is_due(self, _step: int) -> bool:
        return False

    needs_step = is_due

    def checkpoint_lead_s(self, _step: int) -> float:
        return 0.0

    def step_done(self, *_: object, **__: object) -> None: ...

    before_step = snapshot_now = supersede = leave = finish = step_done
