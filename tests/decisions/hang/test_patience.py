"""How long a suspect may stand still before the attempt is ended."""

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import (
    After,
    ended,
    fails,
    gives,
    heard,
    killed,
    opens,
    records,
    running,
    spec_of,
    suspects,
)
from tests.support.decisions.hangs import stall

from zrun.decisions.events import CheckpointCommitted, RollCalled
from zrun.decisions.hang.collective_timeout import DEFAULT_S
from zrun.decisions.hang.patience import NCCL_TIMEOUT_S, PATIENCE_S
from zrun.decisions.transitions import Stage
from zrun.decisions.views.cache import ViewCache
from zrun.decisions.views.incidents import no_wall_clock
from zrun.spec.job import Watchdog

PATIENT = spec_of(watchdog=Watchdog(patience_s=30.0))


def test_a_busy_suspect_is_named_and_not_ended() -> None:
    play = running(PATIENT)
    play >> suspects(1, busy=True) << opens("hang", suspicion=True) << gives("a", collects=1)
    play >> After(300.0)
    assert play.job.stage is Stage.RUNNING
    assert "it appears to be working" in play.job.reason
    play.done()


def test_patience_runs_on_from_where_it_was_when_the_suspect_is_idle_again() -> None:
    play = running(PATIENT)
    play.given(suspects(1), After(20.0), suspects(1, busy=True), After(100.0), suspects(1))
    play >> After(9.0)
    assert play.job.stage is Stage.RUNNING
    play >> After(2.0) << records("patience-over")
    assert play.job.stage is not Stage.RUNNING
    play.given(After(5.0))


def test_file_activity_does_not_defer_termination_forever() -> None:
    play = running(PATIENT)
    play.given(suspects(1, busy=True), After(DEFAULT_S - 1.0))
    assert play.job.stage is Stage.RUNNING
    play.given(After(2.0))
    assert play.job.stage is not Stage.RUNNING


def test_proof_does_not_wait_for_files() -> None:
    play = running(PATIENT)
    play.given(suspects(1, busy=True), suspects(1, provable=True))
    assert play.job.stage is Stage.SETTLING


def test_a_rank_holding_the_gil_gets_twice_the_default_patience() -> None:
    held = replace(suspects(1), kind="gil-held")
    play = running()
    play.given(held, After(1.9 * PATIENCE_S))
    assert play.job.stage is Stage.RUNNING
    play.given(After(0.2 * PATIENCE_S))
    assert play.job.stage is not Stage.RUNNING
    stated = running(PATIENT)
    stated.given(held, After(31.0))
    assert stated.job.stage is not Stage.RUNNING


def test_a_long_pause_that_resolved_once_does_not_end_the_job_the_next_time() -> None:
    play = running()
    moved = suspects(1, cleared=True, blind_s=100.0)
    play.given(suspects(1, busy=True), After(100.0), moved, suspects(1), After(250.0))
    assert play.job.stage is Stage.RUNNING


def test_ranks_that_were_slow_for_long_do_not_lengthen_the_patience_with_one_that_hangs() -> None:
    play = running()
    slow = replace(suspects(1, busy=True), kind="slow")
    play.given(slow, After(300.0), replace(slow, cleared=True, blind_s=300.0))
    play.given(slow, After(300.0), suspects(1), After(5.0), suspects(1, cleared=True, blind_s=7.5))
    assert play.job.longest_pause_s == 7.5
    play.given(replace(suspects(1), snapshot_step=60), After(1.1 * PATIENCE_S))
    assert play.job.stage is not Stage.RUNNING


def assert_ended_after(play, seconds):
    play.given(After(seconds - 3.0))
    assert play.job.incidents[-1].suspicion
    play.given(After(4.0))
    assert not play.job.incidents[-1].suspicion


@pytest.mark.parametrize(
    ("trained_s", "checkpoint", "snapshot", "patience"),
    [(10, 0, 0, 30), (600, 0, 0, 600), (600, 30, 0, 300), (600, 30, 50, 100), (600, 0, 60, 30), (9000, 0, 0, 900)],
)
def test_an_idle_suspect_gets_as_long_as_a_restart_would_lose(trained_s, checkpoint, snapshot, patience):
    play = running()
    play.given(After(trained_s), CheckpointCommitted(1, checkpoint, "", "saved", 1), stall(snapshot_step=snapshot))
    assert_ended_after(play, patience)


@pytest.mark.parametrize(
    ("watchdog", "timeout", "patience"),
    [(Watchdog(), 7200, 7200), (Watchdog(), 20, NCCL_TIMEOUT_S), (Watchdog(collective_s=90.0), 90, 90)],
)
def test_a_working_suspect_gets_the_collective_timeout(watchdog, timeout, patience):
    play = running(spec_of(watchdog=watchdog))
    play.given(stall(busy=True, timeout_s=timeout))
    assert_ended_after(play, patience)


@pytest.mark.parametrize(
    ("watchdog", "timeout", "patience", "says"),
    [
        (Watchdog(), 1800, 600, "10 min"),
        (Watchdog(patience_s=20.0), 1800, 20, "20 s"),
        (Watchdog(patience_s=3600.0), 1800, 3600, "60 min"),
        (Watchdog(collective_s=90.0), 90, 90, "90 s"),
        (Watchdog(), 20, 600, "10 min"),
    ],
)
def test_a_stall_in_the_scripts_own_code_gets_ten_minutes_unless_the_job_says_otherwise(
    watchdog, timeout, patience, says
):
    play = running(spec_of(watchdog=watchdog))
    play.given(stall(own_code=True, timeout_s=timeout, snapshot_step=60, collective=None))
    command = f"`zrun restart {play.job.job}`"
    assert all(words in play.job.reason for words in (f"waiting {says} ", command, "watchdog.patience"))
    assert_ended_after(play, patience)


@pytest.mark.parametrize(("on_hang", "stage"), [("restart", Stage.SETTLING), ("notify", Stage.RUNNING)])
def test_the_collective_timeout_ends_even_a_working_suspect(on_hang, stage):
    play = running(spec_of(watchdog=Watchdog(on_hang=on_hang)))
    play.given(stall(busy=True), stall(timed_out=True))
    assert play.job.stage is stage


@pytest.mark.parametrize(("busy", "listed"), [(True, 0), (False, 1)])
def test_a_pause_spent_working_is_no_incident_once_it_is_over(busy, listed):
    play = running()
    play.given(stall(busy=busy))
    assert len(ViewCache().incidents(play.job, no_wall_clock)) == 1
    play.given(suspects(1, cleared=True))
    assert len(ViewCache().incidents(play.job, no_wall_clock)) == listed


def test_a_pause_before_an_unrelated_crash_gives_the_next_attempt_no_more_patience() -> None:
    play = running()
    play.given(suspects(1), After(5.0), suspects(1, cleared=True, blind_s=7.5))
    fails(play, 1, killed(0), step=60)
    play.given(heard("a", "running", 2, step=60), suspects(2), After(1.1 * PATIENCE_S))
    assert play.job.incidents[-1].suspicion is False


def test_a_slow_suspect_is_never_ended() -> None:
    play = running(PATIENT)
    play >> replace(suspects(1, busy=True), kind="slow") << opens("hang", suspicion=True) << gives("a", collects=1)
    play.given(After(10 * NCCL_TIMEOUT_S))
    assert play.job.stage is Stage.RUNNING
    assert "slow but not hung" in play.job.reason


def test_the_roll_calls_results_are_among_a_failures_reasons() -> None:
    play = running()
    play.given(ended("a", 1, killed(0)))
    because = ["different sizes in all_reduce #40: rank 0 32 bytes; rank 1 64 bytes"]
    play.given(RollCalled(1, because))
    [incident] = play.job.incidents
    assert incident.verdict is not None
    assert incident.verdict.because[1] == because[0]


def test_a_busy_suspect_that_moves_again_was_a_false_alarm() -> None:
    play = running(PATIENT)
    play.given(suspects(1, busy=True), After(10.0), suspects(1, cleared=True), After(NCCL_TIMEOUT_S))
    assert play.job.stage is Stage.RUNNING
    assert not play.job.timers
    play.done()


def test_a_proved_mismatch_is_explained_once_and_is_not_called_a_pause() -> None:
    what = "different collectives: rank 0 all_reduce; rank 1 barrier"
    play = running()
    for attempt in range(1, 10):
        proof = suspects(attempt, provable=True)
        play.given(replace(proof, kind="mismatched", roll_call=f"ranks are in {what}"), RollCalled(attempt, [what]))
        play.given(After(10.0), heard("a", "idle", attempt), After(60.0))
        if play.job.has_ended:
            break
        play.given(heard("a", "running", attempt + 1))
    verdict = play.job.incidents[-1].verdict
    assert " ".join([verdict.headline, *verdict.because]).count(what) == 1
    assert play.job.incidents[-1].hint == (
        "make all ranks call the same collectives in the same order: look for a call that only some make, or for "
        "different numbers of batches"
    )
