"""Chooses between zrun's state of the loop and the script's own checkpoint."""

from collections.abc import Mapping
from typing import Any, Final

from zrun.capture.refusal import RefusalError
from zrun.formats.step_records import Part
from zrun.restart.resume.chooser import FEW_STEPS
from zrun.restart.script_saves.handover import OPTION_GIVEN_UP, STATE_GAVE_WAY
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify.results import FoundRisk, Risk

WORTH_REPEATING_S: Final = 600.0
"""A script's own resume is rarely exact, so an exact one is worth repeating this much training."""
_TOLERATED: Final = {
    Part.SAMPLES: (Risk.BATCH_DIFFERS, "This epoch may repeat some samples and omit others."),
    Part.GENERATORS: (Risk.GENERATORS_DIFFER, "The training is still valid unless they choose its data."),
}
"""The differences that cost less than training from step 1 again. Either explains another loss and other weights."""


def has_own_checkpoint(tracker: Tracker) -> bool:
    """Return whether the script has a checkpoint to count on. An export is none, nor one that it has not accepted."""
    with tracker.paused():
        newest = tracker.handover.newest
        if newest is None or newest.is_export:
            return False
        is_given_up = any(entry["event"] == OPTION_GIVEN_UP for entry in tracker.entries)
        return tracker.resumption.has_resumed() or (tracker.handover.describe_restart() is not None and not is_given_up)


def weigh_differences(reasons: Mapping[Part, str], *, has_checkpoint: bool) -> FoundRisk:
    """Return the risk of continuing a resume in which these parts differ, on any rank.

    Raises:
        RefusalError: If more than the generators or the data order differ, or the script `has_checkpoint`.

    """
    cause = Part.RATES if Part.RATES in reasons else next(part for part in Part if part in reasons)
    if has_checkpoint or cause not in _TOLERATED:
        raise RefusalError(reasons[cause])
    risk, hint = _TOLERATED[cause]
    return FoundRisk(risk, f"after the resume, {reasons[cause]}", hint)


def weigh_own_checkpoint(tracker: Tracker, state: Mapping[str, Any] | None) -> tuple[str | None, bool]:
    """Return why the state is not used, if so, and whether the script must first be given its checkpoint."""
    with tracker.paused():
        checkpoint = tracker.handover.newest
        has_loaded = tracker.resumption.has_resumed()
    needs_restart = checkpoint is not None and tracker.handover.describe_restart() is not None and not has_loaded

    if state is None:
        return "none was left", needs_restart
    if checkpoint is None or not has_own_checkpoint(tracker) or tracker.rank.settings.rollback_step is not None:
        return None, False

    # zrun's state wins, unless the script's checkpoint is so much newer that catching up would take too long.
    repeated_steps = checkpoint.step - state["step"]
    if repeated_steps <= FEW_STEPS or repeated_steps * state["position"]["step_s"] <= WORTH_REPEATING_S:
        return None, False

    if needs_restart:
        with tracker.paused():
            tracker.ledger.append(STATE_GAVE_WAY)
    return f"it is of step {state['step']}, and the script has saved step {checkpoint.step}", needs_restart
