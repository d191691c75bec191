"""Trains one attempt in virtual time, while zrun's own code decides on its snapshots, mirrors and checkpoints.

Only the durations are a model. All nodes are alike and have the memory for their snapshots and mirrors, every step
takes equally long, and no write fails.
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from zrun.agent.decisions.mirror_pace import MirrorPace
from zrun.restart.saves.save_interval import OtherSave, SaveClock
from zrun.state.memory.cadence import MemoryCadence, Occasion
from zrun.state.memory.measurements import Measurements, SlotState

RANKS_PER_NODE: Final = 8
MIRROR_BYTES_PER_S: Final = 1e9
SEALED_BYTES_PER_S: Final = 1e9
"""Of one rank."""
PREPARED_BYTES_PER_S: Final = 4e9
"""A node allocates at this rate. Pinning stops its training for as long again, which is the worst case."""
PINNED_BYTES_PER_S: Final = PREPARED_BYTES_PER_S / 2
"""zrun rests for half of the time."""
UNPINNED_FACTOR: Final = 5
"""How much longer a copy to memory that is not pinned takes."""


@dataclass(frozen=True)
class Workload:
    nodes: int
    node_bytes: float
    step_s: float
    copy_s: float
    write_s: float
    own_save_steps: int = 0
    own_save_s: float = 0.0
    """The script's own saves block the training."""
    last_step: int = 0
    """0 if it is unknown."""


@dataclass
class Copies:
    """The steps that exist outside the ranks."""

    on_disk: int = 0
    snapshots: list[int] = field(default_factory=list)
    mirrors: list[int] = field(default_factory=list)

    def after_crash(self) -> int:
        return max([self.on_disk, *self.snapshots])

    def after_node_loss(self) -> int:
        """A mirror helps only while the other nodes hold the same step."""
        return max([self.on_disk, *(step for step in self.mirrors if step in self.snapshots)])

    def without_node(self) -> "Copies":
        """Return what is left for a restart on a spare, which holds no mirrors yet."""
        return Copies(self.on_disk, [self.after_node_loss()])


@dataclass(frozen=True)
class _Task:
    """Background work on the state of `step`."""

    step: int = 0
    ends_at: float = math.inf


_IDLE: Final = _Task()


class Attempt:
    """Plays the ranks and one agent, from the beginning of the first step. It resumes from `copies`, and updates them.

    After each step, it asks what a rank would: MemoryCadence for a snapshot, and SaveClock for a checkpoint. Sealing,
    mirroring and writing go on in the background, and MirrorPace follows the mirror.

    `paused_s` has the time without training by cause. `worst_s` has the most training that a fault at any moment would
    have lost, with the step under way.
    """

    def __init__(self, workload: Workload, copies: Copies) -> None:
        self.copies = copies
        self.step = copies.after_crash()
        self.now = 0.0
        self.first_snapshot_at = math.inf
        self.paused_s: Counter[str] = Counter()
        self.worst_s: Counter[str] = Counter()

        self._workload = workload
        self._cadence = MemoryCadence("auto", self.step, workload.nodes)
        self._pace = MirrorPace()
        self._clock = SaveClock(clock=lambda: self.now)
        self._clock.resumed(self.step, copies.on_disk)
        self._sealing = self._mirroring = self._writing = _IDLE

        self._taken: list[int] = []
        self._unmirrored: int | None = None
        self._cost_s: float | None = None
        self._allocated_at = math.inf
        self._pinned_at = [math.inf, math.inf]
        """For each slot, the one that is written next first."""

    def train(self, until: float) -> None:
        """Train every step that ends by that time."""
        workload = self._workload
        copies = self.copies
        while self.now + workload.step_s <= until:
            self.step += 1
            resumes = {"crash": copies.after_crash(), "node": copies.after_node_loss(), "all": copies.on_disk}
            for fault, step in resumes.items():
                self.worst_s[fault] = max(self.worst_s[fault], (self.step - step) * workload.step_s)
            self._advance(workload.step_s)
            self._end_step()
        self._advance(max(0.0, until - self.now))

    def lose_ranks(self) -> None:
        """The ranks' threads end with them, but the agent completes its copy."""
        if self._mirroring is not _IDLE:
            self._end_mirror()

    def write_left_s(self) -> float:
        return 0.0 if self._writing is _IDLE else self._writing.ends_at - self.now

    def _end_step(self) -> None:
        workload = self._workload
        has_saved = workload.own_save_steps and self.step % workload.own_save_steps == 0
        if has_saved:
            self._pause("the script's saves", workload.own_save_s)
            self.copies.on_disk = self.step
            self._clock.other_saved(OtherSave(self.step, self.now))

        if self._cadence.due(self.step):
            self._try_snapshot(Occasion.PERIODIC)
        if has_saved:
            self._try_snapshot(Occasion.FRAMEWORK_SAVE)

        self._clock.step_done()
        if self._clock.is_due(self._cadence.checkpoint_lead_s(self.step)):
            self._begin_checkpoint()

    def _begin_checkpoint(self) -> None:
        workload = self._workload
        self._pause("checkpoints", self.write_left_s())
        self._clock.save_began()
        self._try_snapshot(Occasion.NEEDED)
        if not self._has_snapshot():
            self._pause("checkpoints", workload.node_bytes / PREPARED_BYTES_PER_S + UNPINNED_FACTOR * workload.copy_s)
        self._writing = _Task(self.step, self.now + workload.write_s)

    def _has_snapshot(self) -> bool:
        return self._taken[-1:] == [self.step]

    def _try_snapshot(self, occasion: Occasion) -> None:
        if self._has_snapshot():
            return
        if self._sealing is not _IDLE:
            if occasion is Occasion.PERIODIC:
                return
            self._pause("snapshots", self._sealing.ends_at - self.now)
        if self._allocated_at == math.inf:
            self._prepare_slot(allocates=True, pins=self._cadence.pinning_pays(self._measure()))

        measured = self._measure()
        is_slot_lent = self._taken[-2:-1] == [self._writing.step]
        if is_slot_lent:
            self._cadence.schedule_retry(self.step, measured)
        elif self._cadence.allows(self.step, measured, occasion):
            self._cadence.schedule_after_snapshot(self.step, measured)
            self._copy()
            self._pinned_at.reverse()
            self._prepare_slot(allocates=len(self._taken) == 1, pins=self._cadence.pinning_pays(measured))

    def _measure(self) -> Measurements:
        workload = self._workload
        slot = SlotState.READY
        if self.now < self._allocated_at:
            slot = SlotState.ALLOCATING
        elif self.now < self._pinned_at[0] < math.inf:
            slot = SlotState.PINNING
        return Measurements(
            workload.step_s,
            self._cost_s,
            workload.node_bytes,
            trained_s=self.now,
            spent_s=self.paused_s["snapshots"],
            steps_left=max(0, workload.last_step - self.step),
            mirror_wait_s=self._pace.wait_s(self.now) if workload.nodes > 1 else 0.0,
            slot=slot,
        )

    def _copy(self) -> None:
        workload = self._workload
        self._pause("allocating and pinning", max(0.0, self._allocated_at - self.now))
        unpinned_share = min(1.0, max(0.0, self._pinned_at[0] - self.now) * PINNED_BYTES_PER_S / workload.node_bytes)
        self._cost_s = workload.copy_s * (1 + (UNPINNED_FACTOR - 1) * unpinned_share)
        del self.copies.snapshots[:-1]
        self._pause("snapshots", self._cost_s)

        self._taken.append(self.step)
        self._pace.observe(self.step, self.now)
        self._sealing = _Task(self.step, self.now + workload.node_bytes / RANKS_PER_NODE / SEALED_BYTES_PER_S)

    def _prepare_slot(self, *, allocates: bool, pins: bool) -> None:
        node_bytes = self._workload.node_bytes
        if allocates:
            self._allocated_at = self.now + node_bytes / PREPARED_BYTES_PER_S
        if pins and self._pinned_at[0] == math.inf:
            self._pinned_at[0] = max(self.now, self._allocated_at) + node_bytes / PINNED_BYTES_PER_S
            self._pause("allocating and pinning", node_bytes / PREPARED_BYTES_PER_S)

    def _pause(self, cause: str, seconds: float) -> None:
        self.paused_s[cause] += seconds
        self._advance(seconds)

    def _advance(self, seconds: float) -> None:
        """Let time pass, and the background work with it."""
        until = self.now + seconds
        while True:
            mirror_at = math.inf
            if self._unmirrored is not None and self._mirroring is _IDLE:
                mirror_at = max(self.now, self._pace.sync_at)
            next_at = min(self._sealing.ends_at, self._mirroring.ends_at, self._writing.ends_at, mirror_at)
            if next_at > until:
                break

            self.now = next_at
            if next_at == self._sealing.ends_at:
                self._end_sealing()
            elif next_at == self._mirroring.ends_at:
                self._end_mirror()
            elif next_at == self._writing.ends_at:
                self._end_write()
            else:
                self._begin_mirror()
        self.now = until

    def _end_sealing(self) -> None:
        self.copies.snapshots.append(self._sealing.step)
        self.first_snapshot_at = min(self.first_snapshot_at, self.now)
        if self._workload.nodes > 1:
            self._unmirrored = self._sealing.step
        self._sealing = _IDLE

    def _begin_mirror(self) -> None:
        assert self._unmirrored is not None
        del self.copies.mirrors[:-1]
        self._pace.copy_began(self.now)
        self._mirroring = _Task(self._unmirrored, self.now + self._workload.node_bytes / MIRROR_BYTES_PER_S)
        self._unmirrored = None

    def _end_mirror(self) -> None:
        step = self._mirroring.step
        self._mirroring = _IDLE
        if step in self.copies.snapshots:
            self.copies.mirrors.append(step)
            self._pace.record_sync(step, self.now)
        else:
            self._pace.failed("the snapshot has been overwritten", self.now)

    def _end_write(self) -> None:
        self.copies.on_disk = max(self.copies.on_disk, self._writing.step)
        self._clock.save_done(self._workload.write_s)
        self._writing = _IDLE
