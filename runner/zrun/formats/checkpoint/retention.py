"""The retention policy: a pure function that decides which checkpoints to keep, and why.

Ranks use it after each save, and the command line uses it for pruning.

For example, with saves every 500 steps up to 3000, `last=2` keeps 3000 and 2500, and `every=1000` adds 2000 and 1000.
What happens to a checkpoint depends on its state:

    complete            kept if the policy wants it, the newest attempt resumed from it, or the loss went bad after it
    overtaken           a later attempt resumed from an earlier step; kept until a complete one has reached its step
    partial, corrupt    kept for inspection

In any state, a checkpoint stays if the user has pinned it or added files to it, or if it is being read.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Final

from zrun.formats.checkpoint.deletion import Occasion, SavedState, Successor, find_reason_to_keep
from zrun.formats.checkpoint.directory import CheckpointInfo

BEFORE_BAD_LOSS: Final = 2
"""How many checkpoints stay from before a non-finite loss.

One is not enough: a step may have a finite loss, and still ruin the weights with its update.
"""


@dataclass(frozen=True, slots=True)
class RetentionPolicy:
    """`checkpoint.keep`: the newest `last` (never fewer than one), and each step that is a multiple of `every`."""

    last: int
    every: int | None = None


@dataclass(frozen=True, slots=True)
class ProtectedSteps:
    """Steps that are retained regardless of the policy."""

    pinned: Collection[int] = ()
    being_read: Collection[int] = ()
    """Being read by a live process of any job."""
    resumed_from: Collection[int] = ()
    """The newest attempt's resume step: its only fallback until it saves, and evidence afterwards."""


@dataclass(frozen=True, slots=True)
class RetentionDecision:
    """Whether to keep a checkpoint, and why."""

    checkpoint_info: CheckpointInfo
    keep: bool
    reason: str
    has_added_files: bool = False
    """The checkpoint is kept only because someone has put other files into its folder."""


def apply_policy(
    checkpoints: Sequence[CheckpointInfo],
    keep: RetentionPolicy,
    needed: ProtectedSteps,
    *,
    damaged_too: bool = False,
    changes_of: Callable[[CheckpointInfo], str] = lambda _: "",
) -> list[RetentionDecision]:
    """Decide on each of `checkpoints`, which must be sorted newest first. A save at a preemption is not special.

    There are two questions for each: does the policy want it, and if not, does deletion.py allow it to go?

    Only complete checkpoints count towards the policy. Partial and corrupt ones are kept for inspection unless
    `damaged_too` is set. `changes_of` describes the files that someone has added to a checkpoint.
    """
    # One that is `left_early` cannot take the place of those from which the job resumes.
    resumable = [checkpoint for checkpoint in checkpoints if not checkpoint.is_left_early]
    complete = [checkpoint for checkpoint in resumable if checkpoint.state == "complete"]
    # Checkpoints are keyed by `id`, because two may have the same step.
    newer_counts = {id(checkpoint): newer_count for newer_count, checkpoint in enumerate(complete)}
    before_bad_loss = {id(checkpoint) for checkpoint in _before_bad_loss(complete)}

    decisions: list[RetentionDecision] = []
    for checkpoint in checkpoints:
        # The `ground` is what would justify a deletion: a Successor, which is the newest complete checkpoint, or the
        # user's command. With None, nothing may be deleted.
        ground: Successor | Occasion | None = find_successor(resumable)
        policy_reason = ""
        if checkpoint.state == "complete" and checkpoint.is_left_early:
            policy_reason = "the state in which the loop was left"
        elif checkpoint.state == "complete":
            policy_reason = _retention_reason(checkpoint.step, newer_counts[id(checkpoint)], keep)
            if checkpoint.step in needed.resumed_from:
                policy_reason = "the newest attempt resumed from it"
            elif not policy_reason and id(checkpoint) in before_bad_loss:
                policy_reason = "from before the loss was non-finite"
        elif damaged_too:
            ground = Occasion.USER_COMMAND
        elif checkpoint.state != "overtaken":
            policy_reason = f"{checkpoint.state}, kept for inspection"

        state = SavedState(
            checkpoint.step,
            # A read error, such as a timeout, may be transient, so the checkpoint may well be intact.
            is_readable=checkpoint.read_error is None,
            is_being_read=checkpoint.step in needed.being_read,
            is_pinned=checkpoint.step in needed.pinned,
            # Looking for added files costs I/O, which is needless for a checkpoint that stays anyway.
            changes="" if policy_reason else changes_of(checkpoint),
        )
        keep_reason = policy_reason
        # A pin or a reader is given as the reason even if the policy wants the checkpoint too.
        if not policy_reason or state.is_pinned or state.is_being_read:
            keep_reason = find_reason_to_keep(state, ground)

        if keep_reason:
            decisions.append(
                RetentionDecision(
                    checkpoint, keep=True, reason=keep_reason, has_added_files=keep_reason == state.changes
                )
            )
        else:
            decisions.append(RetentionDecision(checkpoint, keep=False, reason=_deletion_reason(checkpoint, keep)))
    return decisions


def find_successor(checkpoints: Sequence[CheckpointInfo]) -> Successor | None:
    """Return the newest complete one of `checkpoints`, which must be sorted newest first."""
    return next((Successor(checkpoint.step) for checkpoint in checkpoints if checkpoint.state == "complete"), None)


def _before_bad_loss(complete: Sequence[CheckpointInfo]) -> list[CheckpointInfo]:
    """Return the checkpoints to go back to if the loss has become non-finite. `complete` has the newest first.

    After a restart the loss may be unknown at first. Such checkpoints do not take the place of one with a finite loss.
    """
    # Each element is True, False, or None for an unknown loss.
    is_finite = [checkpoint.manifest.finite_loss if checkpoint.manifest else None for checkpoint in complete]
    if True in is_finite:
        newest_good = is_finite.index(True)
        if newest_good == 0:  # the training is healthy
            return []
        return list(complete[newest_good : newest_good + BEFORE_BAD_LOSS])

    if False in is_finite:
        # Every known loss is bad, so keep the checkpoints that precede all of those.
        oldest_bad = max(index for index, finite in enumerate(is_finite) if finite is not None)
        older = complete[oldest_bad + 1 :]
        return list(older[:BEFORE_BAD_LOSS])
    return []


def _retention_reason(step: int, newer_count: int, keep: RetentionPolicy) -> str:
    """Return why the policy wants a checkpoint that `newer_count` complete ones follow, or "" if it does not."""
    if newer_count == 0:
        return "the last good one"
    if newer_count < keep.last:
        return f"one of the last {keep.last}"
    # Step 0 is a multiple of every interval, but is not worth keeping for that reason.
    if keep.every and step and step % keep.every == 0:
        return f"every {keep.every} steps"
    return ""


def _deletion_reason(checkpoint: CheckpointInfo, keep: RetentionPolicy) -> str:
    if checkpoint.state != "complete":
        return f"{checkpoint.state}: {checkpoint.reason}"
    rule = f"not among the last {max(1, keep.last)}"
    return f"{rule}, not a multiple of {keep.every}" if keep.every else rule
