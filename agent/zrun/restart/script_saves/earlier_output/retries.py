"""Decides whether to rename the job's output folder for the next attempt, after a script has failed in its set-up.

Many scripts refuse to start if their output folder exists, as it does after a restart. For example:

1. Attempt 1 creates `out/`, trains, and crashes.
2. Attempt 2 fails in `os.makedirs("out")`. Each rank calls `after_failure`, and stores the result as its proposal.
3. Attempt 3 combines the proposals with `at_start`, and runs its set-up while `out/` is renamed.

This applies only to a job whose set-up has once passed. The functions are pure.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

from zrun.core.states import FaultClass


class RetryStage(IntEnum):
    """How far an attempt is in this procedure. The values are stored. Where the ranks differ, the greatest counts."""

    PLAIN = 0
    """Nothing is renamed. Any attempt that does not follow a failed set-up is here, and may resume from its folder."""
    SUSPECTED = 1
    """The previous set-up has failed, but perhaps by chance. Nothing is renamed yet."""
    ASIDE = 2
    """The folders are renamed during this attempt's set-up."""
    SPENT = 3
    """Renaming did not help. This attempt shows the original error again, which then has its ordinary consequences."""


@dataclass(frozen=True, slots=True)
class RetryState:
    stage: RetryStage = RetryStage.PLAIN
    folders: frozenset[Path] = frozenset()
    """The folders that are renamed in ASIDE."""


@dataclass(frozen=True, slots=True)
class SetUpFailure:
    """How a script has ended before it trained. It lists only folders that are the job's own."""

    folders_named_in_error: frozenset[Path] = frozenset()
    likely_output_folders: frozenset[Path] = frozenset()
    says_exists: bool = False
    """The error, or one that has led to it, is a FileExistsError."""
    is_exit: bool = False
    """The script has chosen to end, so no restart would follow."""
    has_loaded: bool = False
    """The script has read its checkpoint."""
    may_be_option: bool = False
    """zrun has guessed a value for an option such as `--resume`, and has another to try. The guess may be at fault."""
    is_from_argument: bool = False
    """The error depends on the checkpoint that zrun has passed to the script."""
    needed_checkpoints: frozenset[Path] = frozenset()
    """The checkpoints that only the script itself can find, so that it would start over without them."""

    @property
    def folders(self) -> frozenset[Path]:
        """The folders to rename."""
        return self.folders_named_in_error or self.likely_output_folders

    @property
    def would_start_over(self) -> bool:
        """Whether the rename would hide a checkpoint that the script needs."""
        return any(path.is_relative_to(folder) for path in self.needed_checkpoints for folder in self.folders)


def after_failure(state: RetryState, failure: SetUpFailure) -> RetryState:
    """Return the state of the next attempt."""
    if state.stage is RetryStage.ASIDE:
        # The set-up has failed in spite of the rename. Try again only if the error names yet another folder.
        further_folders = {
            folder
            for folder in failure.folders_named_in_error
            if not any(_overlap(folder, other) for other in state.folders)
        }
        if further_folders and not failure.would_start_over:
            return RetryState(RetryStage.ASIDE, state.folders | further_folders)
        return RetryState(RetryStage.SPENT)
    if state.stage is RetryStage.SPENT:
        return state

    points_at_output = failure.says_exists or bool(failure.folders_named_in_error)
    # There is nothing to rename, or the rename would cost the job its saved work.
    if not failure.folders or failure.would_start_over:
        return RetryState(RetryStage.PLAIN)
    # A script that has loaded its checkpoint evidently expects to find earlier output.
    if failure.has_loaded and not points_at_output:
        return RetryState(RetryStage.PLAIN)
    # The checkpoint that zrun has passed may be the cause, rather than the folder. So rename nothing yet.
    if (failure.may_be_option or failure.is_from_argument) and not failure.says_exists:
        return RetryState(RetryStage.SUSPECTED)
    # Rename if there is evidence, if the job would otherwise end here, or if this is the second failure in a row.
    if points_at_output or failure.is_exit or state.stage is RetryStage.SUSPECTED:
        return RetryState(RetryStage.ASIDE, failure.folders)
    return RetryState(RetryStage.SUSPECTED)


def is_free(state: RetryState, next_state: RetryState) -> bool:
    """Return whether the restart after the attempt in `state` uses no budget, because it begins or ends a rename.

    The rank gets such a restart by reporting its failure as a fault of the class REFUSAL.
    """
    return RetryStage.ASIDE in (state.stage, next_state.stage)


def at_start(proposed: Sequence[RetryState], cause: str) -> RetryState:
    """Return an attempt's state, from what the ranks of the one before have proposed.

    `cause` is ZRUN_RESTART_CAUSE. After a fault, it begins with "incident" and ends with that fault's class.
    """
    stage = max((proposal.stage for proposal in proposed), default=RetryStage.PLAIN)
    if not cause.startswith("incident"):  # no fault has led to this attempt, as after a preemption
        return RetryState(RetryStage.PLAIN)
    # The rank that proposed the rename may have failed only because another had died. The root cause then differs.
    if stage is RetryStage.ASIDE and not follows_refusal(cause):
        return RetryState(RetryStage.PLAIN)

    folders = {folder for proposal in proposed if proposal.stage is stage for folder in proposal.folders}
    # A folder inside another one moves with it.
    return RetryState(stage, frozenset(folder for folder in folders if folders.isdisjoint(folder.parents)))


def follows_refusal(cause: str) -> bool:
    return cause.endswith(f": {FaultClass.REFUSAL}")


def _overlap(folder: Path, other: Path) -> bool:
    return folder.is_relative_to(other) or other.is_relative_to(folder)
