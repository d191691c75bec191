"""Decides whether a set-up that has failed is tried again with the job's output out of its sight. Pure.

Many scripts refuse to start if their output folder exists, as it does after a restart. zrun can rename the folder for
the next set-up. To get that attempt, a rank reports a *refusal*: a fault whose restart is *free* of any budget.

Each attempt of a job whose set-up has once passed is in one stage. A set-up that ends before the training decides the
stage of the next attempt:

    PLAIN      ASIDE if the failure points at the output or would end the job, or else SUSPECTED
    SUSPECTED  ASIDE, because a second failure is hardly chance
    ASIDE      ASIDE if the failure names a further folder, or else SPENT
    SPENT      SPENT

Only an attempt in ASIDE has its folders renamed. The attempts that lead into and out of it are free, and the one in
SPENT shows the original error again, which then has its ordinary consequences. After any other end of an attempt, and
after a new launch, the stage is PLAIN: the script may well resume from its folder next time.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

from zrun.core.states import FaultClass


class RetryStage(IntEnum):
    """The values are stored for the next attempt. Where the ranks differ, the greatest counts."""

    PLAIN = 0
    SUSPECTED = 1
    ASIDE = 2
    SPENT = 3


@dataclass(frozen=True, slots=True)
class RetryState:
    stage: RetryStage = RetryStage.PLAIN
    folders: frozenset[Path] = frozenset()
    """The folders that are renamed in ASIDE."""


@dataclass(frozen=True, slots=True)
class SetUpFailure:
    """How a script has ended before it trained. It lists only folders that are the job's own."""

    named: frozenset[Path] = frozenset()
    """The folders that the error names."""
    likely: frozenset[Path] = frozenset()
    """The folders that look like the job's output."""
    says_exists: bool = False
    """The error, or one that has led to it, is a FileExistsError."""
    is_exit: bool = False
    """The script has chosen to end, so no restart would follow."""
    has_loaded: bool = False
    """The script has read its checkpoint."""
    may_be_option: bool = False
    """zrun has filled in the script's resume option, and has another value to try."""
    is_from_argument: bool = False
    """The error depends on the checkpoint that zrun has passed."""
    needed: frozenset[Path] = frozenset()
    """The checkpoints that only the script itself can find, so that it would start over without them."""

    @property
    def folders(self) -> frozenset[Path]:
        return self.named or self.likely

    @property
    def would_start_over(self) -> bool:
        return any(path.is_relative_to(folder) for path in self.needed for folder in self.folders)


def after_failure(state: RetryState, failure: SetUpFailure) -> RetryState:
    """Return the state of the next attempt."""
    if state.stage is RetryStage.ASIDE:
        further_folders = {
            folder for folder in failure.named if not any(_overlap(folder, other) for other in state.folders)
        }
        if further_folders and not failure.would_start_over:
            return RetryState(RetryStage.ASIDE, state.folders | further_folders)
        return RetryState(RetryStage.SPENT)
    if state.stage is RetryStage.SPENT:
        return state

    points_at_output = failure.says_exists or bool(failure.named)
    # Stay in PLAIN if there is nothing to rename, if a rename would lose the training, or if the script has got as far
    # as its load.
    if not failure.folders or failure.would_start_over or (failure.has_loaded and not points_at_output):
        return RetryState()
    # The checkpoint that zrun has passed may be the cause, rather than the folder. So rename nothing yet.
    if (failure.may_be_option or failure.is_from_argument) and not failure.says_exists:
        return RetryState(RetryStage.SUSPECTED)
    if points_at_output or failure.is_exit or state.stage is RetryStage.SUSPECTED:
        return RetryState(RetryStage.ASIDE, failure.folders)
    return RetryState(RetryStage.SUSPECTED)


def is_free(state: RetryState, next_state: RetryState) -> bool:
    """Return whether the attempt in `state` ends with a refusal, which zrun restarts at no cost."""
    return RetryStage.ASIDE in (state.stage, next_state.stage)


def at_start(proposed: Sequence[RetryState], cause: str) -> RetryState:
    """Return an attempt's state, from what the ranks of the one before have proposed and from ZRUN_RESTART_CAUSE.

    A rank also fails when another has died. So ASIDE needs the coordinator to have found the refusal to be the cause.
    """
    stage = max((proposal.stage for proposal in proposed), default=RetryStage.PLAIN)
    # The cause begins with "incident" after a fault, and then ends with that fault's class.
    if not cause.startswith("incident") or (stage is RetryStage.ASIDE and not follows_refusal(cause)):
        return RetryState()
    folders = {folder for proposal in proposed if proposal.stage is stage for folder in proposal.folders}
    # A folder inside another one moves with it.
    return RetryState(stage, frozenset(folder for folder in folders if folders.isdisjoint(folder.parents)))


def follows_refusal(cause: str) -> bool:
    return cause.endswith(f": {FaultClass.REFUSAL}")


def _overlap(folder: Path, other: Path) -> bool:
    return folder.is_relative_to(other) or other.is_relative_to(folder)
