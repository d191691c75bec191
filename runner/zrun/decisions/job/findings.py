"""Keeps a job's findings, for its views and notifications.

A finding is a detector's warning of slowness or of a leak. It changes no decision.
"""

from dataclasses import replace
from typing import Final

from zrun.decisions.events import FindingReported
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.state import FindingRecord

MAX_FINDINGS: Final = 50


def handle_finding(context: EventContext, event: FindingReported) -> None:
    """Keep the newest finding of each code and subject. One that is over keeps its text."""
    findings = context.job.findings
    finding = event.finding
    earlier = findings.get(finding.key)
    if finding.over:
        if earlier is not None:
            findings[finding.key] = replace(earlier, over=True)
            context.record("finding-over", attempt=event.attempt, code=finding.code, subject=finding.subject)
        return
    findings.pop(finding.key, None)  # the newest comes last
    findings[finding.key] = FindingRecord(event.attempt, context.now, finding)
    if len(findings) > MAX_FINDINGS:
        del findings[next(iter(findings))]
    context.record("finding", attempt=event.attempt, code=finding.code, subject=finding.subject, text=finding.text)
