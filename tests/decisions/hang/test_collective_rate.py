"""In loops without an optimizer, an idle rank that blocks others is suspected and a busy one is not."""

from typing import Any

import pytest
from tests.support.decisions.hangs import F, Watch, inside, row

from zrun.core.ipc.heartbeat import Phase
from zrun.decisions.events import Suspected
from zrun.spec.job import Watchdog

SETUP: dict[str, Any] = {"step": 0, "phase": Phase.SETUP, "batch": None}


def watch_of(seconds: int, watchdog: Watchdog | None = None) -> Watch:
    """Two ranks that have exchanged something all the time for so long."""
    watch = Watch(watchdog, warm=False)
    for second in range(seconds):
        assert (
            watch.look(
                [row(r, 0.05, collectives_entered=20 * (second + 1), cpu_cores_used=0.8, **SETUP) for r in (0, 1)], 1.0
            )
            == []
        )
    return watch


def wait(watch: Watch, seconds: int, *flags: F, **more: Any) -> list[Any]:
    """Rank 0 waits for rank 1."""
    found = []
    for second in range(1, seconds + 1):
        at = {"collectives_entered": 999, **SETUP}
        found += watch.look(
            [inside(0, second, **at), row(1, second, *flags, **(at | {"collectives_entered": 998} | more))], 1.0
        )
    return found


def past_limit(events: list[Any]) -> list[Any]:
    """Leave out the stalls that are only named, before their limit."""
    return [event for event in events if not event.cleared and not event.stall.is_early]


def test_a_rank_that_sleeps_in_a_loop_without_an_optimizer_is_named() -> None:
    [found] = wait(watch_of(6), 10)
    assert isinstance(found, Suspected)
    assert (found.ranks, found.kind, found.provable, found.busy) == ([1], "not-arrived", False, False)
    assert "no steps reported; 998 collectives ran, at most 1 s apart" in found.because[0]


def test_a_suspect_that_begins_to_work_gets_the_time_of_a_setup_again() -> None:
    watch = watch_of(6)
    assert [event.busy for event in past_limit(wait(watch, 10))] == [False]
    rows = [inside(0, 11, collectives_entered=999, **SETUP), row(1, 11, F.ACTIVE, collectives_entered=998, **SETUP)]
    [found] = watch.look(rows, 1.0)
    assert (found.busy, found.stall.is_early, found.stall.timeout_s) == (True, True, 1800.0)


@pytest.mark.parametrize("sign", [{"cpu_cores_used": 0.5}, {"state": "D"}])
def test_a_rank_that_prepares_data_while_others_wait_has_the_time_of_a_setup(sign: dict[str, Any]) -> None:
    assert wait(watch_of(6), 200, **sign) == []
    assert wait(watch_of(6), 200, F.IO_MOVING) == []


def test_after_collectives_that_may_have_sent_weights_there_is_more_time() -> None:
    watch = watch_of(2)
    assert past_limit(wait(watch, 58)) == []
    assert past_limit(wait(watch, 70)) != []


def test_a_few_collectives_are_no_loop() -> None:
    watch = Watch(warm=False)
    for second in range(1, 200):
        rows = [inside(0, second, collectives_entered=4, **SETUP), row(1, second, collectives_entered=3, **SETUP)]
        assert past_limit(watch.look(rows, 1.0)) == []


def test_nobody_waits_for_ranks_that_all_sleep() -> None:
    watch = watch_of(6)
    for second in range(200):
        rows = [row(r, float(second), collectives_entered=120, **SETUP) for r in (0, 1)]
        assert past_limit(watch.look(rows, 1.0)) == []


def test_a_limit_of_setup_that_is_stated_wins() -> None:
    assert past_limit(wait(watch_of(6, Watchdog(setup_s=300.0)), 200)) == []
