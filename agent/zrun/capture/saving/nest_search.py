"""Has the ranks agree on the *nest*: the loop that takes the training steps, together with the loops around it.

A RefusalError says that the script's loop cannot be resumed exactly, so that zrun does not save it.
"""

import weakref
from types import CodeType, FrameType
from typing import Any, Final

import torch.distributed as dist

from zrun.capture.refusal import RefusalError
from zrun.capture.script import finding
from zrun.capture.script.finding import LoopKey
from zrun.capture.script.nest import Nest
from zrun.capture.script.passes import Passes
from zrun.core.lazy_imports import has_imported_session
from zrun.state.components import ddp_buckets
from zrun.state.resume.state_sequence import StateSequence
from zrun.watch.objects.shards import is_sharded
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.optimizers import optimizer_steps_of
from zrun.watch.steps.training import StepSource, training_of

MAX_SEARCHED_STEPS: Final = 100


class NestSearch:
    """Notes the loops around each `backward()`, and looks among them for the nest after each optimizer step."""

    def __init__(self, rank: RankContext, passes: Passes) -> None:
        self.ddp_wrappers: weakref.WeakSet[Any] = weakref.WeakSet()
        """The script's DistributedDataParallel objects."""
        self.steps_before = 0
        """How many steps the script has taken before it entered the nest."""
        self._rank = rank
        self._training = training_of(rank)
        self._passes = passes
        self._around_backward: set[LoopKey] = set()
        """The loops that have enclosed a call of `backward()` since the last search for the nest."""

    def is_plain_loop(self) -> bool:
        """Return whether only the optimizers count the steps, and no Session or framework saves the training."""
        is_followed_otherwise = self._training.savers or self._training.saves_for_framework or has_imported_session()
        return self._training.source is StepSource.OPTIMIZERS and not is_followed_otherwise

    def before_backward(self, innermost: FrameType) -> None:
        self._around_backward |= finding.keys_of(finding.loops_around(innermost))
        # The order of DDP's buckets must be recorded from now on, although the saving begins only later.
        for wrapper in self.ddp_wrappers:
            ddp_buckets.record_early(wrapper)

    def after_step(self, innermost: FrameType) -> tuple[Nest, FrameType] | None:
        """Return the nest and the frame of its innermost loop, or None if this step is in no loop. Collective."""
        self._check_ranks_step_together()

        # A refusal is not raised at once, because the other ranks would wait for this one in `_agree_on`.
        nest_and_frame = None
        outcome: list[str] | str | None = None
        try:
            nest_and_frame = finding.find_nest(innermost, self._around_backward, self._reads_loader)
            if nest_and_frame is not None:
                nest, _ = nest_and_frame
                outcome = [level.place for level in nest.levels]  # the file and line of each loop
        except RefusalError as error:
            outcome = error.reason
        self._around_backward.clear()
        self._agree_on(outcome)

        if nest_and_frame is None:
            self.steps_before += 1
            if self.steps_before > MAX_SEARCHED_STEPS:
                raise RefusalError("no loop in the script's source encloses the optimizer's step")
        return nest_and_frame

    def _reads_loader(self, code: CodeType, lines: range) -> bool:
        return bool(self._passes.read_at(code, lines))

    def _agree_on(self, outcome: list[str] | str | None) -> None:
        """Raise RefusalError unless all ranks have the same loops. `outcome` lists them, or is a refusal's reason."""
        # `gather_distinct` returns each different answer, with the lowest rank that gave it.
        outcomes = [answer for answer, _ in self._rank.part(StateSequence).open().gather_distinct(outcome)]
        if reasons := [answer for answer in outcomes if isinstance(answer, str)]:
            raise RefusalError(reasons[0])
        if len(outcomes) > 1:
            raise RefusalError("the ranks train in different loops")

    def _check_ranks_step_together(self) -> None:
        """Raise RefusalError unless DDP or fully_shard keeps all ranks at the same step.

        The ranks meet after certain steps. That would hang a job in which one of them may take fewer.
        """
        world_size = self._rank.world_size
        if world_size == 1:
            return

        # A wrapper or a device mesh of only some ranks would not keep the other ranks in step.
        wrappers_of_all_ranks = [
            wrapper for wrapper in self.ddp_wrappers if dist.get_world_size(wrapper.process_group) == world_size
        ]
        if any(wrapper._join_config.enable for wrapper in wrappers_of_all_ranks):  # noqa: SLF001 - it has no public name
            raise RefusalError("the ranks may take different numbers of steps under Join")

        parameters = (
            parameter for group in optimizer_steps_of(self._rank).parameters_per_optimizer() for parameter in group
        )
        mesh_sizes = (parameter.device_mesh.size() for parameter in parameters if is_sharded(parameter))
        if not wrappers_of_all_ranks and world_size not in mesh_sizes:
            raise RefusalError("neither DDP nor fully_shard makes all ranks step together")
