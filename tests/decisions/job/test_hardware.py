"""The job machine tells bad hardware from bad data and code."""

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import (
    After,
    asks,
    committed,
    ended,
    heard,
    killed,
    running,
    silent,
    spec_of,
    started,
    suspects,
    verified,
)
from tests.support.decisions.hardware import BATCH, ECC, XID, all_report, error, fail, with_spares

from zrun.decisions.actions import StrikeNode
from zrun.decisions.events import NodeCleared, NodesChecked, SparesFailed, StragglersChanged
from zrun.spec.job import Placement, Torchrun, Watchdog


def hang(play, kind="stalled-in-collective"):
    play.given(
        replace(suspects(play.job.attempt, provable=True), ranks=[0, 1, 2, 3], kind=kind, node=None, ambiguous=True),
        After(4),
    )
    return all_report(play, "idle")


def strikes(play):
    return [(a.node, a.hardware) for *_, actions in play.journal for a in actions if isinstance(a, StrikeNode)]


def test_a_spare_replaces_a_node_with_an_ecc_error():
    play = fail(with_spares(), error("b", ECC))
    job = play.done()
    assert (job.incidents[0].fault, job.latest_attempt.nodes, job.spares) == ("hardware", ("a", "c"), ())
    assert strikes(play) == [("b", True)]


def test_an_elastic_job_shrinks_and_grows_only_after_the_node_is_cleared():
    play = fail(running(replace(spec_of(2), nodes_min=1), nodes="ab"), error("b", ECC))
    all_report(play, "running").given(started(2), committed(2, 70))
    assert (play.job.state, play.job.latest_attempt.nodes) == ("RUNNING", ("a",))
    all_report(play.given(NodeCleared("b", "admin"), committed(2, 80)), "idle")
    assert play.done().latest_attempt.nodes == ("a", "b")


def test_without_another_node_the_job_retries_and_then_blames_the_hardware():
    play = with_spares("")
    for _ in range(4):
        fail(play, error("b", ECC))
    job = play.done()
    assert (job.state, job.attempt, job.quarantined) == ("FAILED", 4, [])
    assert "replace b" in job.incidents[-1].hint


def test_an_error_on_every_node_does_not_use_up_all_nodes():
    play = with_spares("cdefgh")
    while not play.job.has_ended:
        fail(play, error(play.job.latest_attempt.nodes[1], ECC))
    assert [node for node, _ in strikes(play)] == list("bcde")


@pytest.mark.parametrize(
    ("message", "fault"), [("CUDA error: unspecified launch failure", "hardware"), ("typo", "crash")]
)
def test_a_late_health_report_explains_only_plausible_symptoms(message, fault):
    play = with_spares().given(ended("b", 1, error("b", message, device_step=60)), After(2))
    job = play.given(heard("b", "idle", 1, hardware_problem=XID), heard("a", "idle", 1)).done()
    assert (job.incidents[0].fault, job.latest_attempt.nodes) == (fault, ("a", "c"))
    assert bool(job.spent.batch_strikes) == (fault == "crash")


def test_an_unhealthy_node_is_drained_once_there_is_a_checkpoint_and_a_replacement():
    play = with_spares("").given(heard("b", "running", 1, hardware_problem=XID), committed(1, 60))
    assert play.job.state == "RUNNING"
    assert play.given(heard("c")).job.pending_stop.how == "save"
    job = all_report(play, "idle").done()
    assert (job.incidents[0].fault, job.latest_attempt.nodes) == ("hardware", ("a", "c"))
    assert with_spares().given(heard("b", "running", 1, hardware_problem=XID)).job.pending_stop is None


def test_an_unhealthy_node_is_used_as_a_last_resort():
    play = with_spares("").given(heard("b", "running", 1, hardware_problem=XID), asks("restart"))
    assert all_report(play, "idle").done().attempt == 2


def test_a_failure_that_stays_with_the_node_skips_no_batch():
    play = fail(fail(with_spares(), error("b")), error("b"))
    assert (play.job.latest_attempt.nodes, strikes(play)) == (("a", "c"), [])
    job = play.given(started(3, 60), verified(3, 61)).done()
    assert (job.quarantined, strikes(play)) == ([], [("b", False)])


@pytest.mark.parametrize("cause", ["data", "code"])
def test_a_failure_that_follows_the_rank_clears_the_node(cause):
    play = with_spares()
    for node in "bbc":
        fail(play, error(node))
    assert (play.job.quarantined, play.job.spares) == ([BATCH], ("b",))
    if cause == "code":
        assert "a bug, not the data" in fail(play, error("c", batch="e0-s000062-0")).done().reason
    else:
        assert play.given(started(4, 60), verified(4, 70)).done().state == "RUNNING"
    assert strikes(play) == []


@pytest.mark.parametrize("failures", [[error("a", rank=0), error("b")], [killed(2, "b")]])
def test_failures_on_several_nodes_and_external_kills_move_nothing(failures):
    assert fail(fail(with_spares(), *failures), *failures).done().latest_attempt.nodes == ("a", "b")


def test_a_job_that_is_short_of_nodes_takes_an_excluded_one_back():
    play = all_report(fail(with_spares(), error("b", ECC)), "running").given(silent("c"), After(2))
    assert "b is excluded" in all_report(play, "idle").job.reason
    assert play.given(After(30)).done().latest_attempt.nodes == ("a", "b")


def test_the_short_wait_of_a_torchrun_command_does_not_expire_during_an_exclusion():
    spec = spec_of(2, placement=Placement(spares=1, wait_s=10.0), torchrun=Torchrun())
    play = running(spec, nodes="ab").given(heard("c"), verified(1, 60))
    play = all_report(fail(play, error("b", ECC)), "running").given(silent("c"), After(2))
    assert "b is excluded" in all_report(play, "idle").job.reason
    assert play.given(After(15)).done().state == "RECOVERING"
    assert play.given(After(15)).done().latest_attempt.nodes == ("a", "b")


def test_a_lost_node_gets_the_strike_although_a_peer_failed_first():
    play = fail(with_spares().given(ended("a", 1, error("a", "Connection closed by peer", 0)), silent("b")))
    assert strikes(play) == [("b", False)]


@pytest.mark.parametrize(
    ("result", "nodes", "fault"),
    [
        (NodesChecked(1, "", {"a": "no result"}), "cb", "hardware"),
        (NodesChecked(1, "", links=[("a", "b")]), "ac", "hang"),
        (NodesChecked(1, "", {"c": "no result"}), "ab", "hang"),
        (NodesChecked(1, "all passed"), "ab", "hang"),
        (After(400), "ab", "hang"),
        (asks("restart"), "ab", "hang"),
    ],
)
def test_a_hang_without_a_culprit_waits_for_the_node_check(result, nodes, fault):
    play = hang(with_spares()).given(After(60))
    assert play.job.attempt == 1
    job = play.given(result).done()
    assert (job.attempt, job.latest_attempt.nodes, job.incidents[0].fault) == (2, tuple(nodes), fault)


def test_the_node_check_is_skipped_for_a_deadlock_or_when_off():
    assert hang(with_spares(), "deadlock").job.attempt == 2
    assert hang(with_spares(watchdog=Watchdog(node_check_s=None))).job.attempt == 2


def test_slow_ranks_are_moved_only_once():
    play = with_spares("cd").given(StragglersChanged(1, {"b": "slow"}))
    all_report(all_report(play, "idle"), "running").given(started(2, 60), StragglersChanged(2, {"c": "slow"}))
    job = play.done()
    assert (job.state, job.latest_attempt.nodes, job.nodes["b"].excluded) == ("RUNNING", ("a", "c"), "")


def test_a_hang_that_repeats_after_a_node_was_lost_during_the_first_is_checked():
    play = with_spares("cd")
    stalled = replace(suspects(1, provable=True), ranks=[0, 1, 2, 3], kind="stalled-in-collective", node=None)
    play.given(replace(stalled, ambiguous=True), After(4), silent("b"))
    all_report(play, "idle").given(After(60))
    assert (play.job.attempt, play.job.incidents[0].fault, play.job.incidents[0].lost_nodes) == (2, "hang", ["b"])
    job = hang(play).given(NodesChecked(2, "", {"a": "no result"}), After(10)).done()
    assert (job.attempt, sorted(job.latest_attempt.nodes)) == (3, ["c", "d"])


def test_an_intermittent_fault_gets_another_check_but_not_forever():
    play = with_spares()
    for incident in (1, 2, 3):
        hang(play).given(NodesChecked(incident, "all passed"), After(10))
        assert play.job.attempt == incident + 1
    assert "max_without_progress" in hang(play).done().reason


def test_without_the_node_check_a_repeated_hang_ends_the_job_at_max_without_progress():
    play = with_spares(watchdog=Watchdog(node_check_s=None))
    for attempt in (2, 3, 4):
        assert hang(play).given(After(10)).job.attempt == attempt
    assert "max_without_progress" in hang(play).done().reason


def test_a_failed_check_excludes_only_nodes_that_are_still_spares():
    job = with_spares("cd").given(SparesFailed({"a": "no result", "c": "no result"})).done()
    assert [name for name, node in job.nodes.items() if node.excluded] == ["c"]
    assert (job.state, job.attempt, job.incidents) == ("RUNNING", 1, [])
