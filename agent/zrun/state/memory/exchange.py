"""The collective before each snapshot, in which all ranks learn whether to take it and how the previous one went.

That collective is the *meeting*. A rank has two *slots* of host memory for snapshots. A snapshot is *sealed* once a
thread has added its digests, and its slot is *lent* while a checkpoint is written from it. An *overlapped* snapshot is
copied during the next step, and is *torn* if that copy had to be discarded.

The host normally queues kernels ahead of the device. A meeting waits for the device, and so loses that *lead*.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch

from zrun.state.memory.measurements import Measurements, SlotState
from zrun.state.snapshot.save import Snapshots
from zrun.state.snapshot.sealing import Snapshot
from zrun.watch.objects.devices import synchronize
from zrun.watch.rank.consensus import Consensus


class Readiness(NamedTuple):
    """The result of a meeting, which is equal on all ranks.

    `slot_lent` says that a save is still writing from the slot that some rank would overwrite.
    """

    ready: bool
    slot_lent: bool
    measured: Measurements


class _RankReadings(NamedTuple):
    """What a rank brings to a meeting. The ranks take each maximum, so a flag ends up set if it is on any rank."""

    # The state of its snapshots
    lent_newer: float
    """A save still reads the slot of the newer snapshot. `lent_older` says the same of the other slot."""
    lent_older: float
    not_ready: float
    """The rank is accumulating gradients, or its previous snapshot is still being sealed."""
    unsealed: float

    # The pace of its training
    step_s: float
    trained_s: float
    steps_left: float

    # What snapshots have cost it
    uncharged_s: float
    """The cost that is not in the total yet, without `setup_s`, the time for allocating."""
    setup_s: float
    slot: float
    """The SlotState of the slot that is written next."""
    earlier_s: float
    """What snapshots have cost the earlier trainings of this process."""
    mirror_wait_s: float
    """How much longer the agents need to mirror the previous snapshot."""
    snapshot_s: float
    """Equals `uncharged_s` if that includes a snapshot, and is 0 otherwise."""
    overlapped_s: float
    """If the previous snapshot was overlapped, the time until it was sealed."""
    torn: float
    bytes: float
    """The size of the previous snapshot on the whole node, estimated from this rank's part."""
    negated_meeting_s: float
    """Negated to get the minimum: only the last rank to arrive has measured the previous meeting without waiting."""


class Spending:
    """What snapshots have cost all trainings of a rank's process."""

    def __init__(self, _context: object) -> None:
        self.total_s = 0.0


class SnapshotExchange:
    """Times this rank's steps, and all that snapshots cost it. `node_ranks` is the number of ranks on its node.

    The costs are the meetings, the pauses for listing and copying, the host's lost lead over the device,
    sealing if it competes for a core, and the delay on the device after an overlapped snapshot. At each meeting at
    which all are ready, the slowest rank's costs since the last such meeting are added to the total.
    A pause for allocating counts only in the `Spending` of the process.

    Call `step_done` after each step. For a snapshot, call `await_devices` and `meet`, and then copy inside `pause`.
    """

    def __init__(self, consensus: Consensus, node_ranks: int, resumed: int, spending: Spending) -> None:
        self._spending = spending
        self._earlier_s = spending.total_s
        self._consensus = consensus
        self._node_ranks = node_ranks

        self._began_at = time.perf_counter()
        self._continued_at = self._began_at
        """The end of the last meeting or pause."""
        self._steps_timed_from = self._began_at
        self._timed_from_step = resumed
        self._step_s = 1e-6

        # Measured on this rank
        self._lost_lead_s = 0.0
        self._last_meeting_s = 0.0
        self._uncharged_pauses_s = 0.0

        # Agreed by all ranks
        self._spent_s = 0.0
        self._last_snapshot_s = 0.0
        self._setup_s = 0.0
        """The total time of the pauses for allocating."""
        self._last_charged: Snapshot | None = None
        """The last snapshot whose cost is in the total."""

    def step_done(self) -> None:
        """Charge the time for which the device has idled since the last meeting.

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
    def pause(self) -> Iterator[None]:
        """Surround work that holds up the training, and charge its time to the snapshots."""
        started = time.perf_counter()
        yield
        self._continued_at = time.perf_counter()
        self._uncharged_pauses_s += self._continued_at - started
        self._steps_timed_from += self._continued_at - started  # it is no part of a step

    def meet(
        self,
        snapshots: Snapshots,
        step: int,
        *,
        accumulating: bool,
        device_s: float,
        last_step: int = 0,
        mirror_wait_s: float = 0.0,
        slot: SlotState = SlotState.READY,
    ) -> Readiness:
        """Exchange the ranks' measurements, and return the worst of each. Collective.

        `device_s` is the cost of an overlapped snapshot, as measured on the device. `last_step` is the step with which
        the training will end, or 0 if that is unknown.

        A snapshot is charged at the next meeting at which all are ready. Say that it paused the slowest rank for 0.5 s,
        of which 0.2 s went into allocating (`setup_s`), and that its own meeting took 0.01 s. Its `cost_s` is then
        0.31 s, and the total, `spent_s`, grows by as much. A meeting without a snapshot adds only to the total.
        """
        started = time.perf_counter()
        is_sealing = snapshots.sealing
        previous = snapshots.pending
        lent_newer, lent_older = snapshots.lent()
        if step > self._timed_from_step:
            self._step_s = (started - self._steps_timed_from) / (step - self._timed_from_step)

        new_snapshot = previous if previous is not self._last_charged else None
        new_cost_s = self._uncharged_pauses_s if new_snapshot is None else self._cost_of(new_snapshot, device_s)
        setup_s = new_snapshot.setup_s if new_snapshot is not None else 0.0

        readings = _RankReadings(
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
            earlier_s=self._earlier_s,
            mirror_wait_s=mirror_wait_s,
            snapshot_s=new_cost_s - setup_s if new_snapshot is not None else 0.0,
            overlapped_s=previous.overlapped_s if previous is not None else 0.0,
            torn=previous is not None and previous.torn,
            bytes=previous.bytes * self._node_ranks if previous is not None else 0,
            negated_meeting_s=-self._last_meeting_s,
        )
        worst = _RankReadings(*self._consensus.largest(readings))

        self._continued_at = time.perf_counter()
        self._last_meeting_s = self._continued_at - started
        self._charge(worst, previous, step)
        return self._readiness(worst)

    def _cost_of(self, snapshot: Snapshot, device_s: float) -> float:
        """Return the delay on the host or the device, plus the time for which sealing has competed for a core."""
        # A delay beyond the duration of the copy has another cause, such as an evaluation.
        device_delay_s = min(device_s, self._uncharged_pauses_s + snapshot.overlapped_s)
        return max(self._uncharged_pauses_s, device_delay_s) + snapshot.contended_s

    def _charge(self, worst: _RankReadings, previous: Snapshot | None, step: int) -> None:
        """Add the previous meeting to the total. If all ranks are ready, add and reset their other costs too."""
        meeting_s = -worst.negated_meeting_s
        self._spent_s += meeting_s
        if not worst.not_ready:
            self._spent_s += worst.uncharged_s
            self._setup_s += worst.setup_s
            if worst.snapshot_s:
                self._last_snapshot_s = worst.snapshot_s + meeting_s
            self._uncharged_pauses_s = 0.0
            self._last_charged = previous
            self._timed_from_step = step
            self._steps_timed_from = self._continued_at
        self._spending.total_s = self._earlier_s + self._spent_s + self._setup_s

    def _readiness(self, worst: _RankReadings) -> Readiness:
        return Readiness(
            ready=not worst.not_ready,
            # If any rank has not sealed the newer slot, that slot is written again. Otherwise the older one is.
            slot_lent=bool(worst.lent_newer if worst.unsealed else worst.lent_older),
            measured=Measurements(
                step_s=worst.step_s,
                cost_s=None if worst.unsealed else self._last_snapshot_s,
                node_bytes=worst.bytes,
                overlapped_s=worst.overlapped_s,
                torn=bool(worst.torn),
                trained_s=worst.trained_s,
                spent_s=self._spent_s,
                steps_left=worst.steps_left,
                earlier_s=worst.earlier_s,
                mirror_wait_s=worst.mirror_wait_s,
                slot=SlotState(int(worst.slot)),
            ),
        )
