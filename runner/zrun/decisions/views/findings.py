"""Describes a job's findings, in the one wording that the console, status, dashboard and webhook show."""

from zrun.decisions.job.state import FindingRecord, Job
from zrun.decisions.views.schema import FindingStatus


def findings_view(job: Job) -> list[FindingStatus]:
    """Return the findings, oldest first."""
    return [_view(job, record) for record in job.findings.values()]


def _view(job: Job, record: FindingRecord) -> FindingStatus:
    finding = record.finding
    return {
        "topic": finding.topic,
        "code": finding.code,
        "subject": finding.subject,
        "text": finding.text,
        "hint": finding.hint,
        "evidence": dict(finding.evidence),
        "attempt": record.attempt,
        "at_s": round(record.at, 3),
        "current": not record.over and record.attempt == job.attempt,
    }
