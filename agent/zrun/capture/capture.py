"""Saves and resumes one rank's plain training loop, by connecting this package to the rank's hooks and Training.

The *nest* is the *step loop*, which takes the training steps, together with the loops around it. A *pass* is one
iteration of a loop. The state can be taken only at the top of a pass of the step loop, the *safe point*. No hook runs
there, so a line trace leads to it.

A first attempt goes through these methods:

    _before_backward   notes which loops enclose `backward()`
    _step_counted      after the optimizer's step: finds the nest (`_search`), and starts a trace if a save is due
    _arrived           at the safe point: begins to save (`_adopt`, once), and ends the step, in which the savers act
    _leave             when the script leaves the nest: releases the script's objects

In a restart, a Reentry first leads the script back to the saved pass. On the way it calls `choose_state`, `load`,
`settle` and `resumed`, in this order. From then on, the steps go as above.

A loop that cannot be resumed exactly is *refused* with a RefusalError, and the script then resumes in its own way.
Refusals and the *plan*, which tells a restart where the loops are, go into the *ledger*, a record that later attempts
read. The `Tracker` follows the script's file operations and its own checkpoints.
"""

import gc
import sys
import threading
import uuid
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict
from enum import Enum, auto
from types import FrameType
from typing import Any, Final, NoReturn

import torch.distributed as dist

from zrun.capture import refusal
from zrun.capture.refusal import RefusalError
from zrun.capture.resuming import choice, exits
from zrun.capture.resuming.changed_files import ChangedFiles
from zrun.capture.resuming.files import PrologueWatch
from zrun.capture.resuming.reentry import Reentry
from zrun.capture.saving import plan
from zrun.capture.saving.components import LoopComponents, find_routes, follow
from zrun.capture.saving.logs import Logs
from zrun.capture.saving.loop_state import LoopState
from zrun.capture.saving.plan import LoopPlan
from zrun.capture.saving.repeated_steps import LoopSteps
from zrun.capture.saving.saver import LoopSaver
from zrun.capture.script import finding
from zrun.capture.script.finding import LoopKey
from zrun.capture.script.nest import Nest
from zrun.capture.script.passes import Passes
from zrun.capture.script.tracer import Feeders, Tracer
from zrun.core import env
from zrun.core.diagnosis.error_codes import NOT_RESTORABLE
from zrun.core.errors import CheckpointError
from zrun.core.hooks import dynamo
from zrun.core.hooks.patches import acquire
from zrun.formats.step_records import Part
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify.verification import verifier_of
from zrun.state.audit.exemptions import Exemptions
from zrun.state.components import ddp_buckets
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.resume.state_sequence import StateSequence, Use
from zrun.state.saves.state_saver import DiskPolicy
from zrun.state.tensors.reader import FrozenMissingError
from zrun.watch.guard import Guard, summarize
from zrun.watch.objects.shards import is_sharded
from zrun.watch.rank import consensus, sigterm
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of

_SESSION: Final = "zrun.state.session.session"
_MAX_SEARCHED_STEPS: Final = 100
_NOT_CAPTURED: Final = "zrun does not save this loop"


class _CaptureStage(Enum):
    """Where a Capture is. It only moves down this list, except that a resume that finds no state searches."""

    REENTERING = auto()
    """A restarted script is on its way back to the saved pass."""
    SEARCHING = auto()
    """The nest is not known yet, and is searched for at each step."""
    FOUND = auto()
    """The nest is known, and its first safe point is yet to come."""
    SAVING = auto()
    LEFT = auto()
    """The script has left the nest. Its states stay valid unless it trains on."""
    OFF = auto()


class Capture:
    """The source of safe points for one rank's plain loop. The optimizer hooks go on counting its steps.

    While the job is healthy, a refusal or an error only switches the saving off. It holds the script's models only
    while the script is inside the nest, because the script may need their memory afterwards.
    """

    def __init__(self, rank: RankContext, tracker: Tracker, logs: Logs, files: ChangedFiles, start: plan.Start) -> None:
        self.rank = rank
        self.tracker = tracker
        self.logs = logs
        self.files = files
        self.passes = Passes(rank)
        self.reentry: Reentry | None = None

        self._start = start
        self._training = training_of(rank)
        self._guard = Guard.calling(self._fail)
        """Passes an exception in its `with` block to `_fail`, so that the script does not see it."""
        self._tracer = Tracer(self._arrived, self._raised)

        self._stage = _CaptureStage.SEARCHING
        self._plan: LoopPlan | None = None
        self._nest: Nest | None = None
        self._state: LoopState | None = None
        self._saver: LoopSaver | None = None
        self._prologue: PrologueWatch | None = None
        """Warns if the start of an epoch, which a resume would run again, writes a file."""
        self._components: LoopComponents | None = None

        self._saved: Mapping[str, Any] = {}
        """The "training" id, "attempt", "step" and "position" of the state from which this attempt resumes."""
        self._restored: Progress | None = None
        self._repeats: LoopSteps | None = None
        """Compares the first steps after a resume with the earlier attempt. It is None at other times."""
        self._has_checkpoint = False
        """Whether the script has a checkpoint of its own, so that a refused resume would not begin at step 1."""

        self._around_backward: set[LoopKey] = set()
        """The loops that have enclosed a call of `backward()` since the last search for the nest."""
        self._wrappers: weakref.WeakSet[Any] = weakref.WeakSet()
        """The script's DistributedDataParallel objects."""
        self._steps_before = 0
        """How many steps the script has taken before it entered the nest."""
        self._knows_of_debugger = False

        if start.plan is not None and start.nest is not None:
            self._stage = _CaptureStage.REENTERING
            self._plan = start.plan
            self._use_nest(start.nest)
            self.reentry = Reentry(self, start.plan, start.nest, self._loop_state)

    def install(self) -> None:
        """Attach the hooks and listeners. Raises RefusalError if a hook is off."""
        patches = acquire("loop-capture")
        loader_patches = acquire("loop-passes")
        if patches is None or loader_patches is None:
            raise RefusalError("a hook that it needs is off")
        patches.around("autograd.backward", self._backward)
        patches.around("optim.Optimizer.__init__", self._create_optimizer)
        patches.around("nn.parallel.DistributedDataParallel.__init__", self._create_wrapper)
        self.passes.install(loader_patches)
        self.rank.step_listeners.append(self._step_counted)
        self._training.update_listeners.append(self._before_update)
        self.rank.step_pollers.append(self._poll)
        gc.callbacks.append(self._on_garbage_collection)

    @property
    def _sequence(self) -> StateSequence:
        """The job's series of snapshots and checkpoints.

        Its `saver`, the StateSaver, writes and loads the states, whereas `self._saver` decides when to save.
        Its `open()` returns the collectives among the ranks.
        """
        return self.rank.part(StateSequence)

    @property
    def _loop_state(self) -> LoopState:
        assert self._state is not None
        return self._state

    @property
    def _loops(self) -> Nest:
        assert self._nest is not None
        return self._nest

    def _use_nest(self, nest: Nest) -> None:
        self._nest = nest
        self._state = LoopState(nest, self.passes, self.logs, self._start.environment)

    # The hooks

    def _create_wrapper(self, original: Callable[..., None], wrapper: Any, /, *args: Any, **kwargs: Any) -> None:
        original(wrapper, *args, **kwargs)
        self._wrappers.add(wrapper)

    def _create_optimizer(self, original: Callable[..., None], optimizer: Any, /, *args: Any, **kwargs: Any) -> None:
        if self._stage is _CaptureStage.SAVING and self._training.in_training_thread():
            self._check_still_inside()
            if self._stage is _CaptureStage.SAVING:
                line = self._loops.own.frames(sys._getframe())[-1].f_lineno  # noqa: SLF001 - documented
                self._fail(RefusalError(f"line {line} creates another optimizer during the training"))
        original(optimizer, *args, **kwargs)

    def _backward(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._stage is not _CaptureStage.OFF and self._training.in_training_thread():
            with self._guard:
                self._before_backward()
        return original(*args, **kwargs)

    def _before_backward(self) -> None:
        if self._tracer.was_displaced:
            raise RuntimeError("another trace function has replaced zrun's")
        if self._stage is _CaptureStage.SEARCHING and self._is_plain_loop():
            self._around_backward |= finding.keys_of(finding.loops_around(sys._getframe()))  # noqa: SLF001 - documented
            # The order of DDP's buckets must be recorded from now on, although the saving begins only later.
            for wrapper in self._wrappers:
                ddp_buckets.record_early(wrapper)

    def _before_update(self, _optimizer: object) -> None:
        """Refuse a resume in which the script updates its weights too early."""
        if self._stage is not _CaptureStage.REENTERING or self.reentry is None or self._plan is None:
            return
        # The set-up may take as many steps as it did in the first attempt. Inside the nest, it may take none.
        if self.reentry.has_begun or self._training.step >= self._plan.steps_before:
            self.refuse(RefusalError("the script trains before it has come to the saved pass of its loop"))

    def _step_counted(self, step: int) -> None:
        if self._stage in {_CaptureStage.OFF, _CaptureStage.REENTERING} or self._training.has_stopped:
            return
        leaves_step_open = True
        with self._guard:
            if self._repeats is not None and self._stage is _CaptureStage.SAVING:
                self._check_repeated_step(self._repeats, step)
            leaves_step_open = self._trace_if_due(sys._getframe())  # noqa: SLF001 - documented
        if not leaves_step_open:
            self._end_step()

    def _trace_if_due(self, innermost: FrameType) -> bool:
        """Start the trace to the safe point, if a save is due. Return whether the caller must leave the step open.

        no nest is known yet, or the capture is off    True: there is no saver to call
        a trace begins, or is still under way          True: `_arrived` will end the step
        no save is due, or some rank cannot trace      False: the caller ends the step now
        """
        if self._stage is _CaptureStage.SEARCHING:
            self._search(innermost)
        if self._stage in {_CaptureStage.SEARCHING, _CaptureStage.OFF}:
            return True
        if self._stage is _CaptureStage.LEFT or not self._is_inside(innermost):
            raise RefusalError(f"the script trains outside the loop at {self._loops.levels[0].place} too")

        if self._prologue is not None:
            self._prologue.report()
        # Before the first safe point there is no saver, and a trace is needed to create it.
        is_due = self._saver is None or self._saver.is_due()
        if self._tracer.is_armed or not is_due:
            return self._tracer.is_armed

        frame = self._loops.step_frame(innermost)
        if sys.gettrace() is not None and not self._knows_of_debugger:
            self._knows_of_debugger = True
            self.rank.warn(f"{_NOT_CAPTURED} while a debugger or another trace function is set")
        if not self.on_all_ranks(frame is not None and sys.gettrace() is None) or frame is None:
            return False
        self._tracer.arm(frame, self._loops.levels[-1].loop)
        return True

    def _arrived(self, frame: FrameType | None, feeders: Feeders | None) -> None:
        """End the step where the trace has ended. Both arguments are None if the step loop is over."""
        with self._guard:
            can_save = frame is not None and feeders is not None and self._loop_state.reach(frame, feeders)
            if self._saver is not None:
                self._saver.arrive(can_save=can_save)
            elif self.on_all_ranks(can_save) and frame is not None:
                self._adopt(frame)
            elif self._training.step > self._steps_before + _MAX_SEARCHED_STEPS:
                raise RefusalError(f"the loop at {self._loops.levels[-1].place} always ends after one step")
        self._end_step()

    def _raised(self) -> None:
        """Stop saving, because an exception has left the step loop.

        The other ranks may be anywhere, so this one must not wait for them, nor they for it.
        """
        consensus.disconnect()
        self._leave(failed=True)

    def _end_step(self) -> None:
        """Let the savers act, and then release the frame and the state that were held for this step."""
        try:
            if self._stage is _CaptureStage.SAVING:
                self._training.end_step()
        finally:
            if self._saver is not None:
                if self._loop_state.was_taken:
                    self.files.state_taken()
                self._saver.depart()
            elif self._state is not None:
                self._state.leave()

    def on_all_ranks(self, own: bool) -> bool:
        return not self._sequence.open().on_any_rank(not own)

    # Finding the loop

    def _is_plain_loop(self) -> bool:
        """Return whether only the optimizers count the steps, and no Session or framework saves the training."""
        is_followed_otherwise = self._training.savers or self._training.saves_for_framework or _SESSION in sys.modules
        return self._training.source is StepSource.OPTIMIZERS and not is_followed_otherwise

    def _search(self, innermost: FrameType) -> None:
        """Look for the nest around this step. All ranks must find the same one. Collective."""
        if not self._is_plain_loop():
            self._switch_off()
            return
        self._check_ranks_step_together()

        nest_and_frame = None
        outcome: Any = None  # the places of the loops, or the reason for a refusal
        try:
            nest_and_frame = finding.find_nest(
                innermost, self._around_backward, lambda code, lines: bool(self.passes.read_at(code, lines))
            )
            if nest_and_frame is not None:
                nest, _ = nest_and_frame
                outcome = [level.place for level in nest.levels]
        except RefusalError as error:
            outcome = error.reason
        self._around_backward.clear()

        # `distinct` returns each different answer, with the lowest rank that gave it.
        outcomes = [answer for answer, _ in self._sequence.open().distinct(outcome)]
        if reasons := [answer for answer in outcomes if isinstance(answer, str)]:
            raise RefusalError(reasons[0])
        if len(outcomes) > 1:
            raise RefusalError("the ranks train in different loops")

        if nest_and_frame is None:
            self._steps_before += 1
            if self._steps_before > _MAX_SEARCHED_STEPS:
                raise RefusalError("no loop in the script's source encloses the optimizer's step")
            return

        nest, step_frame = nest_and_frame
        self._use_nest(nest)
        nest.bind(step_frame, self._on_nest_left)
        self._stage = _CaptureStage.FOUND

    def _check_ranks_step_together(self) -> None:
        """Raise RefusalError unless DDP or fully_shard keeps all ranks at the same step.

        The ranks meet after certain steps. That would hang a job in which one of them may take fewer.
        """
        size = self.rank.world_size
        if size == 1:
            return
        wrappers = [wrapper for wrapper in self._wrappers if dist.get_world_size(wrapper.process_group) == size]
        if any(wrapper._join_config.enable for wrapper in wrappers):  # noqa: SLF001 - it has no public name
            raise RefusalError("the ranks may take different numbers of steps under Join")
        trained = (parameter for group in optimizer_steps_of(self.rank).optimized() for parameter in group)
        mesh_sizes = (parameter.device_mesh.size() for parameter in trained if is_sharded(parameter))
        if not wrappers and size not in mesh_sizes:
            raise RefusalError("neither DDP nor fully_shard makes all ranks step together")

    def _adopt(self, frame: FrameType) -> None:
        """Begin to save, at the first safe point: choose the models, make the plan, and start both savers."""
        loops = self._loops
        ranks = self._sequence.open()

        # A route leads from a variable to a model or optimizer. Only the models that all ranks have are chosen.
        scopes = loops.scopes(frame, only_live=True)
        all_routes = [routes for routes, _ in ranks.distinct(find_routes(loops.own, scopes))]
        models, optimizers = all_routes[0]
        models = [route for route in models if all(route in other_models for other_models, _ in all_routes)]
        if not optimizers or any(other_optimizers != optimizers for _, other_optimizers in all_routes):
            raise RefusalError("the variables do not lead to the same optimizers on every rank")

        components = self._attach(
            models=[follow(loops.own, scopes, route) for route in models],
            optimizers=[follow(loops.own, scopes, route) for route in optimizers],
        )
        # Every optimizer that has stepped must be among the objects that the components save.
        saved_ids = set(map(id, components.held().values()))
        stepping = optimizer_steps_of(self.rank).stepping()
        if any(id(optimizer) not in saved_ids and "param_groups" in vars(optimizer) for optimizer in stepping):
            # `_take_baseline`, below, raises this refusal on all ranks together.
            self._loop_state.refusal = RefusalError("no variable leads to the optimizer")

        self._plan = LoopPlan(
            training=ranks.broadcast_from_rank_zero(uuid.uuid4().hex),
            python=plan.python_version(),
            ranks=self.rank.world_size,
            arguments=plan.digest_arguments(self._start.arguments),
            models=models,
            optimizers=optimizers,
            steps_before=self._steps_before,
            **plan.describe_nest(loops),
        )

        self._loop_state.read_checkpoint = self.tracker.resumption.has_resumed()
        saver = self._take_baseline()
        # The series of saves starts from the live state. None says that nothing was restored.
        self._sequence.continue_after(self._training.step)
        self._sequence.saver.adopt({"training": self._plan.training}, components.strategy, self.rank.rank)
        self._sequence.saver.save_initial(None)
        saver.on_first_state = self._record_plan
        saver.start(components, self._plan.training)
        self.files.begin(self._plan.training)
        self._stage = _CaptureStage.SAVING

    def _attach(self, models: list[Any], optimizers: list[Any]) -> LoopComponents:
        """Give the models and optimizers to the job's saver. Raises RefusalError on every rank if any cannot."""
        problem = None
        try:
            self._components = LoopComponents(self.rank, models, optimizers, self._state)
        except CheckpointError as error:
            problem = str(error)
        finally:
            ddp_buckets.forget_early()
        if problems := self._sequence.open().problems(problem):
            raise RefusalError(next(iter(problems.values())))
        assert self._components is not None
        self._loop_state.held = self._components.held
        self._sequence.saver.attach(self._components)
        return self._components

    def _take_baseline(self) -> LoopSaver:
        """Create the saver, and survey the variables once, so that later surveys can tell what training changes."""
        saver = LoopSaver(self.rank, self.tracker, self._loop_state, self._guard)
        self._saver = saver
        self._prologue = PrologueWatch(self.tracker, self._loops)
        self._loop_state.try_to_take()
        self._loop_state.leave()
        saver.agree_on_refusal()
        return saver

    def _record_plan(self) -> None:
        if self._plan is not None and env.of_rank("LOCAL_RANK", "0") == "0":
            self.tracker.ledger.append(plan.PLANNED, plan=asdict(self._plan))

    # Resuming, for the Reentry

    def choose_state(self, planned: LoopPlan) -> Mapping[str, Any] | None:
        """Return the values of the state to resume from, or None if the script runs on without one. Collective."""
        try:
            planned.check_ranks(self.rank.world_size)
        except RefusalError as changed:
            self.refuse(changed)

        # The newest state counts only if it bears the id of this plan's training.
        ranks = self._sequence.open()
        newest = self._sequence.newest
        newest_values = newest.run_state if newest is not None else {}
        state = newest_values if newest_values.get("training") == planned.training else None

        # `reason` says why zrun's state is not to be used. It is None if the resume may go ahead.
        decision = choice.weigh_own_checkpoint(self.tracker, state) if self.rank.rank == 0 else None
        reason, needs_restart = ranks.broadcast_from_rank_zero(decision)
        if reason is None:
            self._has_checkpoint = ranks.on_any_rank(self.rank.rank == 0 and choice.has_own_checkpoint(self.tracker))
            self._saved = newest_values
            return newest_values

        declined = RefusalError(reason, lasting=False)
        if needs_restart:
            self.refuse(declined)
        refusal.record(declined)
        if self.rank.rank == 0:
            self.rank.say(f"the loop does not resume from zrun's state, because {reason}")
        self._stage = _CaptureStage.SEARCHING
        return None

    def load(self, models: list[Any], optimizers: list[Any]) -> LoopComponents:
        """Load the chosen state into the script's models and optimizers. Collective."""
        assert self._plan is not None
        components = self._attach(models, optimizers)
        saver = self._sequence.saver
        try:
            # The state must be this training's. No total of steps is given, and the rank serves as the data rank.
            restored = saver.restore({"training": self._plan.training}, None, components.strategy, self.rank.rank)
        except CheckpointError as error:
            if error.code in NOT_RESTORABLE and not isinstance(error, FrozenMissingError):
                raise RefusalError(f"the models or optimizers are not as they were saved ({error})") from None
            raise
        if restored is None or restored.run_state["step"] != self._saved["step"]:
            raise CheckpointError(
                f"zrun's state of step {self._saved['step']} turned out to be unusable",
                hint="the next attempt resumes from the one before it",
            )
        self._restored = restored
        # The tracker now puts back those of the script's saves that the set-up has removed.
        self.tracker.resumed_elsewhere()
        return components

    def settle(self, differences: Mapping[Part, str]) -> bool:
        """Return whether the resume is exact on all ranks. If it is not, refuse it or report a risk. Collective."""
        of_ranks = self._sequence.open().distinct(differences)
        # In reverse, so that the lowest rank's reason for each part remains.
        reasons = {Part(part): reason for of_rank, _ in reversed(of_ranks) for part, reason in of_rank.items()}
        if not reasons:
            return True
        try:
            risk = choice.weigh_differences(reasons, has_checkpoint=self._has_checkpoint)
        except RefusalError as declined:
            self.refuse(declined)
        risk.report(self.rank)
        return False

    def resumed(self, frame: FrameType, feeders: Feeders, *, is_exact: bool) -> None:
        """Begin to save again, now that the script is at the top of the saved pass. Collective."""
        assert self._plan is not None
        assert self._components is not None
        step = self._saved["step"]
        self._loops.bind(frame, self._on_nest_left)
        self._loop_state.reach(frame, feeders)
        saver = self._take_baseline()

        self._sequence.values = dict(self._saved)
        self._sequence.continue_after(step)
        self._sequence.saver.save_initial(self._restored)
        saver.start(self._components, self._plan.training)

        self.files.begin(self._plan.training)
        self.files.resume(step, self.refuse, Exemptions().covers)
        with self.tracker.paused():
            self._record_plan()
            if is_exact:
                on_device = any(not parameter.is_cpu for parameter in self._components.parameters().values())
                self._repeats = LoopSteps(self.rank, step, self._saved["attempt"], on_device=on_device)
                verifier_of(self.rank).repeats = self._repeats

        self._stage = _CaptureStage.SAVING
        self._training.begin_step(step + 1)
        if self.rank.rank == 0:
            self.rank.say(f"resuming the loop at {self._loops.levels[-1].place} from zrun's state of step {step}")

    def _check_repeated_step(self, repeats: LoopSteps, step: int) -> None:
        """Act on the comparison of a repeated step with the earlier attempt.

        This is collective, because one rank's other random numbers change the weights of all.
        """
        if not self.settle(repeats.differences):
            self._repeats = None
            verifier_of(self.rank).repeats = None
        elif step >= repeats.last_step:
            self._repeats = None
            if repeats.agreed and self.rank.rank == 0:
                steps = "1 repeated step" if repeats.agreed == 1 else f"{repeats.agreed} repeated steps"
                self.rank.say(f"the loop's variables and {steps} agree with the earlier attempt")

    def refuse(self, declined: RefusalError) -> NoReturn:
        exits.refuse_resume(self.rank, declined)

    # Ending

    def _poll(self, at_boundary: bool) -> None:
        """Between steps, notice that the script has left the nest. Otherwise, check that a stop is not overdue."""
        if self._stage is not _CaptureStage.SAVING:
            return
        if at_boundary:
            if self._training.in_training_thread():
                self._check_still_inside()
        elif self._training.stops.requested():
            innermost = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001 - documented
            self._training.give_up_stop_if_late(in_loop=self._is_inside(innermost))

    @dynamo.skipped
    def _on_garbage_collection(self, phase: str, _details: object) -> None:
        """Release the script's objects before its own garbage collection, if it has left the nest.

        A script that calls gc.collect() after its loop may count on its models being freed.
        """
        if phase == "start" and self._stage is _CaptureStage.SAVING:
            caller = sys._getframe().f_back  # noqa: SLF001 - documented
            if caller is not None and "collect" in caller.f_code.co_names and self._training.in_training_thread():
                self._check_still_inside()

    def _is_inside(self, innermost: FrameType | None) -> bool:
        """Return whether the stack that ends in `innermost` is inside the nest.

        The nest recognizes its frame by a marker in `f_trace`, which the tracer displaces while it is armed. The tracer
        is asked twice, because a trace may begin or end meanwhile if the caller is another thread.
        """
        return self._tracer.is_armed or self._loops.is_running(innermost) or self._tracer.is_armed

    def _check_still_inside(self) -> None:
        if not self._is_inside(sys._getframe()):  # noqa: SLF001 - documented
            self._on_nest_left()

    def _on_nest_left(self) -> None:
        """The script has left the nest. If another thread was the last to hold its frame, a poller notices that."""
        if self._training.in_training_thread():
            self._leave(failed=isinstance(sys.exc_info()[1], Exception))

    def _leave(self, *, failed: bool) -> None:
        if self._stage in {_CaptureStage.FOUND, _CaptureStage.SAVING}:
            self._stage = _CaptureStage.LEFT
            self._release(failed=failed)

    def script_ended(self, error: BaseException | None) -> None:
        if self.rank.child:
            return
        if self._stage is _CaptureStage.REENTERING and self.reentry is not None:
            exits.end_before_resume(self.rank, error, has_begun=self.reentry.has_begun)
        if (declined := self.files.explain(error)) is not None:
            self.refuse(declined)
        self._leave(failed=isinstance(error, Exception))
        gc.callbacks.remove(self._on_garbage_collection)

    def _release(self, *, failed: bool) -> None:
        """Let go of the script's objects. This starts no collective."""
        self._tracer.disarm()
        self.passes.is_on = False
        if self._prologue is not None:
            self._prologue.end()
        ddp_buckets.forget_early()

        saver = self._saver
        self._saver = None
        if self._components is None:
            return

        sequence = self._sequence
        if saver is not None:
            self._training.remove_saver(saver)
        with suppress(Exception):  # another rank may be gone
            if failed:
                sequence.saver.leave()
            else:
                sequence.saver.finish()
                if self.rank.rank == 0 and not (self._training.stops.requested() or sigterm.handed_over(self.rank)):
                    # zrun's checkpoints are marked for deletion, which happens once the job has succeeded.
                    sequence.cache.training_ended(framework_saved=False)

        # Empty objects replace all that refers to the script's models.
        sequence.saver.attach(TrainState())
        sequence.saver.policy = DiskPolicy()
        sequence.use = Use.TAKEN  # no later training may save over the loop's states
        self._loop_state.held = dict
        self._loop_state.leave()
        self._components = None

    def _switch_off(self) -> None:
        self._stage = _CaptureStage.OFF
        self.files.end()
        self._release(failed=False)

    def _fail(self, error: Exception) -> None:
        """Stop saving after an error. Only a refusal also makes the earlier states invalid."""
        if self._stage is _CaptureStage.OFF:
            return
        if isinstance(error, RefusalError):
            self._switch_off()
            refusal.record(error)
            consensus.disconnect()  # a rank that has not refused must not wait for this one
            refusal.report(self.rank, _NOT_CAPTURED, error)
            return
        consensus.disconnect()
        self._switch_off()
        if not consensus.is_lost_peer(error):
            self.rank.warn(f"{_NOT_CAPTURED} from now on, because of an error ({summarize(error)})")
