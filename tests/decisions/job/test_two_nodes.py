"""Attempts on two nodes: distributing the store's address, and handling silent nodes."""

from typing import Any

import pytest
from tests.decisions.playbook import (
    After,
    Playbook,
    asks,
    committed,
    ended,
    gives,
    gone,
    heard,
    killed,
    opens,
    raised,
    records,
    running,
    silent,
    spec_of,
    started,
    submitted,
    verified,
)

from zrun.cli.output.verdict import format_verdict
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.decisions.actions import PublishState, SendDesiredState, StrikeNode
from zrun.decisions.events import CoordinatorStarted, NodeSilent
from zrun.decisions.job.launch_plan import build_launch_plan
from zrun.decisions.job.membership.silence import RECONNECT_S, Silence, classify_silence
from zrun.decisions.root_cause.choice import find_root_cause
from zrun.decisions.transitions import Stage
from zrun.decisions.views.account import without_cause
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.incidents import incident_summary
from zrun.spec.job import Budgets, JobSpec, Restart, Standby
from zrun.wire.order import LaunchPlan, Peer

AT_A: dict[str, Any] = {"address": "10.0.0.1", "peer_port": 4001}
AT_B: dict[str, Any] = {"address": "10.0.0.2", "peer_port": 4002}


def begun() -> Playbook:
    play = Playbook(spec_of(2))
    return play.given(submitted(play.spec), heard("a", **AT_A), heard("b", **AT_B))


def plan_for(play: Playbook, node: str) -> LaunchPlan:
    current = play.job.latest_attempt
    assert current is not None
    assignment = current.assignment_of(node)
    assert assignment is not None
    return build_launch_plan(play.job, current, assignment)


def test_every_node_gets_its_peers_addresses_and_the_first_picks_the_port() -> None:
    play = begun()
    told = plan_for(play, "b")
    assert (told.master_addr, told.master_port, told.nnodes) == ("10.0.0.1", 0, 2)
    assert told.peers == [Peer("a", "10.0.0.1", 4001), Peer("b", "10.0.0.2", 4002)]
    assert plan_for(play, "a").master_port == 0


def test_the_first_nodes_port_is_sent_to_the_others_at_once() -> None:
    play = begun()
    play >> heard("a", "starting", 1, master_port=20001, **AT_A)
    play << gives("b", run=1)
    play.done()
    assert (plan_for(play, "b").master_port, plan_for(play, "a").master_port) == (20001, 0)


def test_another_port_of_the_same_attempt_replaces_the_first_and_costs_nothing() -> None:
    play = begun().given(heard("a", "starting", 1, master_port=20001, **AT_A), heard("b", "starting", 1, **AT_B))
    play >> heard("a", "starting", 1, master_port=20002, **AT_A)
    play << records("store-moved")
    play << gives("b", run=1)
    play.done()
    assert (plan_for(play, "b").master_port, play.job.attempt, play.job.restarts) == (20002, 1, 0)


def test_only_the_first_node_of_this_very_attempt_says_where_the_store_is() -> None:
    play = begun().given(heard("b", "starting", 1, master_port=666, **AT_B))
    play = play.given(heard("a", "idle", 0, seen=0, master_port=667, **AT_A))
    assert plan_for(play, "b").master_port == 0


def test_a_single_node_uses_the_loopback_address() -> None:
    play = Playbook()
    play.given(submitted(play.spec), heard("a", **AT_A))
    assert plan_for(play, "a").master_addr == "127.0.0.1"


def test_peer_keys_are_not_part_of_the_state_machine() -> None:
    play = begun()
    given = [action for _, _, _, actions in play.journal for action in actions if isinstance(action, SendDesiredState)]
    assert {give.order.run.key for give in given if give.order.run} == {""}


def test_a_rank_killed_after_a_notice_is_a_preemption() -> None:
    told = Failure(1, "b", FailureKind.PREEMPTED, 1.0, signal="SIGKILL", message="evicted", step=61)
    verdict = find_root_cause([told, killed(0, at=1.5)])
    assert (verdict.fault, verdict.rank, verdict.node) == (FaultClass.PREEMPTION, 1, "b")
    assert verdict.headline == "rank 1: evicted: killed by SIGKILL (step 61)"


def test_a_launch_that_lost_its_store_is_secondary_to_the_lost_node() -> None:
    message = "torchrun ended before any rank was there (code 1): its TCPStore at 10.0.0.1:20001 failed"
    verdict = find_root_cause([Failure(-1, "b", FailureKind.EXITED, 1.0, exit_code=1, message=message)], None, ["a"])
    assert (verdict.fault, verdict.node) == (FaultClass.NODE, "a")


def test_nodes_that_fall_silent_together_are_not_replaced() -> None:
    play = running(spec_of(2), nodes="ab").given(heard("c"), heard("d"))
    play.given(NodeSilent("a", "a1", together=True), NodeSilent("b", "b1", together=True), After(600.0))
    assert (play.job.attempt, play.job.incidents) == (1, [])
    play.given(heard("a", "running", 1), heard("b", "running", 1), After(60.0))
    assert (play.done().attempt, play.job.incidents) == (1, [])


def test_when_one_of_two_silent_nodes_returns_the_other_gets_a_grace_period() -> None:
    play = running(spec_of(2), nodes="ab").given(heard("c"))
    play.given(NodeSilent("a", "a1", together=True), NodeSilent("b", "b1", together=True), heard("a", "running", 1))
    play.given(After(RECONNECT_S + 2.9))
    assert play.job.incidents == []
    play >> After(0.2) << opens("node", "lost contact with b") << gives("a", ends="kill") << gives("b", ends="kill")
    play.done()


def test_with_fence_lease_silence_together_is_a_loss_too() -> None:
    play = running(spec_of(2, restart=Restart(fence="lease")), nodes="ab").given(heard("c"), heard("d"))
    play.given(NodeSilent("a", "a1", together=True), NodeSilent("b", "b1", together=True))
    assert play.done().attempts[1].nodes == ("c", "d")


@pytest.mark.parametrize(
    ("others_s", "meant"),
    [
        ([0.6], Silence.LOST),
        ([5.0, 0.2], Silence.LOST),
        ([2.0], Silence.UNCLEAR),
        ([3.0, 3.1], Silence.TOGETHER),
        ([], Silence.TOGETHER),
    ],
)
def test_a_silent_node_is_lost_if_another_was_in_touch_while_it_decided(others_s: list[float], meant: Silence) -> None:
    assert classify_silence(others_s, 3.0) is meant


def second_attempt(spec: JobSpec, *, began: bool = True) -> tuple[LaunchPlan, LaunchPlan]:
    play = running(spec, nodes="ab") if began else Playbook(spec).given(submitted(spec), heard("a"), heard("b"))
    assert not plan_for(play, "a").warm
    play.given(ended("a", 1, killed(0)), heard("a", "failed", 1), heard("a", "idle", 1), heard("b", "idle", 1))
    play.given(After(60))
    assert play.job.attempt == 2
    return plan_for(play, "a"), plan_for(play, "b")


def test_a_restart_over_two_nodes_is_from_standbys_on_both_or_on_none() -> None:
    assert [plan.warm for plan in second_attempt(spec_of(2))] == [True, True]
    assert [plan.warm for plan in second_attempt(spec_of(2, standby=Standby(enabled=False)))] == [False, False]
    assert [plan.warm for plan in second_attempt(spec_of(2, launcher="torchrun"))] == [False, False]


def test_after_an_attempt_that_never_got_going_torchrun_starts_the_next() -> None:
    assert [plan.warm for plan in second_attempt(spec_of(2), began=False)] == [False, False]


def test_a_flapping_node_has_its_own_budget() -> None:
    play = running(spec_of(2, restart=Restart(budgets=Budgets(membership=2))), nodes="ab")
    for life in range(2, 6):
        attempt = play.job.attempt
        play.given(heard("b", "idle", boot=f"b{life}"), heard("a", "idle", attempt, collected=9), After(60.0))
        if play.job.has_ended:
            break
        assert play.job.attempt == attempt + 1
    job = play.done()
    assert [incident.fault.value for incident in job.incidents] == ["node", "membership", "membership", "membership"]
    assert "was already lost and rejoined earlier in this launch" in job.incidents[1].verdict.because[-1]  # type: ignore[union-attr]
    assert (job.stage, job.attempt) == (Stage.FAILED, 4)
    assert "the membership budget of 2 is exhausted without progress" in job.reason


def reset(node: str, rank: int) -> Failure:
    return raised(rank, "RuntimeError", node, message="Connection reset by peer", step=136)


def test_a_dead_node_is_named_and_its_peers_error_never_is() -> None:
    play = running(spec_of(2), nodes="ab")
    play.given(ended("a", 1, reset("a", 0)), heard("a", "failed", 1), After(1.5), heard("a", "idle", 1), silent("b"))
    said = [one.reason for *_, actions in play.journal for one in actions if isinstance(one, PublishState)]
    assert not [reason for reason in said if "Connection reset" in reason]
    assert play.done().incidents[0].headline == "node b was lost"


def test_a_broken_connection_is_the_headline_if_every_node_has_answered() -> None:
    play = running(spec_of(2), nodes="ab").given(ended("a", 1, reset("a", 0)), heard("a", "failed", 1), After(1.5))
    play.given(heard("a", "idle", 1), heard("b", "idle", 1))
    assert "Connection reset by peer" in play.done().incidents[0].headline


@pytest.mark.parametrize("late_s", [0.1, 10.0])
def test_a_node_that_stopped_its_ranks_for_want_of_the_first_is_not_blamed(late_s) -> None:
    play = running(spec_of(2), nodes="ab").given(verified(1, 112))
    play.given(CoordinatorStarted(), asks("relaunched"), heard("a", boot="a2"), After(late_s))
    cut_off = Failure(-1, "b", FailureKind.NODE, 1.0, message="node b was cut off")
    play.given(ended("b", 1, cut_off, Failure(2, "b", FailureKind.ENDED_BY_US, 1.1, step=136)), heard("b", "idle", 1))
    play.given(After(5), started(2, resumed=100))
    (incident,) = play.done().incidents
    assert (incident.headline, incident.steps_lost) == ("node a was lost", 35)
    assert [one.node for *_, actions in play.journal for one in actions if isinstance(one, StrikeNode)] == ["a"]


def test_a_departure_that_turns_out_to_be_a_preemption_of_all_is_no_second_fault() -> None:
    play = running(spec_of(2), nodes="ab").given(heard("b", "running", 1, leaving_in_s=600.0), asks("preempt"))
    play.given(committed(1, 70), *(heard(node, "idle", 1, stopped_at=70) for node in "ab"))
    assert play.job.reason == "preemption requested by a person; all ranks stopped after step 70 and saved it"
    play.given(gone("a"), gone("b"), asks("resume"), heard("a", boot="a2"), heard("b", boot="b2"), started(2, 70))
    (incident,) = play.done().incidents
    assert (incident.steps_lost, incident.recovered_s) == (0, None)
    status = {"state": "SUCCEEDED", "incidents": [incident_summary(play.job, incident)]}
    assert "survived" not in "".join(format_verdict(decode_status(status), "/run"))


def test_a_fault_during_a_stop_leaves_no_half_sentence_where_it_was_already_shown() -> None:
    play = running(spec_of(2), nodes="ab").given(asks("preempt"), ended("a", 1, killed(0)))
    job = play.given(heard("a", "idle", 1), heard("b", "idle", 1)).done()
    assert without_cause(job.reason, job.incidents[0].headline).endswith("no checkpoint of its own")
