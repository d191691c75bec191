"""The collective before each snapshot, in which all ranks learn whether to take it and how the previous one went.

That collective is the *meeting*. This module measures what a rank brings to it, and readings.py adds up the results.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from zrun.state.memory.measurements import SlotState
from zrun.state.memory.readings import AgreedCosts, RankReadings, Readiness, Spending
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.sealing import Snapshot
from zrun.watch.objects.devices import synchronize
from zrun.watch.rank.consensus import Consensus


class SnapshotExchange:
    """Times this rank's steps, and all that snapshots cost it. `node_ranks` is the number of ranks on its node.

    The total cost decides how often the job can afford a snapshot, so it must be equal on all ranks. A rank therefore
    keeps its own costs as *uncharged* at first. Say that a snapshot has paused rank 0 for 0.3 s and rank 1 for 0.5 s.
    At the next meeting at which both are ready, each adds 0.5 s to the total, and sets its uncharged time to zero.

    Call `step_done` after each step. For a snapshot, call `await_devices` and `exchange_measurements`, and then copy
    inside `timed_pause`.
    """

    def __init__(
        self, consensus: Consensus, node_ranks: int, resumed: int, spending: Spending, *, has_mirrors: bool = False
    ) -> None:
        self._costs = AgreedCosts(spending)
        self._consensus = consensus
        self._node_ranks = node_ranks
        self._has_mirrors = has_mirrors

        self._began_at = time.perf_counter()
        self._continued_at = self._began_at
        """The end of the last meeting or pause."""

        # `_step_s` is the mean duration of the steps since this time and step.
        self._steps_timed_from = self._began_at
        self._timed_from_step = resumed
        self._step_s = 1e-6

        self._lost_lead_s = 0.0
        """How far the host was ahead of the device, with kernels queued, until it had to wait for a meeting."""
        self._last_meeting_s = 0.0
        self._uncharged_pauses_s = 0.0
        self._last_charged: Snapshot | None = None
        """The last snapshot whose cost is in the total."""

    def step_done(self) -> None:
        """Count the time for which the device has idled since the last meeting.

        After a meeting, the device has no kernels queued, and must wait for the host. If the host was 30 ms ahead
        before, and has now needed 20 ms to queue this step, the device has idled for at most 20 ms.
        """
        if self._lost_lead_s:
            self._uncharged_pauses_s += min(self._lost_lead_s, time.perf_counter() - self._continued_at)
            self._lost_lead_s = 0.0

    def await_devices(self, devices: set[torch.device]) -> None:
        """Wait for the queued kernels. They belong to the step, for the cadence and for the watchdog alike."""
        started = time.perf_counter()
        synchronize(devices)
        self._lost_lead_s += time.perf_counter() - started

    @contextmanager
    def timed_pause(self) -> Iterator[None]:
        """Surround work that holds up the training, and count its time as a cost of the snapshots."""
        started = time.perf_counter()
        yield
        self._continued_at = time.perf_counter()
        self._uncharged_pauses_s += self._continued_at - started
        self._steps_timed_from += self._continued_at - started  # it is no part of a step

    def exchange_measurements(
        self,
        snapshots: Snapshots,
        step: int,
        *,
        accumulating: bool,
        device_s: float,
        last_step: int = 0,
        mirror_wait_s: float = 0.0,
        mirrored_step: int = 0,
        slot: SlotState = SlotState.READY,
    ) -> Readiness:
        """Exchange the ranks' measurements, and return the worst of each. Collective.

        Args:
            snapshots: This rank's snapshots, which take turns in two *slots* of host memory.
            step: The step that has just ended.
            accumulating: The rank is accumulating gradients, so it is not ready for a snapshot.
            device_s: The delay on the device from an *overlapped* snapshot, which is copied during the next step.
            last_step: The step with which the training will end, or 0 if that is unknown.
            mirror_wait_s: How much longer the agents need to copy the previous snapshot to another node.
            mirrored_step: The step of the newest usable mirror on this rank's node, or 0.
            slot: Whether the slot that is written next is ready, or is still being allocated or pinned.

        """
        started = time.perf_counter()
        is_sealing = snapshots.is_sealing  # a thread is still adding the previous snapshot's digests
        previous = snapshots.pending
        # A slot is *lent* while a checkpoint is being written from it.
        lent_newer, lent_older = snapshots.slots_being_read()
        if step > self._timed_from_step:  # otherwise there is no new step to time, and the last mean stays
            self._step_s = (started - self._steps_timed_from) / (step - self._timed_from_step)

        # Several meetings may follow one snapshot, which must be charged only once.
        new_snapshot = previous if previous is not self._last_charged else None
        new_cost_s = self._uncharged_pauses_s if new_snapshot is None else self._cost_of(new_snapshot, device_s)
        # The time for allocating a slot is reported apart, because later snapshots reuse the slot.
        setup_s = new_snapshot.setup_s if new_snapshot is not None else 0.0

        readings = RankReadings(
            lent_newer=lent_newer,
            lent_older=lent_older,
            not_ready=accumulating or is_sealing,
            unsealed=previous is None or not previous.sealed,
            step_s=self._step_s,
            trained_s=started - self._began_at,
            steps_left=max(0, last_step - step),
            uncharged_s=new_cost_s - setup_s,
            setup_s=setup_s,
            slot=int(slot),
            earlier_s=self._costs.earlier_s,
            mirror_wait_s=mirror_wait_s,
            is_mirror_behind=0 < mirrored_step == snapshots.kept_step,
            snapshot_s=new_cost_s - setup_s if new_snapshot is not None else 0.0,
            overlapped_s=previous.overlapped_s if previous is not None else 0.0,
            torn=previous is not None and previous.was_overlap_discarded,
            bytes=previous.bytes * self._node_ranks if previous is not None else 0,  # an estimate for the whole node
            # Negated, so that the maximum gives the shortest time: only the last rank to arrive has not waited.
            negated_meeting_s=-self._last_meeting_s,
        )
        worst = RankReadings(*self._consensus.all_reduce_max(readings))

        self._continued_at = time.perf_counter()
        self._last_meeting_s = self._continued_at - started
        self._costs.charge(worst)
        if not worst.not_ready:  # all ranks are ready, so their costs are in the total now
            self._uncharged_pauses_s = 0.0
            self._last_charged = previous
            self._timed_from_step = step
            self._steps_timed_from = self._continued_at
        return self._costs.readiness(worst)

    def _cost_of(self, snapshot: Snapshot, device_s: float) -> float:
        """Return the delay on the host or the device, plus the time for which sealing has competed for a core."""
        # A delay beyond the duration of the copy has another cause, such as an evaluation.
        device_delay_s = min(device_s, self._uncharged_pauses_s + snapshot.overlapped_s)
        # Each snapshot's mirror loads the training's network, so overlapping must not make those more frequent.
        least_s = snapshot.transfer_s if self._has_mirrors else 0.0
        return max(self._uncharged_pauses_s, device_delay_s, least_s) + snapshot.contended_s
