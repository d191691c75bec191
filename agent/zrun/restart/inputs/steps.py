"""Tells how far the training of this process has come."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zrun.watch.rank.context import RankContext


class Steps:
    """A child without steps of its own keeps its parent's answer to `is_set_up`."""

    def __init__(self) -> None:
        self.rank: RankContext | None = None
        self.has_stepped = False
        self.updates = 0
        """The optimizer steps of a process below a wrapper, which has no heartbeat."""
        self.optimizers = 0
        """How many the process has created. A new one tells the next training from the next step."""

    def count(self) -> int:
        """Return the number of steps that this very process has completed."""
        if self.rank is not None and self.rank.heartbeat is not None:
            return self.rank.heartbeat.completed_step()
        return self.updates

    def is_set_up(self) -> bool:
        self.has_stepped = self.has_stepped or bool(self.count())
        return not self.has_stepped

    def note_optimizer(self, *_: object, **__: object) -> None:
        self.optimizers += 1

    def after_fork(self) -> None:
        self.updates = 0
