"""Follows a job whose process group has ranks that belong to none of its nodes.

That happens if `zrun python train.py` is given on each of two machines, and the script connects them itself. Each
command is then a job of its own. A restart of one would wait alone, or resume from another step than the other. So such
a job restarts only if it asks for restarts, and its script is passed no checkpoint.
"""

from collections.abc import Sequence
from typing import Final

from zrun.decisions.job.state import AttemptRecord

REASON: Final = "not retried: the script's process group has ranks that belong to no node of this job"
HINT: Final = "start the script again on every machine, with its own option to resume"


def has_outside_ranks(attempts: Sequence[AttemptRecord]) -> bool:
    """Answer for the last attempt that has got far enough to tell."""
    informed = (attempt for attempt in reversed(attempts) if attempt.has_outside_ranks or attempt.completed)
    return next((attempt.has_outside_ranks for attempt in informed), False)
