"""The error by which any part of this package declines a loop, and its record in the ledger."""

from typing import Final

from zrun.core.diagnosis.risks import LOOP_NOT_CAPTURED
from zrun.core.errors import CheckpointError
from zrun.restart.script_saves import hooks
from zrun.watch.rank.context import RankContext

REFUSED: Final = "loop-refused"
"""A ledger event: the loop's states of earlier attempts must not be restored. If it is `lasting`, none may be."""
_HINT: Final = (
    "The script now resumes in its own way, as without checkpoint.capture_loop. If a variable carries nothing over a "
    "restart, name it in checkpoint.transient."
)


class RefusalError(CheckpointError):
    """The loop cannot be resumed exactly. The message names the variable or the line.

    Unless it is `lasting`, only the existing states are unusable, and the loop may be captured again.
    """

    def __init__(self, reason: str, *, lasting: bool = True) -> None:
        super().__init__(reason)
        self.reason = reason
        self.lasting = lasting


def record(refusal: RefusalError) -> None:
    """Tell later attempts."""
    if (tracker := hooks.installed()) is not None:
        with tracker.paused():
            tracker.ledger.append(REFUSED, reason=refusal.reason, lasting=refusal.lasting)


def report(rank: RankContext, what: str, refusal: RefusalError) -> None:
    """Tell the user. Raises ResumeRiskError under `checkpoint.strict`."""
    rank.report_risk(LOOP_NOT_CAPTURED, f"{what}: {refusal.reason}", _HINT)
