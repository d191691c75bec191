"""Chooses between zrun's state of the loop and the script's own checkpoint."""

from collections.abc import Mapping
from typing import Any, Final

from zrun.restart.resume.chooser import FEW_STEPS
from zrun.restart.script_saves.tracker import Tracker

WORTH_REPEATING_S: Final = 600.0
"""A script's own resume is rarely exact, so an exact one is worth repeating this much training."""


def weigh_own_checkpoint(tracker: Tracker, state: Mapping[str, Any] | None) -> tuple[str | None, bool]:
    """Return why the state is not used, if so, and whether the script must first be given its checkpoint."""
    with tracker.paused():
        checkpoint = tracker.handover.newest
        has_loaded = tracker.resumption.has_resumed()
    can_be_given = checkpoint is not None and tracker.handover.describe_restart() is not None
    needs_restart = can_be_given and not has_loaded
    if state is None:
        return "none was left", needs_restart
    if checkpoint is None or not (can_be_given or has_loaded) or tracker.rank.settings.rollback_step is not None:
        return None, False
    repeated = checkpoint.step - state["step"]
    if repeated > FEW_STEPS and repeated * state["position"]["step_s"] > WORTH_REPEATING_S:
        return f"it is of step {state['step']}, and the script has saved step {checkpoint.step}", needs_restart
    return None, False
