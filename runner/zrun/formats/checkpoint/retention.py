"""The retention policy: a pure function that decides which checkpoints to keep, and why.

Ranks use it after each save, and the command line uses it for pruning.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Final

from zrun.formats.checkpoint.deletion import Occasion, SavedState, Successor, find_reason_to_keep
from zrun.formats.checkpoint.manifest import CheckpointInfo

BEFORE_BAD_LOSS: Final = 2
"""Checkpoints kept from before a non-finite loss. The newest is useless if its own step ruined the weights."""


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

    found: CheckpointInfo
    keep: bool
    reason: str
    has_added_files: bool = False
    """It is kept only because of them; see added_files.py."""


def apply_policy(
    found: Sequence[CheckpointInfo],
    keep: RetentionPolicy,
    needed: ProtectedSteps,
    *,
    damaged_too: bool = False,
    changes_of: Callable[[CheckpointInfo], str] = lambda _: "",
) -> list[RetentionDecision]:
    """Decide on each of `found`, which must be sorted newest first. A save at a preemption is not special.

    Only complete checkpoints count towards the policy. Partial and corrupt ones are kept for inspection unless
    `damaged_too` is set. `changes_of` describes the files that someone has added to a checkpoint.
    """
    complete = [f for f in found if f.state == "complete"]
    newest = {id(f): place for place, f in enumerate(complete)}
    healthy = {id(f) for f in _before_bad_loss(complete)}
    decided: list[RetentionDecision] = []
    for checkpoint in found:
        ground: Successor | Occasion | None = find_successor(found)
        wanted = ""
        if checkpoint.state == "complete":
            wanted = _retention_reason(checkpoint.step, newest[id(checkpoint)], keep)
            if checkpoint.step in needed.resumed_from:
                wanted = "the newest attempt resumed from it"
            elif not wanted and id(checkpoint) in healthy:
                wanted = "from before the loss was non-finite"
        elif damaged_too:
            ground = Occasion.USER_COMMAND
        elif checkpoint.state != "overtaken":
            wanted = f"{checkpoint.state}, kept for inspection"

        state = SavedState(
            checkpoint.step,
            is_readable=checkpoint.trouble is None,
            is_being_read=checkpoint.step in needed.being_read,
            is_pinned=checkpoint.step in needed.pinned,
            changes="" if wanted else changes_of(checkpoint),
        )
        reason = wanted
        if not wanted or state.is_pinned or state.is_being_read:
            reason = find_reason_to_keep(state, ground)
        if reason:
            decided.append(RetentionDecision(checkpoint, True, reason, has_added_files=reason == state.changes))
        else:
            decided.append(RetentionDecision(checkpoint, False, _deletion_reason(checkpoint, keep)))
    return decided


def find_successor(found: Sequence[CheckpointInfo]) -> Successor | None:
    """Return the first complete checkpoint of `found`, which must be sorted newest first."""
    return next((Successor(checkpoint.step) for checkpoint in found if checkpoint.state == "complete"), None)


def _before_bad_loss(complete: Sequence[CheckpointInfo]) -> list[CheckpointInfo]:
    """The newest checkpoints with a finite loss, unless the newest of all is one.

    After a restart the loss may be unknown at first, so such checkpoints do not take the place of these.
    """
    losses = [one.manifest.finite_loss if one.manifest else None for one in complete]
    if True in losses:
        first = losses.index(True)
        return list(complete[first : first + BEFORE_BAD_LOSS]) if first else []
    if False in losses:
        return list(complete[len(losses) - losses[::-1].index(False) :][:BEFORE_BAD_LOSS])
    return []


def _retention_reason(step: int, place: int, keep: RetentionPolicy) -> str:
    if place == 0:
        return "the last good one"
    if place < keep.last:
        return f"one of the last {keep.last}"
    # Step 0 is a multiple of every interval, but is not worth keeping for that reason.
    if keep.every and step and step % keep.every == 0:
        return f"every {keep.every} steps"
    return ""


def _deletion_reason(one: CheckpointInfo, keep: RetentionPolicy) -> str:
    if one.state != "complete":
        return f"{one.state}: {one.reason}"
    rule = f"not among the last {max(1, keep.last)}"
    return f"{rule}, not a multiple of {keep.every}" if keep.every else rule
