"""Decisions about a job in which a rank is, or was, at a debugger prompt."""

from tests.decisions.playbook import fails, raised, running
from tests.support.decisions.hangs import Watch, inside, row

from zrun.core.ipc.heartbeat import Phase


def test_a_prompt_pauses_hang_detection_and_is_not_learned():
    watch = Watch(ranks=2)
    learned = watch.judge.learned_timings()
    for age in (3, 4000):
        watch.now += age
        rows = {0: inside(0, age), 1: row(1, age, phase=Phase.OWN)}
        assert watch.judge.check_ranks(rows, watch.now, {}, {}, 0, {1: "debugger"}) == []
    assert watch.look([inside(0, 4000), row(1, 0.1)]) == []
    assert watch.look([row(rank, 0.01, step=42, step_s=4000.0) for rank in (0, 1)]) == []
    assert watch.judge.learned_timings() == learned
    assert watch.named([inside(0, 5, step=42), row(1, 5, step=42)], after=5).ranks == [1]


def test_a_prompt_withdraws_a_suspicion():
    watch = Watch(ranks=2)
    watch.named([inside(0, 5), row(1, 5)])
    rows = {0: inside(0, 6), 1: row(1, 0.1, phase=Phase.OWN)}
    [event] = watch.judge.check_ranks(rows, watch.now + 1, {}, {}, 0, {1: "debugger"})
    assert event.cleared


def test_quitting_the_debugger_is_not_retried():
    job = fails(running(), 1, raised(0, "bdb.BdbQuit"), step=60).job
    assert (job.state, job.attempt) == ("FAILED", 1)
    assert "zrun debug" in job.incidents[-1].hint
