"""Cached views equal freshly built ones."""

from typing import Any

from tests.decisions.playbook import (
    After,
    Playbook,
    committed,
    ended,
    goes_on,
    heard,
    killed,
    running,
    spec_of,
    verified,
)

from zrun.decisions.views.cache import ViewCache
from zrun.decisions.views.status import job_view, verdict_view
from zrun.spec.job import Restart


def crash(play: Playbook, attempt: int) -> Playbook:
    """Rank 1 is killed ten steps after the last checkpoint; the next attempt goes on from there."""
    reached = 50 * attempt
    play.given(verified(attempt, reached + 10), committed(attempt, reached), After(10.0))
    play.given(ended("a", attempt, killed(1), killed(0, at=2.0, signal="SIGTERM"), age_s=0.02))
    play.given(heard("a", "failed", attempt, step=60), heard("a", "idle", attempt, step=60), After(2.0))
    return goes_on(play, attempt + 1, resumed=reached)


def shown(play: Playbook, past: ViewCache | None) -> tuple[dict[str, Any], dict[str, Any]]:
    return job_view(play.job, play.now, {}, past=past), verdict_view(play.job, past=past)


def test_cached_views_of_a_job_with_many_attempts_equal_fresh_ones() -> None:
    play, past = running(spec_of(restart=Restart(max_restarts=50))), ViewCache()
    for attempt in range(1, 7):
        assert shown(play, past) == shown(play, None)
        crash(play, attempt)
        assert shown(play, past) == shown(play, None)


def test_a_finished_attempts_view_is_built_once() -> None:
    play, past = running(), ViewCache()
    for attempt in range(1, 4):
        crash(play, attempt)
    first, again = (shown(play, past)[0] for _ in range(2))
    for part in ("attempts", "incidents"):
        assert first[part][0] is again[part][0]
        assert first[part][-1] is not again[part][-1], "the newest may still change"
