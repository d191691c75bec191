"""Follows what has become of zrun's copies of the script's saves, for the verdict."""

from pathlib import PurePosixPath
from typing import Final

from zrun.core.diagnosis.risks import SAVE_KEPT, SAVE_NOT_KEPT
from zrun.decisions.job.state import Job
from zrun.wire.risks import MAX_PER_CODE, ResumeRisk

_MAX_LOST_SAVES: Final = 3


def record_replaced_save(job: Job, news: ResumeRisk) -> None:
    """Keep the latest news, without any that points to a copy which has been deleted, even in part."""
    known = [other for other in job.replaced_saves if other.what != news.what]
    if news.code == SAVE_NOT_KEPT and news.hint:
        known = [other for other in known if other.code != SAVE_KEPT or not _overlap(other.hint, news.hint)]
    limit = MAX_PER_CODE if news.code == SAVE_KEPT else _MAX_LOST_SAVES
    outdated = [other for other in (*known, news) if other.code == news.code][:-limit]
    job.replaced_saves = [other for other in (*known, news) if other not in outdated]


def _overlap(first: str, second: str) -> bool:
    return PurePosixPath(first).is_relative_to(second) or PurePosixPath(second).is_relative_to(first)
