"""Turns a journaled event of an earlier release into the one that this release would have journaled."""

from msgspec.structs import replace

from zrun.decisions.events import Command, Event, RankEnded, RiskReported, Submitted
from zrun.migrations.failures import upgrade_failure
from zrun.migrations.spec import upgrade_spec


def upgrade_event(event: Event, job: str | None) -> Event:
    """Return the event in today's form. One that has that form already stays as it is."""
    if isinstance(event, Submitted):
        return replace(event, spec=upgrade_spec(event.spec))
    if isinstance(event, Command) and isinstance(spec := event.options.get("spec"), dict):
        return replace(event, options=event.options | {"spec": upgrade_spec(spec)})
    if isinstance(event, RankEnded):
        failures = [failure if "code" in failure else upgrade_failure(failure) for failure in event.failures]
        return replace(event, failures=failures)
    if isinstance(event, RiskReported) and job:
        # Before 0.10.0, a rank suggested the command without the job's id.
        hint = event.risk.hint.replace("`zrun resume`", f"`zrun resume {job}`")
        return replace(event, risk=replace(event.risk, hint=hint))
    return event
