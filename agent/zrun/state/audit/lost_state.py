"""Refuses a resume that the user has not asked for, if its save lacks an object that the training depends on.

Each save of a Session lists those objects under LOST, among the audit's record of the variables: modules and averages
(variables/tensors.py), and optimizers and schedulers (unregistered.py). A save of 0.10.0 has no such list.

WARM_UPS lists the schedulers that are lost only if the script steps them again, which a save cannot tell.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from zrun.core.diagnosis.risks import STATE_LOST
from zrun.core.strings.formatting import format_list
from zrun.restart.verify.results import describe_resume_command, end_job
from zrun.state.audit.exemptions import Exemptions
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

LOST: Final = "lost"
WARM_UPS: Final = "warm_ups"
_MAX_NAMED: Final = 4


def record_lost(context: RankContext, variables: dict[str, Any], names: list[str]) -> None:
    """Put the objects' names into the record for a save, and have the notice about resuming announce the stop."""
    variables.pop(LOST, None)
    if names:
        variables[LOST] = names
    reason = f"a restart would lose {format_list(names, _MAX_NAMED)}" if names else ""
    training_of(context).protection_reporter.note_stop(STATE_LOST, reason)


def record_warm_ups(variables: dict[str, Any], names: list[str]) -> None:
    """Add to the restored names: a scheduler that steps once an epoch may not have stepped yet in this attempt."""
    if names:
        variables[WARM_UPS] = sorted({*variables.get(WARM_UPS, ()), *names})


def end_if_lost(context: RankContext, variables: Mapping[str, Any], step: int) -> None:
    """Call with the record of the save that has just been restored."""
    end_for_loss(context, variables.get(LOST, ()), step)


def end_for_loss(context: RankContext, lost: Iterable[str], step: int) -> None:
    """End a resume from `step` that the user has not asked for."""
    if not context.is_fatal(STATE_LOST):
        return
    exemptions = Exemptions()
    if names := [name for name in lost if not exemptions.covers(name)]:
        listed = format_list(names, _MAX_NAMED)
        what = f"a resume from step {step} would lose {listed}, which the script has not passed to Session"
        hint = (
            f"to go on without that state, run {describe_resume_command()}. For later faults, pass {listed} to "
            f"Session, or exempt what a resume does not need with --set checkpoint.transient={','.join(names)}"
        )
        end_job(context, STATE_LOST, what, hint)
