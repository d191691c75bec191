"""Finds the warnings and similar messages in a job's status, for the command that follows the job."""

from collections.abc import Iterator

from zrun.cli.output.slowness import finding_lines
from zrun.cli.output.verdict_warnings import describe_lost_work, risk_lines
from zrun.decisions.views.account import describe_skipped
from zrun.decisions.views.decoding import StatusView


def collect_notices(status: StatusView) -> Iterator[str]:
    """Yield the notices to show once: failed saves, warnings, findings, whatever was skipped, and leftovers."""
    for attempt in status["attempts"][-2:]:  # a quarantine may be lifted between two polls
        yield from map(describe_skipped, attempt["quarantined"])
    yield from map(describe_skipped, status["quarantined"])
    yield from ("\n".join(risk_lines(risk)) for risk in status["resume_risks"])
    for attempt in status["attempts"][-2:]:
        if attempt["lost_work"] and not attempt["started_over"]:  # starting over is among the resume risks above
            yield describe_lost_work(status["attempts"], [attempt])

    yield from (f"warning: {loss['text']}" for loss in status["bad_losses"])
    save_failures = status["save_failures"]
    yield from (f"the save of step {failed['step']} failed: {failed['error']}" for failed in save_failures)
    for attempt in status["attempts"]:
        for skipped in attempt["skipped"]:
            yield f"checkpoint skipped: {skipped['path']}: {skipped['reason']}"

    yield from (f"warning: {text}" for text in status["warnings"])
    # The line about the job's stall says all that this finding does, and when zrun will act.
    findings = [finding for finding in status["findings"] if finding["code"] != "start-stalled"]
    yield from ("\n".join(finding_lines(finding)) for finding in findings if finding["current"])
    for name in status["secrets_missing"]:
        remedy = f"supply it with `zrun resume {status['job']}`"
        yield f"warning: the coordinator restarted and no longer has the secret {name}; {remedy}"
    yield from (f"left behind: {text}" for text in status["left_behind"])
