"""Decides whether zrun may delete a saved state: one of its checkpoints, or a save that it had a program make.

Several parts of zrun want to delete states, for example to apply `checkpoint.keep` or to free a full disk. Each
collects the facts in a SavedState and asks `find_reason_to_keep`, so that all obey one rule: nothing may protect the
state, and the deletion needs a *ground*. That is a Successor that is at least as new, or an Occasion.

A state is a *cache* if zrun has saved it unasked under Trainer or Lightning. This module does no I/O.
"""

from dataclasses import dataclass
from enum import Enum


@dataclass(frozen=True, slots=True)
class SavedState:
    """What is known of a state just before its deletion."""

    step: int = 0
    is_readable: bool = True
    """False if the storage returned an error, so that nothing else is known."""
    is_being_read: bool = False
    is_pinned: bool = False
    """The user has marked it to be kept."""
    is_requested: bool = False
    """The user has asked for this save."""
    is_referred_to: bool = False
    """A checkpoint has left tensors out, because they are in this state."""
    changes: str = ""
    """Says how its files differ from those that zrun has saved, if they do."""


@dataclass(frozen=True, slots=True)
class Successor:
    """A complete state of the same training, which stays."""

    step: int


class Occasion(Enum):
    """When a state may go, whatever its step is."""

    REWRITTEN = "the same step has been saved again, or the save was never finished"
    JOB_SUCCEEDED = "the job has succeeded, and the state is a cache"
    DISK_FULL = "an errno or a probe shows that the script has no space, and the state is a cache"
    SHARED_PART = "the state only completes the checkpoints that refer to it"
    USER_COMMAND = "the user has asked to delete the checkpoints that no job resumes from"


def find_reason_to_keep(state: SavedState, ground: Successor | Occasion | None) -> str:
    """Return why `state` must stay, or "" if it may be deleted on this `ground`."""
    protections = (
        (not state.is_readable, "it could not be read"),
        (state.is_being_read, "being read"),
        (state.is_pinned, "pinned"),
        (state.is_requested, "saved at your request"),
        (state.is_referred_to, "a checkpoint needs it"),
        (bool(state.changes), state.changes),
    )
    for applies, reason in protections:
        if applies:
            return reason

    if ground is None or (isinstance(ground, Successor) and ground.step < state.step):
        return "no complete checkpoint has reached its step"
    return ""
