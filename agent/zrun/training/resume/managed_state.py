"""Gives a framework's training loop zrun's own snapshots and checkpoints, although the script has not asked for them.

The tensors are captured by live name, as for a Session, and the framework adds its loop state as an extra. Generators
are saved and never seeded, and nothing is written to the framework's folders, so an undisturbed run is unchanged.

A job has one sequence of states, numbered by the job's step, which continues across trainings. It belongs to the newest
training. An earlier one that a restarted script repeats is left to the framework's own checkpoints.

An error switches the engine off for the rest of the attempt. The rank then disconnects from the others, so that they do
the same and none waits for it. Only a restore cannot fail that way: the framework has loaded nothing, and the tensors
may be half overwritten. It ends the attempt, and the next one does without that state.
"""

import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any, Final

import torch.distributed as dist

from zrun.core import env
from zrun.core.data_cursor import DataCursor
from zrun.core.error_codes import NOT_RESTORABLE
from zrun.core.errors import CheckpointError
from zrun.core.hooks.patches import is_disabled
from zrun.core.hooks.table import FEATURES
from zrun.core.ipc.heartbeat import Flag, Phase, StopKind
from zrun.core.risks import NOT_RESUMED, ResumeRiskError
from zrun.state import consensus
from zrun.state.capture import rng
from zrun.state.capture.progress import Progress
from zrun.state.capture.train_state import TrainState
from zrun.state.tensors.reader import FrozenMissingError
from zrun.training.attributes.attribute_state import AttributeState
from zrun.training.resume import settings
from zrun.training.resume.cache import Cache, frugal
from zrun.training.resume.chooser import NEWEST, Candidate, Origin
from zrun.training.resume.framework_checkpoints import FrameworkCheckpoints, Standing
from zrun.training.saves.state_saver import SafePoints
from zrun.training.script_saves import hooks, room
from zrun.training.sources.optimizers import counter_of
from zrun.training.verify.verification import verifier_of
from zrun.worker.errors.phases import in_phase
from zrun.worker.guard import Guard
from zrun.worker.rank.context import RankContext, current_rank
from zrun.worker.rank.parallelism import strategy_of

_SESSION: Final = "zrun.training.session.session"
_STATE: Final = Path("zrun")
"""Stands for zrun's own state among the framework's checkpoints, whose paths are absolute."""
_REJECTED: Final = "state-rejected"
"""A ledger event: the states of all earlier attempts must not be restored."""


@dataclass(frozen=True, slots=True)
class Parts:
    """What a training consists of. Each is given as to Session."""

    model: Any
    optimizers: Any
    schedulers: Any
    scaler: Any
    extras: Mapping[str, Any]
    attribute_state: AttributeState
    """One of the extras."""


@dataclass(frozen=True, slots=True)
class Saved:
    """The framework's step and position, as given to `ManagedTraining.safe_point`."""

    step: int
    position: dict[str, Any]


class _Stage(Enum):
    """Where an ManagedTraining is. It only moves down this list."""

    READY = "the framework sets the training up"
    RUNNING = "it takes snapshots, saves and stops"
    OFF = "it is not wanted, has stepped aside or failed, or the training has ended or stopped"


class _Use(Enum):
    """Whether a training can take the job's sequence."""

    FREE = "yes"
    TAKEN = "not while another one trains, or after it has stopped"
    FAILED = "not in this attempt"


class _Sequence:
    """The job's sequence of states, which the trainings of a process share. It is the Position of its SafePoints."""

    def __init__(self, context: RankContext) -> None:
        self.context = context
        self.settings = frugal(context.settings)
        self.points = SafePoints(context, self)
        self.cache = Cache(context, self.points)
        self.step = 0
        self.values: dict[str, Any] = {}
        self.newest: Progress | None = None
        """What earlier attempts have left, until a training of this one takes over."""
        self.agreement: consensus.Consensus | None = None
        self.use = _Use.FREE

    def open(self) -> consensus.Consensus:
        """Collective."""
        context = self.context
        if self.agreement is None:
            self.agreement = consensus.Consensus(context.rank, context.world_size)
            if (tracker := hooks.current()) is not None:
                tracker.ignored.append(Path(env.get(env.CHECKPOINT_DIR)).resolve())
            self.points.open(TrainState(), context.rank, context.world_size, self.settings)
            self.cache.connect()
            newest = self.points.checkpoints.preview() if context.attempt > 1 else None
            usable = newest is not None and newest.run_state.get("attempt", 0) >= _rejected_before()
            self.newest = None if self.agreement.problems(None if usable else "") else newest
        return self.agreement

    def progress(self) -> Progress:
        return Progress(self.step, run_state=dict(self.values))

    def cursor_later(self) -> Callable[[], DataCursor]:
        return DataCursor

    def completed_epochs(self) -> int:
        return int(self.values.get("position", {}).get("epoch", 0))


_sequences: list[_Sequence] = []


def _rejected_before() -> int:
    tracker = hooks.current()
    entries = tracker.entries if tracker is not None else ()
    return max((entry["attempt"] for entry in entries if entry["event"] == _REJECTED), default=1)


class ManagedTraining:
    """One `train()` or `fit()` call on one rank. Create it and call its methods on every rank, in this order:

        find                                        before the framework loads a checkpoint
        start                                       once the optimizers exist, before StepCounter.training
        verify                                      after the script's hooks for the start of training
        restore_generators                          where the loop continues after a resume
        begin_step, [the step], safe_point
        finish                                      after the last step
        close                                       in any case

    The methods do nothing unless it is `active`. `world_size` is the framework's.
    """

    def __init__(self, auto: FrameworkCheckpoints, world_size: int) -> None:
        self._auto, self._context = auto, current_rank()
        if not _sequences or _sequences[0].context is not self._context:
            _sequences[:] = [_Sequence(self._context)]
        self._sequence = sequence = _sequences[0]
        self.guard = Guard("", self._fail)
        """For the integration's own code: an error on one rank switches the engine off on all."""
        self._saved: Saved | None = None
        self._standing = Standing("")
        self._offset = self._done = 0
        self._generators: dict[str, Any] | None = None
        self._state: TrainState | None = None
        self._attribute_state: AttributeState | None = None
        self._steps = 0
        """The number of safe points in this call."""
        self._due_at = 0
        """The framework's step when the previous timed checkpoint was due."""
        self._reason = NEWEST
        """Why zrun's state is preferred to the framework's checkpoint."""
        if self._context.settings.resume not in {"auto", "never"} and _SESSION not in sys.modules:
            self._context.report_risk(
                NOT_RESUMED,
                f"checkpoint.resume is ignored, so this training does not start from {self._context.settings.resume}",
                "A path there applies only to Session. Pass a checkpoint of the framework as resume_from_checkpoint "
                "(Trainer) or ckpt_path (Lightning).",
            )
        self._stage = _Stage.READY if self._is_wanted() and sequence.use is _Use.FREE else _Stage.OFF
        if self.active and _SESSION in sys.modules:
            self.step_aside("the script imports Session, which may need the job's checkpoints later")
        if self.active and not world_size == _group_size() == self._context.world_size:
            self.step_aside("the framework does not train on all ranks together")

    @property
    def active(self) -> bool:
        return self._stage is not _Stage.OFF

    def _is_wanted(self) -> bool:
        context = self._context
        if context.heartbeat is None or context.settings.observe or context.session:
            return False
        tracks = not is_disabled(FEATURES["checkpoint-tracking"], context.settings.disable_hooks)
        return tracks and context.settings.resume != "never" and bool(env.get(env.CHECKPOINT_DIR))

    # Before the first step

    def find(self) -> Saved | None:
        """Return what `start` will restore, or None if the framework must resume by itself. Collective."""
        if self.active:
            with self._together():
                self._saved = self._find()
        if self._saved is not None:
            self._auto.resumed_elsewhere()
        return self._saved

    def _find(self) -> Saved | None:
        sequence, leader = self._sequence, self._context.rank == 0
        agreement = sequence.open()
        values = sequence.newest.run_state if sequence.newest is not None else {}
        standing = self._auto.standing(values.get("training")) if leader else None
        ours = standing is not None and standing.id == values.get("training")
        if ours and standing is not None and sequence.settings.rollback_step is not None:
            self._auto.roll_back()
            standing = standing._replace(continues=True)
        source, reason = None, NEWEST
        if ours and standing is not None and standing.continues:
            chosen = self._auto.select(Candidate(_STATE, values["step"], Origin.STATE, values["attempt"]))
            source, reason = str(chosen.path), chosen.reason
        standing, source, self._reason = agreement.broadcast_from_rank_zero([standing, source, reason])
        if source not in {None, str(_STATE)} and agreement.problems(None if self._auto.is_visible(source) else ""):
            source, self._reason = str(_STATE), f"not every rank sees {source}"
        if standing is None:
            self.step_aside("the training could not be identified")
            return None
        self._standing = Standing(*standing)
        if leader and self._standing.abandons:
            self._context.report_risk(
                NOT_RESUMED,
                f"a restart began a training that does not match the one that zrun saved at step {values['step']}",
                "Keep the model and the learning rate the same in every attempt, and give each training of a script "
                "its own output directory.",
            )
        if self._standing.yields and self._standing.known:
            self._stage = _Stage.OFF
        elif self._standing.yields:
            self.step_aside("its saved state belongs to another training of this job")
        elif ours and not self._standing.continues:
            self.reject()
        return Saved(values["step"], values["position"]) if source == str(_STATE) else None

    def start(self, build: Callable[[], Parts], done: int) -> None:
        """Restore what `find` has returned, if anything. `done` is the framework's step after that. Collective.

        Raises:
            CheckpointError: If the state cannot be restored. zrun then restarts the attempt.

        """
        if self._saved is not None:
            self._resume(self._saved, build)
        elif self.active:
            with self._together():
                self._adopt(build, done)
        if self.active and self._state is not None:
            with self._together():
                self._due_at = self._done
                self._sequence.cache.training_begins(self._state, self._sequence.settings.keep_last)
                self._sequence.points.start_snapshots(None)
                self._sequence.newest, self._sequence.use, self._stage = None, _Use.TAKEN, _Stage.RUNNING
                self._context.raise_flag(Flag.STOPS_AT_STEP)

    def _attach(self, build: Callable[[], Parts]) -> tuple[TrainState, str]:
        """Return the state and its strategy. Raises CheckpointError on every rank if any cannot build it."""
        context, problem, state, strategy = self._context, None, TrainState(), ""
        try:
            parts = build()
            streams = rng.RngState(context.settings.seed, context.rank)
            state = TrainState(parts.model, parts.optimizers, parts.schedulers, parts.scaler, parts.extras, streams)
            strategy, self._attribute_state = strategy_of(parts.model, parts.optimizers), parts.attribute_state
            if self._saved is None:
                parts.attribute_state.state_dict()
                problem = parts.attribute_state.unsavable_reason
        except Exception as error:
            problem = _describe(error)
        if problems := self._sequence.open().problems(problem):
            raise CheckpointError(next(iter(problems.values())))
        self._sequence.points.attach(state)
        self._state = state
        return state, strategy

    def _adopt(self, build: Callable[[], Parts], done: int) -> None:
        sequence, context = self._sequence, self._context
        try:
            state, strategy = self._attach(build)
        except CheckpointError as error:
            self.step_aside(str(error))
            return
        self._auto.optimizers_built({} if done else _settings_of(state), restored=False)
        self._move_to(done, done)
        sequence.points.adopt({"training": self._standing.id}, strategy, context.rank)
        sequence.points.save_initial(None)

    def _move_to(self, done: int, job_step: int) -> None:
        self._sequence.step = counter_of(self._context).skip_to(job_step)
        self._offset, self._done = self._sequence.step - done, done

    def _resume(self, saved: Saved, build: Callable[[], Parts]) -> None:
        sequence, context = self._sequence, self._context
        with self.restoring():
            if not self.active:
                raise CheckpointError("zrun's saving was switched off before it could restore")
            state, strategy = self._attach(build)
            self._auto.optimizers_built(_settings_of(state), restored=True)
            restored = sequence.points.restore({"training": self._standing.id}, None, strategy, context.rank)
        if restored is None or restored.run_state["step"] != saved.step:
            raise CheckpointError(
                f"zrun's state of step {saved.step} turned out to be unusable",
                hint="the next attempt resumes from the one before it",
            )
        self._generators = rng.capture()
        sequence.values = restored.run_state
        self._move_to(saved.step, restored.step)
        sequence.points.save_initial(restored)
        if (tracker := hooks.current()) is not None:
            tracker.resumed_elsewhere()
        if context.rank == 0:
            why = "" if self._reason == NEWEST else f", because {self._reason}"
            context.say(f"resuming from zrun's state of step {saved.step}{why}")

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Surround code without which the resume is wrong. An error ends the attempt, and the next avoids it."""
        try:
            yield
        except (ResumeRiskError, FrozenMissingError):  # these end the job, and keep the state
            raise
        except Exception as error:
            transient = (
                isinstance(error, CheckpointError) and error.code not in NOT_RESTORABLE and self._context.restored
            )
            if not transient and not _is_lost_peer(error):
                self.reject()
            raise CheckpointError(
                f"zrun could not restore its own state: {_describe(error)}",
                hint="the next attempt resumes from the newest state or checkpoint that is usable",
            ) from None  # the report would take the cause's code, which rules a restart out

    def from_rank_zero(self, value: Any) -> Any:
        """Share a restored JSON value that only rank 0 has saved. Collective."""
        return self._sequence.open().broadcast_from_rank_zero(value)

    def verify(self) -> None:
        """After a resume, check that the script's hooks for the start of training have left the state as restored."""
        verifier_of(self._context).check_restored(after_hooks=True)

    def reject(self) -> None:
        """Keep later attempts from restoring what earlier ones have saved."""
        if (tracker := hooks.current()) is not None:
            tracker.ledger.append(_REJECTED)

    def report_lost_state(self) -> None:
        """Call if training begins at step 0. Reports that zrun had saved more."""
        context = self._context
        had = context.settings.committed or _rejected_before() > 1 or self._sequence.cache.was_deleted
        if self.active and had and self._standing.continues and self._sequence.step == 0:
            context.report_risk(
                NOT_RESUMED,
                f"a restart began training at step 0, because zrun's state in {env.get(env.CHECKPOINT_DIR)} is "
                "missing or unusable",
                "Check that checkpoint.dir is mounted, and see the warnings of the previous attempt. zrun deletes its "
                "checkpoint when the job succeeds or the disk is full; to keep it, set checkpoint.keep.last=1.",
            )

    def restore_generators(self) -> None:
        """Undo the draws that the framework and its callbacks have made since `start` restored the generators."""
        generators, self._generators = self._generators, None
        if generators is not None:
            rng.apply(generators)

    # Steps

    def begin_step(self) -> None:
        """Call after the heartbeat shows the new step."""
        if self._stage is _Stage.RUNNING:
            with self.guard:
                self._sequence.points.begin_step(self._sequence.step + 1)

    def safe_point(
        self, step: int, position: dict[str, Any], *, framework_saved: bool = False, asked: StopKind | None = None
    ) -> None:
        """Take a snapshot, save or stop, as due. Only the first call for a step counts. Collective.

        Args:
            step: The framework's last completed step.
            position: JSON values that the loop needs before `start`. `epoch` is the number of completed epochs.
            framework_saved: The framework has saved this step. A snapshot of it keeps a restart from needing that.
            asked: This step's request, if a StopHandler of the integration has taken it.

        Raises:
            SystemExit: With code 0, after the save for a requested stop, unless the script handles the signal.

        """
        if self._advance(step, position) and self._holds_attributes():
            with self._together():
                points = self._sequence.points
                points.snapshot(last=False)
                if framework_saved:
                    points.snapshot_now(last=False)
                points.save_for_retry(self._has_room)
                asked = points.stops.on_step_end(self._sequence.step) if asked is None else asked
                if asked is StopKind.SAVE:
                    self._sequence.cache.requested(self._sequence.step)
                try:
                    points.save_or_stop(last=False, asked=asked, wanted=self._wants_checkpoint)
                finally:
                    if self._context.heartbeat is not None and self._context.heartbeat.has_flag(Flag.STOPPED_SAFE):
                        self._stage = _Stage.OFF  # the sequence stays taken until the rank has gone

    def _holds_attributes(self) -> bool:
        """Examine them after 1, 2, 4, ... steps, so that a loss is reported early even if snapshots are rare."""
        assert self._attribute_state is not None
        self._steps += 1
        if self._steps.bit_count() == 1:
            with suppress(CheckpointError):
                self._attribute_state.state_dict()
        if (reason := self._attribute_state.unsavable_reason) is not None:
            self._context.warn(_notice(reason))
            self._switch_off()
        return reason is None

    def _wants_checkpoint(self) -> bool:
        """A timed checkpoint is due. Collective."""
        before, self._due_at = self._due_at, self._done
        admitted = self._sequence.cache.admits(covered=lambda: self._auto.newest_step() > before)
        return not any(self._sequence.open().largest([not admitted]))

    def _has_room(self) -> bool:
        """Whether no rank has found the disk full. Collective."""
        return not any(self._sequence.open().largest([self._sequence.cache.was_full]))

    def _advance(self, step: int, position: dict[str, Any]) -> bool:
        if self._stage is not _Stage.RUNNING or step <= self._done:
            return False
        sequence, self._done = self._sequence, step
        sequence.step = step + self._offset
        sequence.values = {
            "training": self._standing.id,
            "attempt": self._context.attempt,
            "step": step,
            "position": position,
        }
        return True

    def interrupted(self) -> bool:
        """Whether a stop was requested, so that a loop that has ended early may not be finished. Collective."""
        if self.active and (heartbeat := self._context.heartbeat) is not None:
            with self._together():
                asked = self._sequence.points.stops.requested() or heartbeat.has_flag(Flag.TERM_SEEN)
                return any(self._sequence.open().largest([asked]))
        return False

    def finish(self, step: int, position: dict[str, Any]) -> None:
        """Take a last snapshot, so that a fault after the training does not repeat it. Collective."""
        advanced = self._advance(step, position)
        if self._stage is _Stage.RUNNING:
            with self._together():
                points = self._sequence.points
                if advanced:
                    points.checkpoints.finish()  # it may be reading the slot
                    points.snapshot(last=True)
                    points.snapshot_now(last=True)
                    points.save_for_retry(self._has_room)
                points.finish()
                if not self.interrupted() and self._context.rank == 0:  # after a stop, only the disk is left
                    with in_phase(self._context, Phase.SAVE):
                        self._sequence.cache.training_ended(framework_saved=self._auto.newest_step() >= step)
                self._release()

    def close(self) -> None:
        """The call is over. Lets go of the script's objects, and starts no collective: one rank may have raised."""
        started = self._stage is _Stage.RUNNING
        self._release()
        if started:
            room.make_room(sys.exc_info()[1])  # now, because the script may catch the error
            with suppress(Exception), in_phase(self._context, Phase.SAVE):
                self._sequence.points.leave()
        self._attribute_state = None
        if self._state is not None:
            self._state = None
            self._sequence.points.attach(TrainState())

    def _release(self) -> None:
        if self._stage is _Stage.RUNNING:
            self._sequence.use = _Use.FREE
            self._context.lower_flag(Flag.STOPS_AT_STEP)
        self._stage = _Stage.OFF

    # Failures

    def step_aside(self, reason: str) -> None:
        """Leave this training to the framework's checkpoints, with one notice. Call it on every rank."""
        if self.active and self._context.rank == 0:
            self._context.warn(_notice(reason))
        self.close()

    @contextmanager
    def _together(self) -> Iterator[None]:
        """Guard a collective. A lost peer gets no notice: it has given its own, or its failure ends the attempt."""
        with self.guard:
            try:
                yield
            except RuntimeError as error:
                if not _is_lost_peer(error):
                    raise
                self._switch_off()

    def _fail(self, warning: str) -> None:
        if self.active:
            self._context.warn(_notice(f"of an error {warning[warning.index('(') :]}"))
            self._switch_off()

    def _switch_off(self) -> None:
        consensus.disconnect()
        self.close()
        self._sequence.use = _Use.FAILED


def _settings_of(state: TrainState) -> dict[str, str]:
    return settings.of_groups(group for optimizer in state.optimizers.values() for group in optimizer.param_groups)


def _notice(reason: str) -> str:
    because = "because" if reason.startswith("of ") else "because of this:"
    return (
        f"zrun takes no snapshots of this training, and cannot save it at a stop, {because} {reason.rstrip('.')}. "
        "A restart resumes from the newest checkpoint that exists"
    )


def _describe(error: Exception) -> str:
    return str(error) if isinstance(error, CheckpointError) else f"{type(error).__name__}: {error}"


def _is_lost_peer(error: Exception) -> bool:
    return any(frame.f_globals is vars(consensus) for frame, _ in traceback.walk_tb(error.__traceback__))


def _group_size() -> int:
    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 1
