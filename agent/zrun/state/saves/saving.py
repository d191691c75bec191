"""Restores and saves zrun's own checkpoints, and reports them to the agent.

All ranks request a save between two steps. It is written in the background, and the next save waits for it. A failed
save is reported at once and training continues, until FAILURES_IN_A_ROW saves have failed.
"""

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from zrun.core import env
from zrun.core.errors import CheckpointError, UsageError
from zrun.core.guard import Guard
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Phase, RankMemory, StopKind
from zrun.core.ipc.settings import RankSettings
from zrun.core.storage.path import parse_location
from zrun.restart.saves.save_interval import SaveClock
from zrun.restart.script_saves import room
from zrun.state import first_node
from zrun.state.checkpointer import Checkpointer
from zrun.state.components.export_info import describe_models
from zrun.state.components.progress import Progress, RestoreResult, SaveOutcome, SaveResult
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import CapturedState, HostCopy
from zrun.state.disk import space
from zrun.state.disk.milestones import DefaultMilestones, RoomForScript
from zrun.state.disk.space import Retention
from zrun.state.memory.memory_tier import MemoryTier, NoMemoryTier, open_memory_tier
from zrun.state.saves import stages
from zrun.state.saves.frozen_saves import FrozenSaves
from zrun.state.saves.save_reports import SaveReports
from zrun.state.saves.schedule import CheckpointSchedule
from zrun.state.snapshot.slot import CopyOrigin
from zrun.state.tensors import allowance
from zrun.watch.errors.phases import in_phase
from zrun.watch.rank import groups
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of
from zrun.watch.rank.optional_parts import build_on_all_ranks
from zrun.watch.steps.training import training_of

FAILURES_IN_A_ROW: Final = 3
"""After this many consecutive failed saves the ranks raise, because further training would be lost."""
_WARN_EVERY_S: Final = 30.0
_READY, _NOT_READY, _LATE = range(3)
"""A rank's vote on saving the current step."""
_ABANDONED_AFTER_S: Final = 10.0
"""How long a save in progress may take after training has raised. It is then abandoned."""
_ABANDON_POLL_S: Final = 0.05
_AWAITED_BYTES: Final = 32 << 20
"""The first step waits for an initial checkpoint of up to this size per rank, because that is written quickly."""
_HELD_S: Final = 10.0
"""A larger initial checkpoint is written after the first step, or after this long if that step compiles or hangs."""

Reusable = Callable[[], tuple[CapturedState | None, HostCopy | None]]
"""Returns what a snapshot of the step to save has already captured and copied. Collective."""


class CheckpointManager:
    """One rank's checkpoints in `directory`. The rank and world size are those of the default process group.

    A Checkpointer does the reading and writing. This class adds the policy: when a save is due, how failures count, and
    what the agent is told. StateSaver calls it in this order:

        before the first step   `restore` or `adopt`, and then `save_initial_state`
        after each step         `due`, and for a save `agree_to_save`, followed by `save` or `save_now`
        at the end              `finish`, or `abandon` after an exception

    One save has three parts, and only one save is in flight at a time:

    1. `_request` has the Checkpointer copy the state, and start a thread that writes it.
    2. That thread ends by calling `_report_outcome`, so the agent hears of the result at once.
    3. `_wait_and_record` takes the result on the training thread, often only at the next save. Only then does it
       count in `_saved_step` or `_failures`, so these change at the same step on all ranks.
    """

    def __init__(
        self,
        context: RankContext,
        train_state: TrainState,
        directory: str,
        rank: int,
        world_size: int,
        settings: RankSettings | None = None,
    ) -> None:
        self._context = context
        self._training = training_of(context)
        settings = settings or context.settings
        self._settings = settings
        self._train_state = train_state
        self._rank = rank
        self.on_end: Callable[[SaveOutcome], object] | None = None
        """Called in the background once the outcome of a save has been reported."""

        # What is found out before the first step
        self._previewed: Progress | None = None
        """The step and position of the state that `preview` has found, if any."""
        self._stage: tuple[int, int] | None = None
        """This rank's pipeline stage and the number of stages, or None unless the ranks hold different stages."""
        self._fingerprint: dict[str, Any] = {}
        """The facts about the training that a checkpoint must match to be restored, such as its global batch."""
        self._lacks_own_checkpoint = True
        """The job has no checkpoint of its own: it begins at step 0, from a snapshot, or from another run's."""
        self._from_other_run = False
        self._from_local_snapshot = False
        self._claimed = False
        """Whether this manager has written the attempt's fencing token."""

        # The saves so far
        self._saved_step: int | None = None
        """The step that is known to be on disk, and so need not be saved again."""
        self._failures = 0
        self._last_error: CheckpointError | None = None
        self._requested_at = time.monotonic()

        self._job = env.get(env.JOB) or "local"
        self.directory = parse_location(directory)
        self._reports = SaveReports(context, self.directory, rank)
        self._clock = SaveClock(None if settings.save_every_auto else settings.save_every_s)

        self._checkpointer = Checkpointer(
            self.directory,
            job=self._job,
            name=env.get(env.NAME) or "local",
            attempt=context.attempt,
            rank=rank,
            world_size=world_size,
            seed=settings.seed,
            fresh=settings.fresh,
            allow_changed=settings.allow_changed,
            warn=context.warn,
            keep_last=settings.keep_last,
            keep_every_steps=settings.keep_every_steps,
            on_end=self._report_outcome,
            committed=settings.committed,
            on_divergence=self._reports.report_divergence,
            on_misfit=self._reports.report_unrestorable_changes,
            aborted=groups.aborted.is_set,
            finite_loss=recorder_of(context).finite_loss,
        )
        self.default_milestones = self._release_milestones(world_size) if settings.keep_every_is_default else None
        self.frozen_save_policy = FrozenSaves(context, self._checkpointer)
        """Decides whether a save may omit the frozen tensors, which training does not change."""

        # The job is to go back to an earlier checkpoint. That must happen before this process loads any state.
        if settings.rollback_step is not None and not self._training.has_restored:
            self._checkpointer.roll_back(settings.rollback_step)
        self._consensus = self._checkpointer.consensus
        self.from_rank_zero = self._consensus.broadcast_from_rank_zero
        self.unshared = self._checkpointer.unshared
        """Whether the nodes do not all see the same checkpoint directory."""

        self._training_thread = threading.get_ident()
        # The agent writes this rank's memory budget to the heartbeat block, from which `allowance` reads it.
        allowance.connect(context.heartbeat)
        context.pollers.append(self._watch_budget)

        self._schedule = CheckpointSchedule(
            context,
            settings,
            rank,
            clock=self._clock,
            checkpointer=self._checkpointer,
            frozen=self.frozen_save_policy,
            reports=self._reports,
        )
        self.due = self._schedule.due
        """Returns whether a periodic save is due. It runs in every step, so no method wraps it."""

        # For a save without collectives, which goes past the Checkpointer; see zrun.state.session.early_exit.
        self.last_comparison = self._checkpointer.last_comparison
        self.release_buffers = self._checkpointer.release_buffers
        self.report_failure = self._reports.report_failure

    def _release_milestones(self, world_size: int) -> DefaultMilestones | None:
        """Let the milestones make room for zrun's saves, and for the script's."""
        milestones = self._checkpointer.release_milestones(self._reports.report_deleted_milestones)
        if milestones is not None:
            for_script = RoomForScript(milestones, has_peers=world_size > 1)
            holder = room.SpaceHolder(milestones.directory, for_script.before_restart, for_script.before_retry)
            room.holders[:] = [holder]
        return milestones

    def take_over(self, previous: "CheckpointManager") -> None:
        """Continue in the place of an earlier manager of this process, whose connections to the ranks are closed."""
        self._claimed = previous._claimed  # noqa: SLF001 - of this class
        self._previewed = previous._previewed  # noqa: SLF001
        self._checkpointer.take_over(previous._checkpointer)  # noqa: SLF001

    def _watch_budget(self, _at_boundary: bool) -> None:
        """A poller that frees the staging buffers between steps, if the node's memory budget wants them back."""
        if allowance.is_wanted_back(RankMemory.STAGING) and threading.get_ident() == self._training_thread:
            self._checkpointer.release_buffers()

    # Before the first step

    def preview(self) -> Progress | None:
        """What `restore` is expected to return, without loading anything. Collective."""
        if not self._training.has_restored:
            self._previewed = self._checkpointer.preview(self._settings.resume)
        return self._previewed

    def detect_stages(self, data_rank: int) -> bool:
        """Return whether the ranks hold different pipeline stages. Collective; call it before `restore`."""
        if self._consensus.world_size > 1:
            index, count = stages.find_stage(self._train_state, data_rank, self._consensus)
            self._stage = (index, count) if count > 1 else None
        return self._stage is not None

    def restore(self, fingerprint: dict[str, Any], total: int | None) -> RestoreResult:
        """Load the newest state that all ranks agree on, if any, and fence off older attempts. Collective.

        `total` is the planned number of steps. Raises CheckpointError on rank 0 if the disk has no space for one
        checkpoint.
        """
        self._refuse_if_in_use()
        self._training.has_restored = True
        self._fingerprint = fingerprint
        self._schedule.total_steps = fingerprint.get("total_steps")

        self.frozen_save_policy.set_up(self._train_state)
        restored = self._load()
        if (progress := restored.progress) is not None:
            self._note_source(restored, progress.step)
        if self._rank == 0:
            self._check_space(total, resumed=progress is not None)

        self.claim(progress.step if progress else 0)
        self.frozen_save_policy.begin(restored=progress is not None, from_scratch=True)
        return restored

    def _refuse_if_in_use(self) -> None:
        """Raise UsageError if another training of this script already uses the job's checkpoints."""
        # A framework saves here, but not through this manager. So this one belongs to a Session that has come too late.
        if self._training.saves_for_framework and not self._claimed:
            raise UsageError(
                "Session was imported after Trainer or Lightning had begun to use this job's checkpoints",
                "import Session at the top of the script, so that zrun leaves them to it",
            )
        if self._training.has_restored:
            raise UsageError(
                "another Session of this script has already trained, and a job can checkpoint only one Session",
                "run each training as a separate job, or combine them in one loop",
            )

    def _load(self) -> RestoreResult:
        """Restore the state. In a pipeline, each tensor's saved name includes its stage.

        A checkpoint of a whole model, or of zrun 0.1.0, has no stage in its names. The stage is then set only after the
        load, for later saves.
        """
        has_stage_names = self._previewed is None or self._previewed.strategy == stages.STRATEGY
        if self._stage is not None and has_stage_names:
            self._train_state.set_stage(*self._stage)
        restored = self._checkpointer.restore(self._train_state, self._settings.resume, self._fingerprint)
        if self._stage is not None and not has_stage_names:
            self._train_state.set_stage(*self._stage)
        if restored.progress is not None and restored.progress.step:
            # A pipeline stage starts with an extra forward pass to infer shapes, whose effects a resume must undo.
            stages.isolate_shape_inference()
        return restored

    def _note_source(self, restored: RestoreResult, step: int) -> None:
        """Note where the state of `step` has come from, which decides how soon it must be saved."""
        # `tier` is "disk" for a checkpoint, "memory" for a snapshot on this node, or "peer" for one on another node.
        self._lacks_own_checkpoint = not restored.has_own_checkpoint
        self._from_local_snapshot = restored.tier == "memory"
        self._from_other_run = restored.tier == "disk" and not restored.has_own_checkpoint
        self._saved_step = step if restored.tier == "disk" and restored.has_own_checkpoint else None

        # The steps since the last checkpoint on disk count towards the next save. A snapshot may be ahead of that
        # checkpoint, whose step the coordinator passes as `committed`.
        disk_step = step if restored.tier == "disk" else (self._context.settings.committed or 0)
        self._clock.resumed(step, disk_step)

    def _check_space(self, total_steps: int | None, *, resumed: bool) -> None:
        """Check that the disk has space for the checkpoints that the job will keep."""
        keep = Retention(
            self._settings.keep_last, self._settings.keep_every_steps, total_steps, self.default_milestones
        )
        fits = space.check(self._train_state, self.directory, keep, resumed=resumed, warn=self._context.warn)
        # If the checkpoints seem to fit, a Session checks that again with the real size of each save.
        self._reports.retention_to_check = keep if fits and self._training.uses_session else None

    def attach(self, train_state: TrainState) -> None:
        """Save and restore `train_state` from now on. No save may be in flight."""
        self.frozen_save_policy.end()
        self._train_state = train_state
        self._stage = None

    def adopt(self, fingerprint: dict[str, Any], step: int, *, claims: bool) -> None:
        """In the place of `restore`: continue from the live state, which is that of `step`. Collective.

        Without `claims`, the saves of earlier attempts stay valid until the caller calls `claim`.
        """
        self._fingerprint = fingerprint
        self._schedule.total_steps = fingerprint.get("total_steps")
        self._from_local_snapshot = False
        if self._stage is not None:
            self._train_state.set_stage(*self._stage)
        if claims:
            self.claim(step)
        self.frozen_save_policy.set_up(self._train_state)
        self.frozen_save_policy.begin(restored=False, from_scratch=step == 0)

    def claim(self, step: int) -> None:
        """Invalidate what earlier attempts have saved beyond `step`. Collective. Only the first call counts."""
        if not self._claimed:
            self._checkpointer.claim(step)
            self._claimed = True
            # A framework's fingerprint is {"training": ID}. A Session's has no such key.
            self._training.saves_for_framework = "training" in self._fingerprint

    def create_memory_tier(self, resumed: int) -> MemoryTier | NoMemoryTier:
        """Return the object that takes the snapshots after step `resumed`. Call it after `restore`. Collective."""
        if self._context.heartbeat is None or self._context.settings.memory_every == "off":
            return NoMemoryTier()
        guard = Guard("taking snapshots in memory", self._context.warn)
        # A snapshot needs every rank's part. So if any rank has no tier, none takes snapshots.
        tier = build_on_all_ranks(self._consensus, guard, partial(self._open_memory_tier, resumed), MemoryTier.leave)
        return tier or NoMemoryTier()

    def describe_origin(self) -> CopyOrigin:
        """Return what a copy of the state needs to become a checkpoint later."""
        context = self._context
        fingerprint = self._fingerprint | {"seed": context.settings.seed}
        return CopyOrigin(
            self._job,
            context.attempt,
            self._rank,
            self._consensus.world_size,
            fingerprint,
            export=describe_models(self._train_state.models),
            finite_loss=recorder_of(context).finite_loss,
            frozen=self.frozen_save_policy.note,
        )

    def _open_memory_tier(self, resumed: int) -> MemoryTier | None:
        frozen = self.frozen_save_policy.for_snapshots
        return open_memory_tier(
            self._context,
            self._train_state,
            self._checkpointer,
            self.describe_origin(),
            resumed,
            in_memory=self._from_local_snapshot,
            frozen=frozen,
        )

    def save_initial_state(self, progress: Progress) -> None:
        """Save the starting state. Collective. Raises CheckpointError if a Session could never save."""
        self._check_directory_is_usable(progress.strategy)
        needs_initial_save = self._lacks_own_checkpoint and self._settings.save_initial
        if not needs_initial_save:
            return
        with in_phase(self._context, Phase.SAVE):
            # The state is copied now, but the write is held back, so that it takes no cores from the first step.
            if not self._request(progress, hold_s=_HELD_S):
                return
            # Write at once if the source is another run's checkpoint, which may be deleted, or if the write is quick.
            if (
                self._from_other_run
                or max(self._consensus.gather_integers(self._checkpointer.staged_bytes)) <= _AWAITED_BYTES
            ):
                self._wait_and_record()

    def _check_directory_is_usable(self, strategy: str) -> None:
        """Deal with a sharded model on nodes that share no directory, which can have snapshots but no checkpoints.

        The first node would have to write everything, and it has the whole state only if that is replicated, as in DDP.
        """
        self._schedule.memory_only = self.unshared and strategy not in first_node.REPLICATED
        if not self._schedule.memory_only:
            return
        error = first_node.refusal()
        if self._training.uses_session:
            raise error
        self._reports.warn_on_rank_zero(f"{error}. Its snapshots survive a crash, but not a preemption: {error.hint}")

    # Saving

    def skip(self) -> None:
        """Note that the periodic save that is due will not be made."""
        self._clock.save_skipped()

    def agree_to_save(self, *, ready: bool, late: bool) -> bool:
        """Return whether all ranks are `ready` to save this step, or any is too `late` to wait. Collective."""
        with in_phase(self._context, Phase.SAVE):
            vote = _READY if ready else _NOT_READY
            votes = self._consensus.gather_integers(_LATE if late else vote)
            return _LATE in votes or _NOT_READY not in votes

    def save(self, progress: Progress, reusable: Reusable | None = None) -> None:
        """Start a background save of the completed step. Call on all ranks at the same step.

        If one more failure would reach FAILURES_IN_A_ROW, wait for the result.

        Raises:
            CheckpointError: On every rank, if too many consecutive saves have failed.

        """
        with in_phase(self._context, Phase.SAVE):
            if self._request(progress, reusable) and self._failures >= FAILURES_IN_A_ROW - 1:
                self._wait_and_record()
        if self._failures >= FAILURES_IN_A_ROW:
            error = self._last_error
            raise CheckpointError(
                f"{self._failures} saves in a row failed, the last one of step {progress.step}: {error}",
                hint=error.hint if error is not None else "",
                code=error.code if error is not None else None,
                failed_ranks=error.failed_ranks if error is not None else (),
            )

    def save_now(self, progress: Progress, reusable: Reusable | None = None) -> bool:
        """Save the completed step, wait, and return whether it succeeded. Call on all ranks at the same step."""
        with in_phase(self._context, Phase.SAVE):
            self._request(progress, reusable)
            self._wait_and_record()
        return self._saved_step == progress.step

    def save_again(self, progress: Progress) -> bool:
        """Like `save_now`, even if the step is already saved: the script may have changed its state since."""
        self.finish()
        self._saved_step = None
        return self.save_now(progress)

    @property
    def saved_step(self) -> int | None:
        """The step that is known to be on disk."""
        return self._saved_step

    @property
    def last_error(self) -> CheckpointError | None:
        """Why the newest save whose result is known has failed, or None if it has succeeded."""
        return self._last_error if self._failures else None

    def finish(self) -> None:
        """Wait for the save in progress, if any, and free its copy of the state."""
        with in_phase(self._context, Phase.SAVE):
            self._wait_and_record()
            self._checkpointer.release_buffers()

    def abandon(self) -> None:
        """After an exception, wait briefly for the save in progress, which needs the other ranks to finish."""
        checkpointer = self._checkpointer
        deadline = time.monotonic() + _ABANDONED_AFTER_S
        while (step := checkpointer.in_flight_step) is not None and not checkpointer.wait(_ABANDON_POLL_S):
            # HOLD says that the attempt has failed, and has snapshots. The agent would take this wait for the script's
            # own cleanup, and so delay the restart.
            if (request := self._context.stop_request()) is not None and request.kind is StopKind.HOLD:
                return
            if time.monotonic() >= deadline:
                self._context.warn(f"the save of step {step} did not finish in time and was abandoned")
                return

    # The three parts of one save

    def _request(self, progress: Progress, reusable: Reusable | None = None, hold_s: float = 0.0) -> bool:
        """Start a save. Return False if the step is already saved or its state cannot be saved."""
        checkpointer = self._checkpointer
        step = progress.step
        if self._schedule.memory_only:
            self._reports.report_failure(step, first_node.refusal())
            return False

        # A step may be requested twice, as by a periodic save and then a stop. It is written only once.
        waited_s = 0.0 if checkpointer.in_flight_step == step else self._wait_for_previous_save()
        if step in (self._saved_step, checkpointer.in_flight_step):
            return False

        self._requested_at = time.monotonic()
        self._clock.save_began()
        if self._rank == 0:
            self._context.note(RankEventKind.SAVE_REQUESTED, step=step, batch=progress.batch, waited_s=waited_s)

        plan = self.frozen_save_policy.plan(step)
        # A snapshot may copy frozen tensors that this save omits, and the save would wait for their digests.
        state, copy = reusable() if reusable is not None and not plan.omit_frozen else (None, None)
        try:
            checkpointer.request(self._train_state, progress, self._fingerprint, state, copy, hold_s=hold_s, plan=plan)
        except CheckpointError as error:
            self._clock.save_failed()
            self._count_failure(error)
            self._reports.report_failure(step, error)
            return False
        return True

    def _wait_for_previous_save(self) -> float:
        """Wait for an earlier step's save, since only one may be in flight. Return how many seconds that took."""
        due_at = time.monotonic()
        previous = self._wait_and_record()
        waited_s = time.monotonic() - due_at
        self._reports.report_delay(previous, interval_s=due_at - self._requested_at, waited_s=waited_s)
        return waited_s

    def _wait_and_record(self) -> SaveResult | None:
        """Wait for the save in progress, if any, and record its result. Return that if it has succeeded."""
        checkpointer = self._checkpointer
        while not checkpointer.wait(_WARN_EVERY_S):
            self._reports.warn_on_rank_zero(
                f"training is waiting for the save of step {checkpointer.in_flight_step}, "
                f"which {checkpointer.save_stage_text} "
                f"(started {time.monotonic() - self._requested_at:.0f} s ago)"
            )

        try:
            saved = checkpointer.wait_for_result()
        except CheckpointError as error:
            self._count_failure(error)
            return None
        if saved is not None:
            self._saved_step = saved.step
            self._failures = 0
        return saved

    def _count_failure(self, error: CheckpointError) -> None:
        # With the automatic interval, a framework keeps trying. Giving up would cost it its snapshots too.
        if self._training.saves_for_framework and self._settings.save_every_auto:
            return
        self._failures += 1
        # The error's traceback would keep the script's variables alive.
        self._last_error = CheckpointError(str(error), error.hint, code=error.code, failed_ranks=error.failed_ranks)

    def _report_outcome(self, outcome: SaveOutcome) -> None:
        """Report the outcome of a save. Runs on the background thread."""
        saved = outcome.saved
        if isinstance(outcome.error, CheckpointError):
            self._clock.save_failed(outcome.write_s if outcome.is_blocking else 0.0)
            self._reports.report_failure(outcome.step, outcome.error)
        elif saved is not None and self._rank == 0:
            self._clock.save_done(outcome.write_s, blocks=outcome.is_blocking)
            self._reports.report_success(outcome, saved)

        if self.on_end is not None:
            self.on_end(outcome)


class NoCheckpoints:
    """Stands in for CheckpointManager if the job has no checkpoint directory."""

    on_end: Callable[[SaveOutcome], object] | None = None
    unshared = False
    last_error: CheckpointError | None = None
    frozen_save_policy: FrozenSaves | None = None
    default_milestones: DefaultMilestones | None = None

    def preview(self) -> Progress | None: ...

    def detect_stages(self, data_rank: int) -> bool | None: ...

    def restore(self, *_: object) -> RestoreResult:
        return RestoreResult(None, None)

    def create_memory_tier(self, _resumed: int) -> NoMemoryTier:
        return NoMemoryTier()

    def due(self, *_: object) -> bool | None: ...

    def from_rank_zero(self, _value: object) -> None: ...

    def agree_to_save(self, **_: bool) -> bool:
        return True

    def save(self, *_: object, **__: object) -> bool:
        return False

    # These do nothing either.
    attach = adopt = claim = save_initial_state = save_now = save_again = skip = finish = abandon = save
