"""Says, for each kind of start and each risk, whether the job stops.

The coordinator sends an attempt's *fatal risks* in its launch plan. A rank that finds one stops by itself, before the
script's next write, and reports it. Any other risk is a warning. docs/reference/faults.md has the same table.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

from zrun.core.diagnosis.risks import (
    BEST_SCORE_RESET,
    EDITED_TRAINING,
    FILES_EDITED,
    LOSS_JUMPED,
    MODULE_LOST,
    OPTIMIZER_RESET,
    STATE_LOST,
    TRAINING_REPEATED,
    TRAINING_RESET,
)


class Start(Enum):
    """Who has started an attempt."""

    REQUESTED = auto()
    """The user: with the first launch, a resume or `zrun restart`."""
    REQUEUE = auto()
    """A requeue or a repeated command, which continues the run without `--resume`."""
    RESTART = auto()
    """zrun, although the job has not asked for restarts."""
    WANTED_RESTART = auto()
    """zrun, in a job that asks for restarts."""


STOPS_AT: Final[Mapping[str, frozenset[Start]]] = {
    TRAINING_REPEATED: frozenset({Start.RESTART}),
    TRAINING_RESET: frozenset({Start.RESTART}),
    OPTIMIZER_RESET: frozenset({Start.RESTART}),
    MODULE_LOST: frozenset({Start.RESTART}),
    LOSS_JUMPED: frozenset({Start.RESTART}),
    BEST_SCORE_RESET: frozenset({Start.RESTART}),
    STATE_LOST: frozenset({Start.RESTART, Start.WANTED_RESTART, Start.REQUEUE}),
    FILES_EDITED: frozenset({Start.RESTART, Start.WANTED_RESTART}),
    EDITED_TRAINING: frozenset({Start.RESTART, Start.WANTED_RESTART, Start.REQUEUE}),
}
"""By a risk's code, the starts at which it ends the job."""


def classify_start(*, is_automatic: bool, asks_for_restarts: bool, is_launch_unasked: bool = False) -> Start:
    if is_automatic:
        return Start.WANTED_RESTART if asks_for_restarts else Start.RESTART
    return Start.REQUEUE if is_launch_unasked else Start.REQUESTED


def list_fatal_risks(start: Start) -> list[str]:
    return [code for code, starts in STOPS_AT.items() if start in starts]
