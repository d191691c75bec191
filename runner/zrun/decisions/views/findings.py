"""Describes a job's findings, in the one wording that the console, status, dashboard and webhook show."""

from typing import Final

from zrun.core.diagnosis.risks import FILES_EDITED
from zrun.decisions.job.state import FindingRecord, Job
from zrun.decisions.views.schema import FindingStatus

EDIT_UNDONE: Final = "the change of its files would no longer stop the job"


def findings_view(job: Job) -> list[FindingStatus]:
    """Return the findings, oldest first. One about edits matters only while its attempt runs."""
    views = [_view(job, record) for record in job.findings.values() if record.finding.code != FILES_EDITED]
    if (edit := _find_edit(job)) is not None:
        view = _view(job, edit)
        if edit.over:
            view |= {"text": EDIT_UNDONE, "hint": "", "current": True}
        views.append(view)
    return views


def has_edits(job: Job) -> bool:
    """Return whether an automatic restart would stop for edited files."""
    edit = _find_edit(job)
    return edit is not None and not edit.over


def _find_edit(job: Job) -> FindingRecord | None:
    record = job.findings.get(f"{FILES_EDITED}:")
    return record if record is not None and record.attempt == job.attempt and not job.has_ended else None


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
