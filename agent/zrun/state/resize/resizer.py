"""Carries a training's place in its data and in its schedule over to another global batch, and reports that.

A *resize* is a resume with other ranks, another batch size or another accumulation. It leaves three corrections:

    shift    the real step minus the *planned step*, which is where a training that always had the new size would be.
             After 100 steps, a doubled batch gives the planned step 50, and so a shift of 50
    offset   by how many samples this epoch's order is rotated, so that the first untrained sample begins a step.
             If 40 samples are trained and a step now takes 16, an offset of 8 puts that sample after three steps
    lead     what is added to a scheduler's step count when its rate is computed, so that the rate does not jump
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

from torch.optim.lr_scheduler import LambdaLR, ReduceLROnPlateau

from zrun.core.guard import Guard
from zrun.restart.verify.results import Risk
from zrun.restart.verify.verification import verifier_of
from zrun.state.resize import arithmetic, dealing, rotation
from zrun.state.resize.arithmetic import Batching, SamplePosition
from zrun.state.resize.schedules import LambdaSchedule, Lead, Schedule
from zrun.state.resize.stepped_schedule import SteppedSchedule
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

if TYPE_CHECKING:
    from zrun.core.hooks.patches import Patches


class Resizer:
    """Belongs to one training on one rank. No method is collective. The loop calls:

        load                in a resume, with the `record` of the save
        note_schedulers     before their state is loaded
        plan                once the loader exists; it changes nothing but `position`, so it may be repeated
        begin               after the restore; the loop then seeks to `position` as in any resume
        begin_epoch         before each epoch
        follow              while it trains, if the script can change its batch size
        record              for each save
        close               at the end

    A resize lasts: its shift, its offset and the leads of its schedules are in every later record, and apply again
    after an ordinary restart. A save of an earlier release has no record, and `saved` is then None.
    """

    def __init__(self, rank: RankContext) -> None:
        self.saved: SamplePosition | None = None
        """Where the training was at the save, at its old size."""
        self.position = SamplePosition(Batching(0, 0))
        """Where this attempt begins."""
        self._rank = rank
        self._guard = Guard("the move of the learning rate schedule", rank.warn)
        self._schedules: list[Schedule] = []
        self._leads: list[Any] = []
        """For each schedule, the fields of its Lead as a list, or None."""
        self._record_fields: dict[str, Any] = {}
        """The "batching", "limit" and "shift" for `record`. It is empty before `plan`."""
        self._rotation: Patches | None = None
        """The hooks that apply the offset to the loader, until the resumed epoch ends."""
        self._script_varies_batch = False
        """The script changes its batch size or accumulation while it trains, so only other ranks are a resize."""

    @property
    def is_resized(self) -> bool:
        return self.saved is not None and not self.position.batching.has_size_of(self.saved.batching)

    @property
    def changes_data(self) -> bool:
        """Whether this attempt's batches depend on it, because of this or an earlier resize."""
        return self.is_resized or bool(self.position.offset)

    @property
    def keeps_order(self) -> bool:
        return self.saved is not None and arithmetic.has_same_order(self.saved.batching, self.position.batching)

    def load(self, record: Mapping[str, Any] | None, step: int) -> None:
        if record is not None:
            fields = {name: record[name] for name in ("limit", "epoch", "batches", "offset", "shift")}
            self.saved = SamplePosition(Batching(**record["batching"]), step=step, **fields)
            self._leads = record["leads"]
            self._script_varies_batch = record["varies"]

    def note_schedulers(self, schedulers: Iterable[Any]) -> None:
        with self._guard:
            self._schedules = _find_schedules(schedulers)

    def plan(self, batching: Batching, limit: int | None) -> SamplePosition:
        """Return the position at which the training continues. `limit` is the script's `max_steps`, if it has one."""
        if self.saved is None:
            self.position = SamplePosition(batching, limit)
        else:
            # A script that ramps up its batch size restarts with another size than it had at the save. That is no
            # resize, so treat the save as if it had the present size.
            if self._script_varies_batch and batching.ranks == self.saved.batching.ranks:
                self.saved = replace(self.saved, batching=batching)
            self.position = arithmetic.carry_over(self.saved, batching, limit)
        self._record_fields = {"batching": asdict(batching), "limit": limit, "shift": self.position.shift}
        return self.position

    def begin(self, loaders: Sequence[Any], planned_steps: int | None) -> None:
        """Adapt the order and the schedules. `planned_steps` is the training's length as the script computes it."""
        # The rank reports what a restart could rely on. Add whether its data can be resumed only with the same ranks.
        protection = training_of(self._rank).protection_reporter
        protection.has_split_stream = any(map(dealing.needs_same_ranks, loaders))
        protection.is_due = True
        if self.saved is None:
            return

        if self.position.offset:
            self._rotation = rotation.rotate(loaders[0], self.position.offset)
        for schedule, lead in zip(self._schedules, self._leads, strict=False):
            schedule.lead = None if lead is None else Lead(*lead)

        if self.is_resized:
            # Repeated steps now get other batches, so the check of the resume must not expect the recorded ones.
            verifier_of(self._rank).expect_other_steps()
            self._report(self.saved)
            for schedule in self._schedules:
                self._move_schedule(schedule, self.saved, planned_steps)

        for schedule in self._schedules:
            schedule.apply_lead()
        self._leads = [None if schedule.lead is None else list(schedule.lead) for schedule in self._schedules]

    def _move_schedule(self, schedule: Schedule, saved: SamplePosition, total_steps: int | None) -> None:
        """Move a schedule that counts steps to the new planned step. A schedule that counts epochs stays."""
        # `count` is how often the scheduler has been stepped. A count of 3, in epoch 3 and at step 300, must be epochs.
        counts_epochs = schedule.count <= saved.epoch + 1 and schedule.count < saved.planned_step
        if counts_epochs or not saved.planned_step:  # at step 0, there is nothing to move
            return

        # Say that the count is 25 at step 100, because the script steps its scheduler every fourth time. If the new
        # planned step is 50 of 200, the schedule moves to the count 12, and ends at 50.
        counts_per_step = schedule.count / saved.planned_step
        target_count = round(counts_per_step * self.position.planned_step)

        # Without `max_steps`, `total_steps` comes from the length of the data. It is trusted only if the steps so far
        # match the position in the data. They do not if the script leaves its epochs early, or has several optimizers.
        end_count = None
        has_max_steps = saved.limit is not None
        if total_steps is not None and (has_max_steps or saved.step_in_data == saved.planned_step):
            end_count = round(counts_per_step * total_steps)

        is_moved = self._guard.wrap(schedule.move)(target_count, end_count)
        if not is_moved:
            self._rank.report_risk(
                Risk.INEXACT_RESUME,
                f"zrun could not fit {type(schedule.scheduler).__name__} to the new global batch, so the learning "
                "rate may jump, or end its schedule at another time than the training",
                "Keep the global batch, by changing the accumulation or the batch size along with the ranks.",
            )

    def _report(self, saved: SamplePosition) -> None:
        """Tell the user of the new global batch, and warn if the new order may repeat or omit samples."""
        position = self.position
        old = saved.batching
        new = position.batching
        unit = "samples" if new.counts_samples else "batches"
        max_repeats = arithmetic.count_uncertain(saved, position)

        if old.global_batch != new.global_batch and self._rank.rank == 0:
            message = f"the global batch changes from {old.global_batch} to {new.global_batch} {unit}"
            # A place in the epoch is worth naming only in mid-epoch, and only if the order of samples is the same.
            if saved.samples and self.keeps_order and not saved.ends_epoch:
                message += f"; epoch {saved.epoch} continues after {position.samples} of its {unit}"
                if position.samples < saved.samples:
                    message += f", and repeats {saved.samples - position.samples} to fill a step"
            if position.limit is not None:
                message += f"; the last step is {position.limit + position.shift}"
            self._rank.say(message)
            if old.counts_samples and new.counts_samples:
                training_of(self._rank).protection_reporter.global_batches = [old.global_batch, new.global_batch]

        if max_repeats:
            self._rank.report_risk(
                Risk.INEXACT_RESUME,
                f"the data cannot be dealt out again at the new size, so epoch {saved.epoch} may repeat up to "
                f"{max_repeats} {unit} and omit as many",
                f"Keep the number of ranks ({old.ranks}) and the batch size, or let a DistributedSampler, Accelerate "
                "or zrun's Loader divide the data.",
            )

    def begin_epoch(self, epoch: int) -> None:
        if epoch != self.position.epoch:
            self._end_rotation()

    def follow(self, batching: Batching) -> None:
        """Note the present batching, if the script can change it while it trains."""
        if self._record_fields:
            self._script_varies_batch |= not batching.has_size_of(self.position.batching)
            self._record_fields["batching"] = asdict(batching)

    def record(self, epoch: int, batches: int) -> dict[str, Any] | None:
        """Return the JSON that a save needs after this many batches of the epoch. None before `plan`."""
        if not self._record_fields:
            return None
        offset = self.position.offset if epoch == self.position.epoch else 0
        place = {"epoch": epoch, "batches": batches, "offset": offset}
        return self._record_fields | place | {"leads": self._leads, "varies": self._script_varies_batch}

    def close(self) -> None:
        """Let go of the script's objects."""
        self._end_rotation()
        self._schedules = []

    def _end_rotation(self) -> None:
        if self._rotation is not None:
            self._rotation.remove()
            self._rotation = None


def _find_schedules(schedulers: Iterable[Any]) -> list[Schedule]:
    """Return a Schedule for each scheduler that goes by a count of steps. Call before their state is loaded."""
    schedules: list[Schedule] = []
    for outer in schedulers:
        scheduler = getattr(outer, "scheduler", outer)  # Accelerate's wrapper
        # torch's schedulers keep their count in `last_epoch`, and DeepSpeed's in `last_batch_iteration`.
        has_count = hasattr(scheduler, "last_epoch") or hasattr(scheduler, "last_batch_iteration")
        # A subclass of LambdaLR with its own `get_lr` may not go by its lambdas, so it is treated like any other
        # scheduler. ReduceLROnPlateau is left out, because it follows a metric rather than its count.
        if isinstance(scheduler, LambdaLR) and type(scheduler).get_lr is LambdaLR.get_lr:
            schedules.append(LambdaSchedule(scheduler))
        elif has_count and hasattr(scheduler, "optimizer") and not isinstance(scheduler, ReduceLROnPlateau):
            schedules.append(SteppedSchedule(scheduler))
    return schedules
