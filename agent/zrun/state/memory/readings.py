"""What the ranks tell each other at the *meeting* before each snapshot (exchange.py), and what they conclude from it.

A rank has two *slots* of host memory for snapshots. A snapshot is *sealed* once a thread has added its digests.
"""

from typing import NamedTuple

from zrun.state.memory.measurements import Measurements, SlotState


class RankReadings(NamedTuple):
    """What a rank brings to a meeting. The ranks take each maximum, so a flag ends up set if it is on any rank."""

    # The state of its snapshots
    lent_newer: float
    """A save still reads the slot of the newer snapshot. `lent_older` says the same of the other slot."""
    lent_older: float
    not_ready: float
    """The rank is accumulating gradients, or its previous snapshot is still being sealed."""
    unsealed: float
    """The previous snapshot has no seal, or there is none."""

    # The pace of its training
    step_s: float
    trained_s: float
    """The time since the first step began."""
    steps_left: float

    # What snapshots have cost it
    uncharged_s: float
    """The time that the rank has lost since the last meeting at which all were ready, without `setup_s`."""
    setup_s: float
    """The time that it has spent since then on allocating a snapshot's memory."""
    slot: float
    """The SlotState of the slot that is written next."""
    earlier_s: float
    """What snapshots have cost the earlier trainings of this process."""
    mirror_wait_s: float
    """How much longer the agents need to mirror the previous snapshot."""
    snapshot_s: float
    """The same as `uncharged_s` if the rank has taken a snapshot in that period, and 0 if it has not."""
    overlapped_s: float
    """If the previous snapshot was copied during the next step, the time until it was sealed."""
    torn: float
    """The previous snapshot was copied during the next step, and had to be discarded."""
    bytes: float
    """The size of the previous snapshot on the whole node, estimated from this rank's part."""
    negated_meeting_s: float
    """The duration of the previous meeting, negated so that the maximum yields the shortest.

    The shortest is the true cost, because every other rank has also waited for the last one to arrive.
    """
    is_mirror_behind: float = 0.0
    """Its node has a mirror only of the older of the two snapshots."""


class Readiness(NamedTuple):
    """The result of a meeting, which is equal on all ranks.

    `slot_lent` says that a save is still writing from the slot that some rank would overwrite.
    """

    ready: bool
    slot_lent: bool
    worst_measurements: Measurements


class Spending:
    """What snapshots have cost all trainings of a rank's process. `rank.part` creates it, and passes the context."""

    def __init__(self, _context: object) -> None:
        self.total_s = 0.0


class AgreedCosts:
    """Adds up what snapshots have cost one training, from the `worst` of the ranks' readings at each meeting.

    A snapshot is charged at the next meeting at which all are ready. Say that it paused the slowest rank for 0.5 s,
    of which 0.2 s went into allocating, and that its own meeting took 0.01 s:

        _last_snapshot_s    becomes 0.31     the cost of one snapshot, without allocating
        _spent_s            grows by 0.31    this training's total, without allocating
        _setup_s            grows by 0.2     this training's total for allocating
        Spending.total_s    grows by 0.51    everything, which is the next training's `earlier_s`
    """

    def __init__(self, spending: Spending) -> None:
        self._spending = spending
        self.earlier_s = spending.total_s
        self._spent_s = 0.0
        self._last_snapshot_s = 0.0
        self._setup_s = 0.0

    def charge(self, worst: RankReadings) -> None:
        """Add the previous meeting to the total. If all ranks are ready, add their other costs too."""
        meeting_s = -worst.negated_meeting_s
        self._spent_s += meeting_s
        # Until all are ready, the ranks keep reporting these costs, so adding them earlier would count them twice.
        if not worst.not_ready:
            self._spent_s += worst.uncharged_s
            self._setup_s += worst.setup_s
            if worst.snapshot_s:
                self._last_snapshot_s = worst.snapshot_s + meeting_s
        self._spending.total_s = self.earlier_s + self._spent_s + self._setup_s

    def readiness(self, worst: RankReadings) -> Readiness:
        return Readiness(
            ready=not worst.not_ready,
            # If any rank has not sealed the newer slot, that slot is written again. Otherwise the older one is.
            slot_lent=bool(worst.lent_newer if worst.unsealed else worst.lent_older),
            worst_measurements=Measurements(
                step_s=worst.step_s,
                # Without a finished snapshot on every rank, the cost of one is unknown.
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
                is_mirror_behind=bool(worst.is_mirror_behind),
            ),
        )
