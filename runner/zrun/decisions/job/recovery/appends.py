"""Tracks the data files that a script appends to.

A restart runs the script from the top, and so repeats their rows. A script that appends and takes no training step is
therefore not restarted by default, unless `restart.args` would resume it. For any other, the files that may have
duplicates are reported.
"""

from collections import Counter
from collections.abc import Sequence
from pathlib import PurePath

from zrun.core.strings.formatting import format_list
from zrun.decisions.job.recovery.requests import Cause, asks_for_restarts
from zrun.decisions.job.recovery.stages import is_stage_before_training
from zrun.decisions.job.state import Job
from zrun.wire.report import MAX_FILES


def record_appended(job: Job, attempt: int, node: str, paths: Sequence[str]) -> None:
    """A node's latest list replaces its previous one: at the attempt's end it omits files that did not grow."""
    record = job.find_attempt(attempt)
    if record is not None and (paths or node in record.appended):
        record.appended[node] = tuple(paths)


def reason_not_to_repeat(job: Job, cause: Cause) -> str:
    """Return why the script should not be restarted after `cause`, or ""."""
    if asks_for_restarts(job, cause):
        return ""
    if job.latest_attempt is None or any(attempt.completed or attempt.last_step for attempt in job.attempts):
        return ""
    if is_stage_before_training(job):
        return "not retried: this line of the command has taken no training step"
    protection = next((attempt.protection for attempt in reversed(job.attempts) if attempt.protection), None)
    if protection is not None and protection.has_save_to_pass:
        return ""
    names = sorted({PurePath(path).name for paths in job.latest_attempt.appended.values() for path in paths})
    return f"not retried: a restart would append to {format_list(names, 3)} again" if names else ""


def appended_twice(job: Job) -> list[str]:
    """Return the files that several attempts appended to."""
    counts: Counter[str] = Counter()
    for attempt in job.attempts:
        counts.update({path for paths in attempt.appended.values() for path in paths})
    return sorted(path for path, count in counts.items() if count > 1)[:MAX_FILES]
