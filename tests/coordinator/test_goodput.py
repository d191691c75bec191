"""The goodput's parts add up to the wall time, whatever happens to a job and to its coordinator."""

import random
from dataclasses import replace

import pytest
from msgspec import structs
from tests.simulation.shared import SimulatedCluster
from tests.support.coordinator.simulated_run import Run

from zrun.core.ipc.heartbeat import Phase
from zrun.core.ipc.time_account import Account, Part, pack_accounts
from zrun.decisions.events import CheckpointCommitted, Submitted
from zrun.decisions.views.standstill import EVERY_S, SHORTEST_S

UNNOTICED_S = SHORTEST_S + 2 * EVERY_S
"""A shorter silence counts as training until it is known to be a standstill."""


def differences(before, after):
    return {cause: after.get(cause, 0.0) - before.get(cause, 0.0) for cause in before | after}


@pytest.mark.parametrize("seed", range(16))
def test_the_parts_are_the_wall_time_whatever_happens(tmp_path, seed):
    chance = random.Random(seed)
    with SimulatedCluster(tmp_path, 1) as sim:
        run = Run(sim, is_watched=bool(seed % 2)).passes(10, trains=True)
        trained_s = run.spent()["train"]
        for _ in range(16):
            what = chance.choice(["train", "train", "stand", "restart", "stop", "agent", "coordinator", "coordinator"])
            step_and_attempt = (run.step, run.job.state.attempt)
            is_step_unseen = sim.wall - run.stepped_unix <= 2 * EVERY_S
            if what == "coordinator":
                before = run.spent()
                down_s = chance.choice([0.0, 30.0])
                changes = differences(before, run.restart_coordinator(down_s).spent())
                if run.job.state.has_ended:
                    assert not any(changes.values())
                assert sum(changes.values()) == pytest.approx(0.0 if run.job.state.has_ended else down_s, abs=0.01)
                # Only a silence that was still too short to be noticed may move, and never into the training.
                assert -UNNOTICED_S <= changes.pop("train", 0.0) <= 0.01
                assert min(changes.values()) >= -0.01
            elif run.job.state.has_ended and what != "stand":
                sim.tell(run.job, "resume")
            elif what in {"restart", "stop"}:
                sim.tell(run.job, what)
            elif what == "agent" and run.node.on:
                run.node.dies()
            elif what == "agent":
                run.node.comes_back(rebooted=True)
            run.passes(chance.choice([1, 3, 20]), trains=what == "train")

            spent = run.spent()
            wall_s = (run.ended_unix or sim.wall) - run.submitted_unix
            assert min(spent.values()) >= 0
            assert sum(spent.values()) == pytest.approx(wall_s, abs=1.0 if run.ended_unix else 0.01)
            assert run.goodput() == pytest.approx(spent.get("train", 0.0) / sum(spent.values()), abs=1e-3)
            if not is_step_unseen and step_and_attempt == (run.step, run.job.state.attempt):
                assert spent.get("train", 0.0) <= trained_s + UNNOTICED_S
            else:
                trained_s = spent.get("train", 0.0)


@pytest.mark.parametrize("seed", range(48))
def test_no_request_changes_what_the_time_before_it_was(tmp_path, seed):
    """The coordinator may be frozen before a request, and may see the ranks again only later, or never."""
    chance = random.Random(seed)
    with SimulatedCluster(tmp_path, 1) as sim:
        run = Run(sim, is_watched=bool(seed % 2))
        for _ in range(4):
            before = run.passes(10, trains=True).spent()
            stood_s = chance.choice([0, 0, 4, 8])
            frozen_s = chance.choice([0, 28])
            trains = bool(frozen_s) and chance.random() < 0.6
            run.passes(stood_s).freeze_coordinator(frozen_s, trains=trains)
            if chance.random() < 0.5:
                sim.sweep.run()
            hung_s = 0 if trains else stood_s + frozen_s
            # Only time shows that a short silence was a hang, and only a report that one in a freeze was.
            exit_s = chance.choice([6] if hung_s else [0, 2])
            run.request(chance.choice(["restart", "stop", "stop_now"]), exit_s, wakes=chance.random() < 0.5)

            changes = differences(before, run.spent())
            assert changes.get("hang", 0.0) == pytest.approx(hung_s, abs=1.5)
            assert changes["train"] + changes.get("again", 0.0) == pytest.approx(stood_s + frozen_s - hung_s, abs=1.5)
            if run.job.state.has_ended:
                ended = run.spent()
                assert run.restart_coordinator().spent() == pytest.approx(ended, abs=0.01)
                sim.tell(run.job, "resume")
            run.step = 5
            run.passes(10, trains=True)


@pytest.fixture
def run(tmp_path):
    with SimulatedCluster(tmp_path, 1) as sim:
        yield Run(sim).passes(60, trains=True)


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_dead_agent_costs_the_same_after_each_restart_of_the_coordinator(run, is_killed):
    run.node.dies()
    before = run.passes(120).spent()
    assert before["hang"] == pytest.approx(120, abs=2)
    assert run.restart_coordinator(is_killed=is_killed).spent() == pytest.approx(before, abs=0.01)

    run.node.comes_back(rebooted=True)
    run.passes(30, trains=True).sim.tell(run.job, "stop")
    final = run.passes(10).job.views.verdict()["goodput"]
    assert run.restart_coordinator(3600.0, is_killed=is_killed).job.views.verdict()["goodput"] == final < 0.5


@pytest.mark.parametrize("unsaved_s", [0, 20])
def test_an_early_end_loses_the_unsaved_steps_except_in_an_older_run(run, unsaved_s):
    run.sim.cluster.emit(run.id, CheckpointCommitted(1, run.step, "", "/c/step-1", 1, 0.1))
    before = run.passes(unsaved_s, trains=True).spent()
    spent = run.request("stop_now").spent()
    assert spent.get("again", 0.0) == pytest.approx(unsaved_s, rel=0.15)
    assert spent["train"] + spent.get("again", 0.0) == pytest.approx(before["train"], abs=0.01)

    for index, entry in enumerate(run.sim.journal.entries):
        if isinstance(entry.event, Submitted):
            older = structs.replace(entry.event, counts_unsaved_steps=False)
            run.sim.journal.entries[index] = replace(entry, event=older)
    assert run.restart_coordinator().spent()["train"] == pytest.approx(before["train"], abs=0.01)


def test_a_job_that_trains_on_without_its_coordinator_loses_nothing(run):
    before = run.spent()
    changes = differences(before, run.restart_coordinator(30.0, is_killed=True).passes(3, trains=True).spent())
    assert changes == pytest.approx(dict.fromkeys(before, 0.0) | {"train": 33.0}, abs=0.01)


@pytest.mark.parametrize("has_series", [True, False])
def test_a_job_that_died_with_its_coordinator_has_not_trained_since(run, has_series):
    trained_s = run.spent()["train"]
    run.node.dies(noticed=False)
    run.sim.file_writer.drain(600.0)
    if not has_series:
        (run.job.folder.root / "series.json").unlink()
    spent = run.restart_coordinator(3600.0, is_killed=True).passes(30).spent()
    assert trained_s - 12 <= spent["train"] <= trained_s


@pytest.mark.parametrize("is_watched", [False, True])
@pytest.mark.parametrize("what", ["stop", "restart"])
@pytest.mark.parametrize("saved_s", [3, 40])
def test_a_save_that_is_under_way_at_a_request_is_no_hang(tmp_path, is_watched, what, saved_s):
    with SimulatedCluster(tmp_path, 1) as sim:
        run = Run(sim, is_watched=is_watched)
        run.accounts = pack_accounts({0: Account(0, 5, 1.0, (0.0,) * len(Part))})
        before = run.passes(20, trains=True).spent()
        run.phase = Phase.SAVE
        assert "hang" not in run.passes(saved_s).spent()
        changes = differences(before, run.request(what, 10).spent())
        assert "hang" not in changes
        assert changes["save"] == pytest.approx(saved_s, abs=1.5)


def test_a_node_that_dies_in_a_save_has_stalled(run):
    run.accounts = pack_accounts({0: Account(0, 5, 1.0, (0.0,) * len(Part))})
    run.phase = Phase.SAVE
    run.passes(2).node.dies()
    spent = run.passes(120).spent()
    assert (spent["hang"], spent.get("save", 0.0)) == pytest.approx((122, 0), abs=2)
