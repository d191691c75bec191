"""The saver that has a framework write its own checkpoint after zrun's, so that the user can go on without zrun."""

from collections.abc import Callable

from zrun.core.ipc.heartbeat import StopKind
from zrun.restart.saves.adapter_calls import save_extra
from zrun.restart.saves.save_adapter import SaveAdapter
from zrun.restart.script_saves.announcements.message import announce
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.saver import Saver, SaveStatus
from zrun.watch.steps.training import training_of


class ExtraSaver(Saver):
    """Has the framework write a checkpoint when a stop or a save is requested.

    `after` is the saver of zrun's own state, which runs first. This one borrows its error guard and its connections to
    the other ranks. zrun's state already serves the request, so a failure here is only a warning.
    """

    acts_unasked = False  # it makes no periodic saves

    def __init__(self, rank: RankContext, make_adapter: Callable[[], SaveAdapter], *, after: Saver) -> None:
        self.step: int | None = None
        """The completed step as the framework counts it, or None if the framework has already saved that step.

        ManagedTraining sets this before each safe point.
        """
        self.guard = after.guard
        self._rank = rank
        self._make_adapter = make_adapter
        self._state_saver = after

    def save(self, request: StopKind, *, last: bool) -> SaveStatus:  # noqa: ARG002 - the last step has no request
        rank = self._rank
        step = self.step
        if request is StopKind.NONE or step is None:
            return SaveStatus.NOT_SAVED
        adapter = self._make_adapter()
        # The framework's save needs every rank, so all skip it if one cannot take part.
        if self.on_any_rank(not adapter.enabled):
            return SaveStatus.NOT_SAVED

        outcome = save_extra(adapter, step, self.on_any_rank)
        if outcome.problem:
            rank.warn(
                f"zrun saves step {step} itself, but the framework could not write its checkpoint: {outcome.problem}"
            )
        if not outcome.path:
            return SaveStatus.NOT_SAVED
        if rank.rank == 0:
            # Report the save under the job's step number, which may differ from the framework's.
            announce(rank, training_of(rank).step, outcome.path)
            rank.say(f"the framework's own checkpoint of step {step} is {outcome.path}")
        return SaveStatus.SAVED

    def on_any_rank(self, own: bool) -> bool:
        """Return whether any rank has passed True. Collective."""
        return self._state_saver.on_any_rank(own)
