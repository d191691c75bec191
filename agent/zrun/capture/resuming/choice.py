"""Chooses between zrun's state of the loop and the script's own checkpoint.

zrun's state is preferred, because it resumes exactly. `weigh_own_checkpoint` decides before the state is loaded, and
`weigh_differences` decides again if the resume turns out not to be exact.

The `Tracker` follows the script's file operations, except inside `paused()`. This module uses these parts of it:

    handover     knows the script's newest checkpoint, and gives it to a restarted script
    resumption   knows whether the script has loaded a checkpoint
    ledger       records events, which later attempts find in `tracker.entries`
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from zrun.capture.refusal import RefusalError
from zrun.formats.step_records import Part
from zrun.restart.resume.chooser import FEW_STEPS
from zrun.restart.script_saves.options.trial import OPTION_GIVEN_UP, STATE_GAVE_WAY
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify.results import FoundRisk, Risk
from zrun.state.loaders.resampling import SKIP_ADVICE

WORTH_REPEATING_S: Final = 600.0
"""A script's own resume is rarely exact, so an exact one is worth repeating this much training."""
_TOLERATED: Final = {
    Part.SAMPLES: (Risk.BATCH_DIFFERS, f"This epoch may repeat some samples and omit others. {SKIP_ADVICE}"),
    Part.GENERATORS: (Risk.GENERATORS_DIFFER, "The training is still valid unless they choose its data."),
}
"""The parts of a step that may differ after a resume, each with its risk and a hint for the user.

To continue with such a difference costs less than to train from step 1 again.
"""


def has_own_checkpoint(tracker: Tracker) -> bool:
    """Return whether the script has loaded a checkpoint of its own, or a restart could give it one.

    An exported model does not count. Nor does a checkpoint that zrun has given up passing to the script.
    """
    with tracker.paused():
        newest = tracker.handover.newest
        if newest is None or newest.is_export:
            return False
        is_given_up = any(entry["event"] == OPTION_GIVEN_UP for entry in tracker.entries)
        return tracker.resumption.has_resumed() or (_can_pass_checkpoint(tracker) and not is_given_up)


def _can_pass_checkpoint(tracker: Tracker) -> bool:
    """Whether zrun knows how to make a restarted script load its checkpoint, as by setting its `--resume` option."""
    return tracker.handover.describe_restart() is not None


class SourceChoice(NamedTuple):
    objection: str | None = None
    """Why zrun's state is not to be used, or None if it is."""
    needs_restart: bool = False
    """The script must start again, to be given its own checkpoint."""


def weigh_own_checkpoint(tracker: Tracker, state: Mapping[str, Any] | None) -> SourceChoice:
    """Decide whether to use zrun's `state`. If it gives way to a newer checkpoint, tell the next attempt."""
    with tracker.paused():
        checkpoint = tracker.handover.newest
        has_loaded = tracker.resumption.has_resumed()
    needs_restart = checkpoint is not None and _can_pass_checkpoint(tracker) and not has_loaded

    if state is None:
        return SourceChoice(objection="none was left", needs_restart=needs_restart)
    # The script has nothing else to resume from.
    if checkpoint is None or not has_own_checkpoint(tracker):
        return SourceChoice(objection=None)
    if tracker.rank.settings.rollback_step is not None:
        return SourceChoice(objection=None)  # the job goes back on purpose, so a newer checkpoint must not win

    # zrun's state wins, unless the script's checkpoint is so much newer that catching up would take too long.
    repeated_steps = checkpoint.step - state["step"]
    if repeated_steps <= FEW_STEPS or repeated_steps * state["position"]["step_s"] <= WORTH_REPEATING_S:
        return SourceChoice(objection=None)

    if needs_restart:
        with tracker.paused():
            tracker.ledger.append(STATE_GAVE_WAY)
    return SourceChoice(
        f"it is of step {state['step']}, and the script has saved step {checkpoint.step}", needs_restart
    )


def weigh_differences(reasons: Mapping[Part, str], *, has_checkpoint: bool) -> FoundRisk:
    """Return the risk of continuing a resume that differs from the earlier attempt.

    `reasons` describes each part of a step that differs on any rank, such as its samples, its loss or its weights.

    Raises:
        RefusalError: If more than the generators or the data order differ, or the script `has_checkpoint`.

    """
    # `Part` lists causes before their effects: other samples lead to another loss, and so to other weights. The first
    # part that differs is thus the cause. But other samples or generators cannot explain other learning rates.
    cause = Part.RATES if Part.RATES in reasons else next(part for part in Part if part in reasons)
    # An inexact resume is accepted only if the alternative is to start over, and the difference is a tolerated one.
    if has_checkpoint or cause not in _TOLERATED:
        raise RefusalError(reasons[cause])
    risk, hint = _TOLERATED[cause]
    return FoundRisk(risk, f"after the resume, {reasons[cause]}", hint)
