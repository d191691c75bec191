"""Runs 500 fault scenarios, and checks that the simulator detects a missing safety rule."""

from collections import Counter
from typing import Any

import pytest
from tests.simulation.stories import Plot, play
from tests.simulation.world import CALM, LEASE_S, ROUGH, Bugs, Chances
from tests.support.decisions.planted_bugs import caught

from zrun.core.ids import JobId
from zrun.core.states import JobState
from zrun.decisions.actions import Action, PublishState
from zrun.decisions.events import Event, NodeHeard
from zrun.decisions.job import end, orders, running, start
from zrun.decisions.job.machine import JobMachine
from zrun.decisions.job.membership import leases, nodes, reports, silence
from zrun.decisions.job.recovery import faults

STORIES = 500


def test_invariants_hold_in_five_hundred_simulations(sample) -> None:
    seeds = sample(range(STORIES))
    ends: Counter[JobState] = Counter()
    faults_seen: Counter[str] = Counter()
    for seed in seeds:
        job, _ = play(seed)
        ends[job.state] += 1
        faults_seen.update(incident.fault.value for incident in job.incidents)
    assert ends[JobState.SUCCEEDED] > len(seeds) * 0.6
    assert set(ends) >= {JobState.SUCCEEDED, JobState.STOPPED, JobState.PREEMPTED}
    assert faults_seen["preemption"] > len(seeds) * 4 / 100, faults_seen
    assert all(faults_seen[fault] > len(seeds) * 8 / 100 for fault in ("crash", "hang", "node")), faults_seen


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_invariants_hold_in_ten_thousand_simulations() -> None:
    for seed in range(STORIES, 10_000):
        play(seed)


def test_a_coordinator_outage_of_ten_leases_stops_no_worker(sample) -> None:
    for seed in sample(range(30)):
        job, world = play(seed, plot=Plot(CALM, ("coordinator away",), 1, nodes=3, commands=False))
        assert (job.state, len(job.attempts), world.stopped_themselves) == (JobState.SUCCEEDED, 1, 0)


def test_a_leader_that_wakes_while_another_one_leads_does_no_harm(sample) -> None:
    for seed in sample(range(60)):
        play(seed, plot=Plot(troubles=("takeover", "takeover", "crash", "cut", "agent"), how_many=6))


@pytest.mark.parametrize("bugs", [Bugs(endings_sent_once=True), Bugs(runs_sent_once=True)], ids=["stop", "run"])
def test_an_order_that_is_not_repeated_is_caught(bugs: Bugs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(orders, "disagrees", lambda _node, _order: False)  # the machine's own repeating
    assert "does not end" in caught(bugs)


def test_an_agent_that_obeys_an_order_for_an_earlier_incarnation_is_caught() -> None:
    reboots = Plot(ROUGH, ("reboot",), 14, nodes=2, commands=False)
    assert "two attempts alive" in caught(Bugs(dead_self_obeyed=True), plot=reboots)


def test_a_cut_off_agent_that_does_not_end_its_workers_is_caught() -> None:
    assert "two attempts alive" in caught(Bugs(no_self_stop=True))


@pytest.mark.long
def test_the_simulation_detects_an_agent_that_obeys_an_order_after_its_lease() -> None:
    """It was on its way while its node was taken for lost and others were ordered."""
    late = Plot(
        Chances(0.2, 0.5, 0.5, 0.5, 10.0), ("crash", "cut", "cut", "agent"), 14, nodes=2, least=2, commands=False
    )
    assert "two attempts alive" in caught(Bugs(late_orders_obeyed=True), plot=late)


def test_two_of_four_nodes_on_the_far_side_end_their_workers_and_the_others_continue() -> None:
    shrunk = 0
    for seed in range(30):
        job, world = play(seed, plot=Plot(CALM, ("split",), 1, nodes=4, least=2, spares=0, commands=False))
        assert job.state is JobState.SUCCEEDED
        sizes = [len(attempt.assignments) for attempt in job.attempts]
        shrunk += min(sizes) < 4 == sizes[-1]
        assert world.stopped_themselves or len(sizes) == 1
    assert shrunk > 0, "none shrank and grew back"


def test_partitioned_nodes_that_reach_each_other_keep_training_and_their_node_ranks() -> None:
    for seed in range(30):
        job, world = play(seed, plot=FAR_SIDE)
        assert (job.state, len(job.attempts), world.stopped_themselves) == (JobState.SUCCEEDED, 1, 0)


FAR_SIDE = Plot(CALM, ("far side",), 1, nodes=2, least=2, spares=1, commands=False)


def without_extensions(monkeypatch: pytest.MonkeyPatch) -> Bugs:
    """Let progress renew no lease on either side. The extension would otherwise hide a bug in the other rules."""
    monkeypatch.setattr(leases, "extended_leases", lambda *_: frozenset())
    return Bugs(progress_ignored=True)


def test_replacing_partitioned_nodes_that_still_train_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(silence, "classify_silence", lambda _others_s, _lease_s: silence.Silence.LOST)
    assert "two attempts alive" in caught(without_extensions(monkeypatch), plot=FAR_SIDE)


LEAVING = Plot(CALM, ("all leave",), 1, nodes=3, least=3, spares=0, commands=False)


def unsaved(bugs: Bugs | None = None) -> list[str]:
    """What was said of preempted jobs that lost steps."""
    jobs = [play(seed, bugs, plot=LEAVING)[0] for seed in range(80)]
    over = [
        job for job in jobs if job.state is JobState.PREEMPTED and job.latest_attempt and job.latest_attempt.started_at
    ]
    assert over
    return [
        job.reason
        for job in over
        if job.latest_attempt and job.latest_attempt.completed > max(c.step for c in job.checkpoints)
    ]


def test_a_job_whose_nodes_all_leave_in_time_has_saved_its_last_step() -> None:
    assert unsaved() == []


def test_the_simulation_detects_nodes_that_stop_at_different_steps() -> None:
    assert unsaved(Bugs(own_stop_step=True))


TAKEN_PORTS = Plot(CALM, how_many=0, nodes=3, commands=False, taken=0.5)


def test_a_taken_port_costs_no_attempt() -> None:
    assert {len(play(seed, plot=TAKEN_PORTS)[0].attempts) for seed in range(20)} == {1}


def test_an_agent_that_keeps_using_an_old_store_address_is_caught() -> None:
    assert "does not end" in caught(Bugs(old_port_kept=True), plot=TAKEN_PORTS)


def test_a_port_that_is_not_sent_to_the_other_nodes_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reports, "_record_store_port", lambda _turn, _event: None)
    assert "does not end" in caught(plot=Plot(CALM, nodes=2))


def test_continuing_without_waiting_for_leases_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(end, "describe_active_nodes", lambda _job: [])
    monkeypatch.setattr(start, "describe_stray_nodes", lambda _job: [])
    assert "two attempts alive" in caught()


def test_taking_a_goodbye_for_the_end_of_a_lease_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = nodes.is_down
    monkeypatch.setattr(nodes, "is_down", lambda job, node: bool(node.silent or node.gone) or honest(job, node))
    assert "alive" in caught()


def test_missing_an_agent_restart_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = faults.check_member

    def blind(turn: Any, node: Any) -> None:
        assignment = turn.job.latest_attempt.assignment_of(node.name) if turn.job.latest_attempt else None
        if assignment is None or assignment.boot == node.boot:
            honest(turn, node)

    monkeypatch.setattr(faults, "check_member", blind)
    assert "does not end" in caught()


RESTARTS = Plot(ROUGH, ("crash", "crash", "cut", "coordinator"), 14, commands=False)


def test_no_grace_for_agents_after_a_coordinator_restart_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(silence, "RECONNECT_S", -LEASE_S)
    assert "two attempts alive" in caught(without_extensions(monkeypatch), plot=RESTARTS)


@pytest.mark.long
def test_taking_the_silence_of_all_after_a_coordinator_restart_for_their_loss_is_caught(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Ending the grace at once does no harm by itself: all are silent alike, so the silence is excused."""

    def hasty(turn: Any, event: Any) -> None:
        honest(turn, event)
        silence.end_reconnect_grace(turn)
        for node in turn.job.nodes.values():
            node.excused = False

    honest = silence.handle_coordinator_started
    monkeypatch.setattr(silence, "handle_coordinator_started", hasty)
    assert "two attempts alive" in caught(without_extensions(monkeypatch), plot=RESTARTS)


def test_nodes_that_were_in_touch_all_the_time_are_not_waited_for_when_another_one_returns() -> None:
    """They have nothing new to say: seed 29 waited for them without end."""
    play(29, plot=RESTARTS)


def test_an_incident_that_is_never_closed_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(running, "record_recovery", lambda _turn, _words: None)
    monkeypatch.setattr("zrun.decisions.job.context.EventContext.close_incident", lambda _turn, _words: None)
    assert "still open" in caught()


class Forgetful(JobMachine):
    """Decides by something that is not in the journal."""

    made = 0

    def __init__(self, job: JobId) -> None:
        super().__init__(job)
        Forgetful.made += 1
        self.life = Forgetful.made

    def handle(self, event: Event, number: int, now: float) -> list[Action]:
        actions = super().handle(event, number, now)
        forgets = self.life % 2 and isinstance(event, NodeHeard)  # words alone: without an order nothing would go on
        return [action for action in actions if not (forgets and isinstance(action, PublishState))]


class Late(JobMachine):
    """A deadline that is not the expression it is checked by."""

    def deadline(self) -> float:
        return super().deadline() - 1e-6


def test_answers_that_replay_does_not_give_again_are_caught() -> None:
    assert "replay differs" in caught(make=Forgetful)


def test_a_deadline_that_differs_from_its_check_is_caught() -> None:
    assert "reached and stays" in caught(make=Late)
