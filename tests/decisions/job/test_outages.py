"""A job waits out an outage, which uses no restart and blames no sample, batch or node."""

from itertools import pairwise

import pytest
from tests.decisions.playbook import (
    After,
    Playbook,
    asks,
    ended,
    fails,
    goes_on,
    heard,
    killed,
    raised,
    running,
    silent,
    spec_of,
    submitted,
    verified,
)

from zrun.core.batches.bad_samples import FailedRead
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.states import FaultClass, JobState
from zrun.decisions.actions import RecordNodeFault, StrikeNode
from zrun.decisions.events import CoordinatorStarted
from zrun.decisions.job.start import BACKOFF
from zrun.decisions.transitions import Stage
from zrun.decisions.views.status import restarts_view, verdict_view
from zrun.spec.job import Backoff, Placement, Restart, Rule, spec_from_dict, spec_to_dict
from zrun.wire.report import MemoryCopy, Persisted

READ = FailedRead(source="Images/200", index=77, spare=12, is_training=True, is_substitute=False)
EIO = raised(1, "OSError", message="[Errno 5] Input/output error", outage="storage")
IN_SAMPLE = raised(1, "ConnectionResetError", outage="server", sample="77", failed_read=READ)
IN_BATCH = raised(1, "OSError", outage="storage", batch="e0-s000061-7f3a9c21")
MISTYPED = raised(1, "socket.gaierror", outage="server", step=None, phase="setup")
DISGUISED = raised(1, "FileNotFoundError", step=None, phase="setup")
HELD = MemoryCopy(60, 8)


def skip_delay(play):
    """Let the delay pass, and return it."""
    delay_s = play.job.timers.get(BACKOFF, play.now) - play.now
    play.given(After(delay_s))
    return delay_s


def suffer(play, failure, *, for_s, attempt_s=10.0, step=60):
    """Every attempt ends with `failure`, until the time is over or the job is. Returns the delays."""
    until, delays = play.now + for_s, []
    while not play.job.has_ended and play.now < until:
        attempt = play.job.attempt
        play.given(heard("a", "running", attempt), After(attempt_s))
        fails(play, attempt, failure, step=step)
        delays.append(skip_delay(play))
    return delays


def not_started(**fields):
    play = Playbook(spec_of(**fields))
    return play.given(submitted(play.spec), heard("a"))


def blamed_nodes(play):
    return [one for *_, actions in play.journal for one in actions if isinstance(one, StrikeNode | RecordNodeFault)]


@pytest.mark.parametrize("failure", [EIO, IN_SAMPLE, IN_BATCH])
def test_an_outage_of_25_minutes_costs_nothing(failure):
    play = running(spec_of(restart=Restart(max_restarts=1)))
    delays = suffer(play, failure, for_s=1500)
    job = play.done()
    assert not job.has_ended
    assert (delays[0], delays[-1]) == (pytest.approx(2), pytest.approx(120))
    assert all(later > earlier - 0.001 for earlier, later in pairwise(delays))
    assert {incident.fault for incident in job.incidents} == {FaultClass.OUTAGE}
    assert (job.quarantined, job.spent.batch_strikes, blamed_nodes(play)) == ([], {}, [])
    assert restarts_view(job) == restarts_view(running().job)


def test_the_reason_says_what_the_job_waits_for_and_how_long():
    play = fails(running(), 1, EIO, step=60)
    assert play.job.state is JobState.RECOVERING
    assert play.job.reason.endswith(
        ": waiting for the storage, for at most 30m (restart.outage_wait); next try in 2 s, which uses no restart"
    )


def test_after_the_wait_the_job_fails_as_an_outage_and_not_as_a_bug():
    play = running()
    suffer(play, EIO, for_s=7200)
    job = play.done()
    assert job.state is JobState.FAILED
    assert 1800 < job.ended_at < 1900
    assert "zrun waited 30m" in job.reason
    assert "deterministic" not in job.reason
    assert verdict_view(job)["hint"].startswith("check that the storage is mounted and readable")


@pytest.mark.parametrize("failure", [IN_SAMPLE, IN_BATCH])
@pytest.mark.parametrize("wait_s", [0.0, 300.0])
def test_data_that_stays_unreadable_is_left_out_after_two_more_attempts(failure, wait_s):
    play = running(spec_of(restart=Restart(outage_wait_s=wait_s)))
    while not play.job.quarantined:
        assert suffer(play, failure, for_s=1)
    *waited, first, second = play.done().incidents
    assert all(incident.waited for incident in waited)
    assert (first.waited, second.fault) == (False, FaultClass.POISON)
    assert first.opened_at >= wait_s


def test_progress_ends_an_outage_so_that_the_next_gets_the_whole_wait():
    play = running()
    for step in (60, 70, 80):
        suffer(play, EIO, for_s=1500, step=step)
        goes_on(play, play.job.attempt, step).given(verified(play.job.attempt, step + 5))
    assert (play.done().state, play.job.restarts) == (JobState.RUNNING, 0)


def test_a_resume_after_an_outage_gets_the_whole_wait_again():
    play = running()
    suffer(play, EIO, for_s=7200)
    assert play.job.state is JobState.FAILED
    resumed_at = play.given(After(3600), asks("resume")).now
    suffer(play, EIO, for_s=7200)
    assert 1800 < play.done().ended_at - resumed_at < 1900


def test_another_fault_during_an_outage_is_charged_and_does_not_prolong_the_wait():
    play = running()
    suffer(play, EIO, for_s=1000)
    suffer(play, killed(1), for_s=1)
    assert (play.job.incidents[-1].fault, play.job.restarts) == (FaultClass.CRASH, 1)
    suffer(play, EIO, for_s=7200)
    assert play.done().ended_at < 1900


@pytest.mark.parametrize("code", ["", ErrorCode.OPTION_EXHAUSTED, ErrorCode.CHECKPOINT_ERROR])
def test_a_set_up_that_fails_during_an_outage_is_part_of_it(code):
    play = running()
    suffer(play, IN_SAMPLE, for_s=1)
    suffer(play, raised(1, "FileNotFoundError", step=None, phase="setup", code=code), for_s=600, step=0)
    assert {incident.fault for incident in play.done().incidents} == {FaultClass.OUTAGE}
    assert "waiting for the server" in play.job.incidents[-1].decision


def test_a_set_up_that_fails_after_the_outage_is_over_is_a_crash():
    play = running()
    suffer(play, EIO, for_s=1)
    fails(goes_on(play, 2, 60), 2, killed(1), step=90)
    suffer(play, DISGUISED, for_s=600, step=0)
    assert [incident.fault for incident in play.done().incidents] == ["outage", "crash", "crash", "crash"]


def test_an_error_in_a_step_is_no_part_of_an_outage():
    play = running()
    suffer(play, EIO, for_s=1)
    suffer(play, raised(1), for_s=600)
    assert [incident.fault for incident in play.done().incidents] == ["outage", "crash", "crash"]


@pytest.mark.parametrize("attempt_s", [0.5, 3.0, 10.0, 25.0])
@pytest.mark.parametrize("failure", [MISTYPED, raised(1, "OSError", step=1, outage="server", failed_read=READ)])
def test_a_job_without_a_step_fails_within_a_minute(attempt_s, failure):
    play = not_started()
    suffer(play, failure, for_s=600, attempt_s=attempt_s, step=0)
    job = play.done()
    assert (job.state, job.quarantined) == (JobState.FAILED, [])
    assert job.ended_at < 55
    assert job.attempt > 1
    assert verdict_view(job)["hint"].startswith("check the address")


@pytest.mark.parametrize("attempt_s", [40, 600])
def test_a_long_set_up_gets_one_more_attempt(attempt_s):
    play = not_started()
    suffer(play, MISTYPED, for_s=7200, attempt_s=attempt_s, step=0)
    assert (play.done().state, play.job.attempt) == (JobState.FAILED, 2)


def test_a_bug_behind_a_short_outage_at_the_start_is_a_crash():
    play = not_started()
    suffer(play, MISTYPED, for_s=1, step=0)
    suffer(play, raised(1, "NameError", step=None, phase="setup"), for_s=600, step=0)
    assert [incident.fault for incident in play.done().incidents] == ["outage", "crash"]


@pytest.mark.parametrize(
    "fields",
    [
        {"restart": Restart(max_restarts=0)},
        {"observe": True},
        {"restart": Restart(policy="never")},
        {"restart": Restart(rules=[Rule("fail", fault="outage")])},
    ],
)
def test_a_job_that_may_not_restart_never_waits(fields):
    job = fails(running(spec_of(**fields)), 1, EIO, step=60).done()
    assert (job.state, job.incidents[0].fault) == (JobState.FAILED, FaultClass.OUTAGE)
    assert "fix the error" not in verdict_view(job)["hint"]


@pytest.mark.parametrize(("command", "state"), [("stop", JobState.STOPPED), ("preempt", JobState.PREEMPTED)])
def test_a_stop_during_the_wait_saves_the_snapshot_at_once(command, state):
    play = fails(running(), 1, EIO, step=60).given(heard("a", "idle", 1, snapshot=HELD), asks(command))
    assert play.job.nodes["a"].order.persist == 1
    written = Persisted(1, attempt=1, step=60, path="/ckpt/step-000060", bytes=8)
    job = play.given(heard("a", "idle", 1, snapshot=HELD, persisted=written)).done()
    assert (job.state, job.attempt, job.newest_checkpoint.step) == (state, 1, 60)


def waiting_on_two_nodes(**fields):
    play = running(spec_of(2, **fields), nodes="ab")
    play.given(ended("a", 1, EIO), heard("a", "failed", 1, step=60), heard("b", "running", 1, step=60), After(1))
    return play.given(*(heard(node, "idle", 1, step=60, snapshot=HELD) for node in "ab"))


def test_a_notice_on_all_nodes_during_the_wait_saves_the_snapshot_at_once():
    play = waiting_on_two_nodes()
    play.given(*(heard(node, "idle", 1, snapshot=HELD, leaving_in_s=30.0) for node in "ab"))
    assert (play.done().stage, play.job.persisting.stage) == (Stage.PERSISTING, Stage.PREEMPTED)


def test_a_restart_ends_the_delay():
    play = fails(running(spec_of(restart=Restart(backoff={"outage": Backoff(300.0, 600.0)}))), 1, EIO, step=60)
    assert play.given(After(299)).job.attempt == 1
    assert play.given(asks("restart")).done().attempt == 2


def test_the_wait_outlives_the_coordinator():
    play = running()
    suffer(play, EIO, for_s=1000)
    play.given(CoordinatorStarted())
    suffer(play, EIO, for_s=7200)
    assert 1800 < play.done().ended_at < 1900


def test_ranks_move_to_a_spare_only_after_the_wait():
    play = running(spec_of(placement=Placement(spares=1))).given(heard("b"))
    while play.job.latest_attempt.nodes == ("a",):
        assert suffer(play, EIO, for_s=1)
    assert play.now > 1800


def test_a_connection_error_beside_a_lost_node_is_no_outage():
    play = running(spec_of(2), nodes="ab").given(ended("a", 1, IN_SAMPLE), heard("a", "failed", 1), silent("b"))
    assert play.done().incidents[0].fault is FaultClass.CRASH


def test_the_error_of_an_outage_outranks_the_lost_peer_that_it_resembles():
    """`@record` puts torch.distributed into every traceback."""
    trace = 'File "/v/site-packages/torch/distributed/elastic/errors.py"\n  File "/v/site-packages/urllib3/util.py"'
    refused = raised(
        1, "ConnectionRefusedError", at=2.0, message="Connection refused", traceback=trace, outage="server"
    )
    peer = raised(0, "RuntimeError", message="Connection closed by peer")
    incident = fails(running(), 1, peer, refused, step=60).done().incidents[0]
    assert (incident.fault, incident.verdict.rank) == (FaultClass.OUTAGE, 1)


def test_a_stored_job_has_its_wait_even_at_the_default():
    assert spec_to_dict(spec_of())["restart"]["outage_wait_s"] == 1800
    changed = spec_of(restart=Restart(outage_wait_s=60.0))
    assert spec_from_dict(spec_to_dict(changed)).restart == changed.restart
