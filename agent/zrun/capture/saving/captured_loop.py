"""Begins and ends the saving of a plain training loop, once zrun has found it in the script.

A restart must find the same loops, models and optimizers again. So with the first state, a *plan* that describes them
goes into the ledger. The plan gives each model and optimizer as a *route*: the way to it from a variable of the script,
such as `trainer.model`.

A RefusalError says that the loop cannot be resumed exactly.
"""

import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from types import FrameType
from typing import Any

from zrun.capture.refusal import RefusalError
from zrun.capture.saving import plan
from zrun.capture.saving.components import LoopComponents
from zrun.capture.saving.loop_state import LoopState
from zrun.capture.saving.plan import LoopPlan, Route
from zrun.capture.saving.prologue_watch import PrologueWatch
from zrun.capture.saving.routes import find_routes, follow
from zrun.capture.saving.saver import LoopSaver
from zrun.capture.script.frames import Scope
from zrun.capture.script.nest import Nest
from zrun.core import env
from zrun.core.errors import CheckpointError
from zrun.core.guard import Guard
from zrun.restart.script_saves.tracker import Tracker
from zrun.state.components import ddp_buckets
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.resume.state_sequence import StateSequence, Use
from zrun.state.saves.disk_policy import DiskPolicy
from zrun.watch.rank import script_handlers
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import training_of


class CapturedLoop:
    """Holds the script's models from `begin` to `release`. A resume calls `attach` and `begin_after_resume` instead.

    `nest` has the loop that takes the steps and those around it, and `state` saves the script's variables.
    Two savers work together: `self.saver`, the LoopSaver, decides when this loop is saved. `self._sequence.saver`
    writes the snapshots and checkpoints, and outlives the loop.
    """

    def __init__(self, rank: RankContext, tracker: Tracker, guard: Guard, nest: Nest, state: LoopState) -> None:
        self.nest = nest
        self.state = state
        self.components: LoopComponents | None = None
        """The models and optimizers."""
        self.saver: LoopSaver | None = None
        """Decides when to save. It exists while the loop is being saved."""
        self.prologue_write_watch: PrologueWatch | None = None
        """Warns if the start of an epoch, which a resume would run again, writes a file."""
        self._rank = rank
        self._tracker = tracker
        self._guard = guard
        self._training = training_of(rank)

    @property
    def _sequence(self) -> StateSequence:
        """The job's snapshots and checkpoints. Its `saver` writes them, and `open()` gives the ranks' collectives."""
        return self._rank.part(StateSequence)

    def begin(self, frame: FrameType, arguments: list[str], steps_before: int) -> LoopPlan:
        """Begin to save, at the top of the loop's body in `frame`, and return the plan. Collective.

        The plan's `training` is a random id. Every save carries it, which ties the save to this loop.
        """
        scopes = self.nest.scopes(frame, only_live=True)
        models, optimizers = self._agree_on_routes(scopes)
        components = self.attach(
            models=[follow(self.nest.own, scopes, route) for route in models],
            optimizers=[follow(self.nest.own, scopes, route) for route in optimizers],
        )
        self._check_optimizers_are_saved(components)

        planned = LoopPlan(
            training=self._sequence.open().broadcast_from_rank_zero(uuid.uuid4().hex),
            python=plan.python_version(),
            ranks=self._rank.world_size,
            arguments=plan.digest_arguments(arguments),
            models=models,
            optimizers=optimizers,
            steps_before=steps_before,
            **plan.describe_nest(self.nest),
        )

        # Each state records whether the set-up has loaded one of the script's own checkpoints.
        self.state.read_checkpoint = self._tracker.resumption.has_resumed()
        loop_saver = self._take_baseline()
        self._continue_from_live_state(planned.training, components)
        loop_saver.on_first_state = partial(self.record_plan, planned)
        loop_saver.start(components, planned.training)
        return planned

    def _check_optimizers_are_saved(self, components: LoopComponents) -> None:
        """Note a refusal if an optimizer that has stepped is not among the objects that the components save."""
        saved_ids = set(map(id, components.saved_objects_by_name().values()))
        stepping = optimizer_steps_of(self._rank).once_per_step_optimizers()
        # An optimizer without `param_groups` of its own only forwards to another, and need not be saved.
        if any(id(optimizer) not in saved_ids and "param_groups" in vars(optimizer) for optimizer in stepping):
            # `_take_baseline`, below, raises this refusal on all ranks together.
            self.state.refusal = RefusalError("no variable leads to the optimizer")

    def _continue_from_live_state(self, training_id: str, components: LoopComponents) -> None:
        """Start the job's schedule of saves at the current step, without restoring anything."""
        self._sequence.continue_after(self._training.step)
        self._sequence.saver.adopt({"training": training_id}, components.strategy, self._rank.rank)
        self._sequence.saver.save_initial(restored=None)

    def _agree_on_routes(self, scopes: list[Scope]) -> tuple[list[Route], list[Route]]:
        """Return the routes to the models that all ranks have, and those to the optimizers."""
        ranks = self._sequence.open()
        # Each rank finds a pair, (routes to models, routes to optimizers). `all_routes` has each different pair once.
        all_routes = [routes for routes, _ in ranks.gather_distinct(find_routes(self.nest.own, scopes))]
        models, optimizers = all_routes[0]
        # A model that only some ranks have, such as an average on rank 0, is left to be treated like other variables.
        models = [route for route in models if all(route in other_models for other_models, _ in all_routes)]
        if not optimizers or any(other_optimizers != optimizers for _, other_optimizers in all_routes):
            raise RefusalError("the variables do not lead to the same optimizers on every rank")
        return models, optimizers

    def attach(self, models: list[Any], optimizers: list[Any]) -> LoopComponents:
        """Give the models and optimizers to the job's saver. Raises RefusalError on every rank if any cannot."""
        problem = None
        try:
            self.components = LoopComponents(self._rank, models, optimizers, self.state)
        except CheckpointError as error:
            problem = str(error)
        finally:
            # zrun has recorded the order of DDP's gradient buckets in advance, and the components have taken what they
            # need of that. Drop the other records.
            ddp_buckets.forget_early()

        if problems := self._sequence.open().gather_errors(problem):
            raise RefusalError(next(iter(problems.values())))
        assert self.components is not None
        self.state.held = self.components.saved_objects_by_name
        self._sequence.saver.attach(self.components)
        return self.components

    def _take_baseline(self) -> LoopSaver:
        """Create the saver, and look at the variables once, so that later saves can tell what training changes."""
        loop_saver = LoopSaver(self._rank, self._tracker, self.state, self._guard)
        self.saver = loop_saver
        self.prologue_write_watch = PrologueWatch(self._tracker, self.nest)
        self.state.try_to_take()  # sets `state.refusal` if a variable cannot be saved
        self.state.leave_safe_point()  # drops what was taken, because the baseline itself is never saved
        loop_saver.agree_on_refusal()  # raises on all ranks if any has a refusal
        return loop_saver

    def record_plan(self, planned: LoopPlan) -> None:
        """Write the plan to the ledger. Each node has its own, so one rank on each node does that."""
        if env.of_rank("LOCAL_RANK", "0") == "0":
            self._tracker.ledger.append(plan.PLANNED, plan=asdict(planned))

    def begin_after_resume(self, training_id: str, values: Mapping[str, Any], restored: Progress | None) -> None:
        """Continue the saves after the `restored` state, with which these `values` were stored. Collective."""
        assert self.components is not None
        loop_saver = self._take_baseline()
        self._sequence.values = dict(values)
        self._sequence.continue_after(values["step"])
        self._sequence.saver.save_initial(restored)
        loop_saver.start(self.components, training_id)

    def release(self, *, failed: bool) -> None:
        """Stop saving, and let go of the script's objects, whose memory it may need. This starts no collective."""
        if self.prologue_write_watch is not None:
            self.prologue_write_watch.end()
        loop_saver = self.saver
        self.saver = None
        if self.components is None:
            return

        sequence = self._sequence
        if loop_saver is not None:
            self._training.remove_saver(loop_saver)
        with suppress(Exception):  # another rank may be gone
            if failed:
                sequence.saver.leave()  # gives the save in progress only a short time
            else:
                self._finish_saves()

        # Empty objects replace all that refers to the script's models.
        sequence.saver.attach(TrainState())
        sequence.saver.policy = DiskPolicy()
        sequence.use = Use.TAKEN  # no later training may save over the loop's states
        self.state.held = dict  # a function that returns no objects
        self.state.leave_safe_point()
        self.components = None

    def _finish_saves(self) -> None:
        """Wait for the save in progress. If the loop is complete, have its checkpoints deleted once the job succeeds.

        A loop that ends for a stop, or through the script's SIGTERM handler, is not complete and may be resumed.
        """
        self._sequence.saver.finish()
        if self._rank.rank != 0:
            return
        was_interrupted = self._training.stop_handler.requested() or script_handlers.script_owns_exit(self._rank)
        if not was_interrupted:
            self._sequence.cache.training_ended(framework_saved=False)
