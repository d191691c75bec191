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

from zrun.state.memory.cadence import Measurements, SlotState
from zrun.state.snapshot.save import Snapshot, Snapshots
from zrun.watch.objects.devices import synchronize
from zrun.watch.rank.consensus import Consensus


class Readiness(NamedTuple):
    """The result of a meeting, which is equal on all ranks.

    `slot_lent` says that a save is still writing from the slot that some rank would overwrite.
    """

    ready: bool
    slot_lent: bool
    measured: Measurements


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
        # Moments: the training's start, the start of the steps being timed, and the end of the last meeting or pause.
        self._began_at = self._steps_timed_from = self._continued_at = time.perf_counter()
        self._last_step = resumed
        self._step_s = 1e-6
        # Durations on this rank: the lost lead, the last meeting, and the pauses that are not charged yet. Agreed by
        # all ranks: the total cost so far, and the cost of the last snapshot.
        self._lost_lead_s = self._exchange_s = self._paused_s = self._spent_s = self._cost_s = 0.0
        self._setup_s = 0.0
        """The total time of the pauses for allocating."""
        self._last_charged: Snapshot | None = None
        """The last snapshot whose cost is in the total."""

    def step_done(self) -> None:
        """Charge the time for which the device has idled since the last meeting.

        A meeting lets the device run dry. It then idles for at most the lost lead, or the host's next step.
        """
        if self._lost_lead_s:
            self._paused_s += min(self._lost_lead_s, time.perf_counter() - self._continued_at)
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
        self._paused_s += self._continued_at - started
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

        `device_s` is the cost of an overlapped snapshot, as measured on the device. `last_step` is 0 if unknown.

        A snapshot is charged at the next meeting at which all are ready. Say that it paused the slowest rank for 0.5 s,
        of which 0.2 s went into allocating (`setup_s`), and that its own meeting took 0.01 s. Its `cost_s` is then
        0.31 s, and the total, `spent_s`, grows by as much. A meeting without a snapshot adds only to the total.
        """
        started = time.perf_counter()
        is_sealing = snapshots.sealing
        previous = snapshots.pending
        lent_newer, lent_older = snapshots.lent()
        if step > self._last_step:
            self._step_s = (started - self._steps_timed_from) / (step - self._last_step)

        new_snapshot = previous if previous is not self._last_charged else None
        new_cost_s = self._paused_s
        if new_snapshot is not None:
            # The device's delay counts only up to the duration of the copy. Any more has another cause, such as an
            # evaluation. `contended_s` is the time for which sealing has competed for a core.
            new_cost_s = (
                max(new_cost_s, min(device_s, new_cost_s + new_snapshot.overlapped_s)) + new_snapshot.contended_s
            )
        setup_s = new_snapshot.setup_s if new_snapshot is not None else 0.0

        # The ranks take the maximum of each value. So a flag in `worst` is set if it is set on any rank.
        local_values = {
            "lent_newer": lent_newer,
            "lent_older": lent_older,
            "not_ready": accumulating or is_sealing,
            "unsealed": previous is None or not previous.sealed,
            "step_s": self._step_s,
            "trained_s": started - self._began_at,
            "steps_left": max(0, last_step - step),
            "spent_s": new_cost_s - setup_s,
            "setup_s": setup_s,
            "slot": int(slot),
            "earlier_s": self._earlier_s,
            "mirror_wait_s": mirror_wait_s,
            "copy_s": new_cost_s - setup_s if new_snapshot is not None else 0.0,
            "overlapped_s": previous.overlapped_s if previous is not None else 0.0,
            "torn": previous is not None and previous.torn,
            "bytes": previous.bytes * self._node_ranks if previous is not None else 0,
            # Negated to get the minimum: only the last rank to arrive measures the collective and no waiting.
            "exchange_s": -self._exchange_s,
        }
        worst = dict(zip(local_values, self._consensus.largest([*local_values.values()]), strict=True))

        self._continued_at = time.perf_counter()
        self._exchange_s = self._continued_at - started
        # `exchange_s` is still negated, so subtracting it adds the previous meeting's duration.
        self._spent_s -= worst["exchange_s"]
        if not worst["not_ready"]:
            self._spent_s += worst["spent_s"]
            self._setup_s += worst["setup_s"]
            if worst["copy_s"]:
                self._cost_s = worst["copy_s"] - worst["exchange_s"]
            self._paused_s = 0.0
            self._last_charged = previous
            self._last_step = step
            self._steps_timed_from = self._continued_at
        self._spending.total_s = self._earlier_s + self._spent_s + self._setup_s

        return Readiness(
            ready=not worst["not_ready"],
            # If any rank has not sealed the newer slot, that slot is written again. Otherwise the older one is.
            slot_lent=bool(worst["lent_newer" if worst["unsealed"] else "lent_older"]),
            measured=Measurements(
                step_s=worst["step_s"],
                cost_s=None if worst["unsealed"] else self._cost_s,
                node_bytes=worst["bytes"],
                overlapped_s=worst["overlapped_s"],
                torn=bool(worst["torn"]),
                trained_s=worst["trained_s"],
                spent_s=self._spent_s,
                steps_left=worst["steps_left"],
                earlier_s=worst["earlier_s"],
                mirror_wait_s=worst["mirror_wait_s"],
                slot=SlotState(int(worst["slot"])),
            ),
        )
