"""Decisions about a job in which gdb or a profiler holds a rank stopped."""

import dataclasses

import pytest
from tests.decisions.playbook import After
from tests.support.decisions.hangs import Watch, gone, inside, row
from tests.support.decisions.stalls import StallingJob

from zrun.core.ipc.heartbeat import Phase
from zrun.decisions.events import Suspended
from zrun.decisions.hang.collective_timeout import collective_limit
from zrun.decisions.transitions import TRAINING
from zrun.spec.job import Watchdog

GDB = "gdb (pid 7)"


def held(rank, age, stopped_s=None, make=row):
    return make(rank, age, state="T", stopped_s=age if stopped_s is None else stopped_s)


def traced_watch(ranks=2):
    watch = Watch(ranks=ranks)
    watch.judge.collective_wait_limit = collective_limit(Watchdog(), 600.0)
    watch.judge.tracers = {1: GDB}
    return watch


@pytest.mark.parametrize("make", [row, inside])
def test_a_held_rank_is_suspected_only_when_another_has_waited_the_timeout(make):
    watch = traced_watch()
    for age, after in [(1, 1), (60, 59), (599, 539)]:
        assert watch.look([inside(0, age), held(1, age, make=make)], after) == []
    event = watch.named([inside(0, 601), held(1, 601, make=make)], after=2)
    assert (event.ranks, event.timed_out, event.provable, event.held_by_tracer) == ([1], True, False, "")
    assert f"{GDB} has paused rank 1" in event.because


def test_a_held_ranks_own_time_in_a_collective_ends_nothing():
    assert traced_watch().look([row(0, 5000), held(1, 5000, make=inside)], 5000) == []


def test_an_exit_proves_nothing_while_the_last_collective_of_another_rank_is_held():
    watch = traced_watch(ranks=3)
    for age in (1, 20):
        assert watch.look([gone(0), held(1, age, make=inside), inside(2, age)], age) == []


def test_the_hold_is_no_stall_afterwards_and_is_not_learned():
    watch = traced_watch()
    learned = watch.judge.learned_timings()
    assert watch.look([inside(0, 1), held(1, 1)], 1) == []
    assert watch.look([inside(0, 300), held(1, 300)], 299) == []
    watch.judge.tracers = {}
    assert watch.look([inside(0, 301), row(1, 301)], 1) == []
    assert watch.look([row(rank, 0.01, step=42, step_s=301.0) for rank in (0, 1)]) == []
    assert watch.judge.learned_timings() == learned


def test_a_profilers_short_stops_do_not_hide_a_hang():
    watch = Watch(ranks=2)
    watch.named([inside(0, 5), row(1, 5)], after=5)
    watch.judge.tracers = {1: "py-spy (pid 7)"}
    assert watch.look([inside(0, 6), held(1, 6, 0.1)], 1) == []
    watch.judge.tracers = {}
    assert watch.look([inside(0, 7), row(1, 7)], 1) == []
    assert watch.judge.active_suspicion is not None


def test_a_signal_still_proves_a_hang_and_all_stopped_ranks_are_still_suspended():
    event = traced_watch(ranks=3).named([inside(0, 1), held(1, 1), held(2, 1)])
    assert (event.kind, event.ranks, event.provable) == ("stopped", [2], True)
    assert traced_watch().look([held(0, 1), held(1, 1)]) == [Suspended(1, stopped=True)]


def test_the_wait_for_a_suspected_hang_stops_while_gdb_looks_at_it():
    job = StallingJob("trainer").train(600)
    job.stall("locked", lasts_s=100, goes_on=False)
    began_at = job.play.now - 100

    def look_until(end_s, *, is_held):
        """Return how long after the stall's beginning the attempt has ended, if it has."""
        job.detector.tracers = {1: GDB} if is_held else {}
        while (age_s := job.play.now - began_at) < end_s:
            rows, positions, waits = job._stalled_ranks("locked", Phase.STEP, age_s, works=False)
            if is_held:
                rows[1] = dataclasses.replace(rows[1], state="T", stopped_s=age_s - 100)
            job._look(rows, positions, waits)
            job.play.given(After(1.0))
            if job.job.stage not in TRAINING:
                return age_s
        return None

    assert look_until(700, is_held=True) is None
    assert GDB in job.job.reason
    assert look_until(1000, is_held=False) == pytest.approx(600 + 175, abs=5)
