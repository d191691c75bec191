"""The states of `ResumeMachine`, and the transitions between them.

A state combines three facts: whether the process has taken a step (`STEPPED`), whether it has loaded a checkpoint
(`LOADED`), and whether zrun still waits to decide if it has resumed (`UNDECIDED`). The usual paths are:

    an ordinary resume         SET_UP -> SET_UP_LOADED -> WARM_UP_LOADED -> RESUMED
    a load after a few steps   SET_UP -> WARM_UP -> WARM_UP_LOADED -> RESUMED
    no load                    SET_UP -> WARM_UP -> NOT_RESUMED
"""

from enum import IntEnum, auto
from typing import Final


class ResumeState(IntEnum):
    """Where one process stands. Every step looks this up in a set, and an IntEnum is hashed without a Python call."""

    SET_UP = auto()
    """The script has taken no step, and has loaded nothing."""
    SET_UP_LOADED = auto()
    """It has taken no step, and a checkpoint was read or zrun's state was restored."""
    WARM_UP = auto()
    """It has taken steps, but may still load a checkpoint, as after trial steps. This is no learning rate warm-up."""
    WARM_UP_LOADED = auto()
    """It has taken steps, and a load was seen, but its weights may not show that yet."""
    RESUMED = auto()
    """It trains on from an earlier attempt's state."""
    NOT_RESUMED = auto()
    """It trains from the beginning, as in every first attempt."""
    WILL_RESUME = auto()
    """Like RESUMED, but decided before this process took a step: by a framework's choice, or by other processes."""
    WILL_NOT_RESUME = auto()
    """Like NOT_RESUMED, but decided before this process took a step."""


class Trigger(IntEnum):
    """What moves the machine from one state to another."""

    STEP = auto()
    """The first step is complete."""
    LOAD = auto()
    """A checkpoint or zrun's state was loaded. This can follow DECIDE, as for a later training of the script."""
    DECIDE = auto()
    """The wait for a load is over."""
    GIVE_UP = auto()
    """The training goes on without its checkpoint, whatever was read before."""


TRANSITIONS: Final = {
    (ResumeState.SET_UP, Trigger.STEP): ResumeState.WARM_UP,
    (ResumeState.SET_UP, Trigger.LOAD): ResumeState.SET_UP_LOADED,
    (ResumeState.SET_UP, Trigger.DECIDE): ResumeState.WILL_NOT_RESUME,
    (ResumeState.SET_UP, Trigger.GIVE_UP): ResumeState.WILL_NOT_RESUME,
    (ResumeState.SET_UP_LOADED, Trigger.STEP): ResumeState.WARM_UP_LOADED,
    (ResumeState.SET_UP_LOADED, Trigger.DECIDE): ResumeState.WILL_RESUME,
    (ResumeState.SET_UP_LOADED, Trigger.GIVE_UP): ResumeState.WILL_NOT_RESUME,
    (ResumeState.WARM_UP, Trigger.LOAD): ResumeState.WARM_UP_LOADED,
    (ResumeState.WARM_UP, Trigger.DECIDE): ResumeState.NOT_RESUMED,
    (ResumeState.WARM_UP, Trigger.GIVE_UP): ResumeState.NOT_RESUMED,
    (ResumeState.WARM_UP_LOADED, Trigger.DECIDE): ResumeState.RESUMED,
    (ResumeState.WARM_UP_LOADED, Trigger.GIVE_UP): ResumeState.NOT_RESUMED,
    (ResumeState.RESUMED, Trigger.GIVE_UP): ResumeState.NOT_RESUMED,
    (ResumeState.NOT_RESUMED, Trigger.LOAD): ResumeState.RESUMED,
    (ResumeState.WILL_RESUME, Trigger.STEP): ResumeState.RESUMED,
    (ResumeState.WILL_RESUME, Trigger.GIVE_UP): ResumeState.WILL_NOT_RESUME,
    (ResumeState.WILL_NOT_RESUME, Trigger.STEP): ResumeState.NOT_RESUMED,
    (ResumeState.WILL_NOT_RESUME, Trigger.LOAD): ResumeState.WILL_RESUME,
}
"""A trigger that is not listed for a state leaves it unchanged."""

STEPPED: Final = frozenset(
    {ResumeState.WARM_UP, ResumeState.WARM_UP_LOADED, ResumeState.RESUMED, ResumeState.NOT_RESUMED}
)
UNDECIDED: Final = frozenset(
    {ResumeState.SET_UP, ResumeState.SET_UP_LOADED, ResumeState.WARM_UP, ResumeState.WARM_UP_LOADED}
)
LOADED: Final = frozenset(
    {ResumeState.SET_UP_LOADED, ResumeState.WARM_UP_LOADED, ResumeState.RESUMED, ResumeState.WILL_RESUME}
)
WARMING_UP: Final = STEPPED & UNDECIDED
