"""The object that a script's edited loops call during a resume.

resuming/rewriting.py inserts these calls, where `level` is 0 for the outermost loop:

    enter(level)
    for target in over(level, iterable):    or: while awaits(level) or test:
        if skips(level): continue           true until the saved iteration is reached
        ...
    leave(level)

This module must not import torch.
"""

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from zrun.capture.resuming import exits
from zrun.watch.rank.context import RankContext

if TYPE_CHECKING:
    from zrun.capture.capture import Capture


class EditedLoopHooks:
    """Passes each call to the Reentry, which leads the script to the saved iteration. Afterwards they do nothing."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self.capture: Capture | None = None
        """Holds the Reentry. start.py sets it once the script has imported torch."""

    def enter(self, level: int) -> None:
        self._call("enter", level)

    def over(self, level: int, iterable: Iterable[Any]) -> Iterable[Any]:
        replacement = self._call("over", level, iterable)
        return iterable if replacement is None else replacement

    def awaits(self, level: int) -> bool:
        return bool(self._call("awaits", level))

    def skips(self, level: int) -> bool:
        return bool(self._call("skips", level))

    def leave(self, level: int) -> None:
        self._call("leave", level)

    def _call(self, name: str, level: int, *more: Any) -> Any:
        """Call the Reentry's hook `name` with the frame of the edited loop. Return None outside a resume."""
        # A forked child, such as a loader worker, inherits this object, but takes no part in the resume.
        reentry = None if self.capture is None or self._rank.is_forked_child else self.capture.reentry
        if reentry is None or reentry.is_over:
            return None
        # Frame 1 is the hook above, and frame 2 runs the script's loop.
        caller = sys._getframe(2)  # noqa: SLF001 - documented
        # `leave` runs in a `finally` block. If the script's exception has ended the loop, that is the real cause.
        in_flight = sys.exc_info()[1] if name == "leave" else None
        try:
            return getattr(reentry, name)(level, caller, *more)
        except BaseException as error:
            exits.fail_resume(self._rank, in_flight or error)
