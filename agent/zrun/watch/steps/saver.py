"""The interface between a Training and the parts that save it."""

from contextlib import AbstractContextManager, nullcontext
from enum import Enum, auto

from zrun.core.ipc.heartbeat import StopKind


class SaveStatus(Enum):
    """What a saver has done at the end of a step."""

    SAVED = auto()
    """The step is saved, or is being written."""
    NOT_SAVED = auto()
    """No save was due, or it has failed."""
    POSTPONED = auto()
    """The step cannot be resumed from, so the request stays pending."""


class Saver:
    """One way to save a training. Training calls its methods on every rank, in the order in which they stand here."""

    guard: AbstractContextManager[object] = nullcontext()
    """Surrounds each call. If it swallows an error, it must also remove the saver from the Training."""
    saves_state = False
    """It saves zrun's own state, and not the program's checkpoint."""
    acts_unasked = True
    """If False, it is called only for a request."""

    def begin_step(self) -> None:
        """The state is about to change."""

    def snapshot(self, *, last: bool) -> None:
        """Copy the completed step to memory, if that is due. `last` marks the training's final step. Collective."""

    def save_requested(self) -> None:
        """Note that a save without a stop was requested for the completed step. Not collective."""

    def save(self, request: StopKind, *, last: bool) -> SaveStatus:
        """Save the completed step if that is due or requested. For a stop, wait until it is on disk. Collective."""
        raise NotImplementedError

    def delays_stop(self) -> bool:
        """After the save for a stop: return whether to train one more step, and then call `save` again. Collective."""
        return False

    def on_any_rank(self, own: bool) -> bool:
        """Return whether `own` is true on any rank. Collective."""
        raise NotImplementedError
