"""Real runs of 0.10.0 keep their facts when their journals are replayed under rules that would have decided otherwise."""

import json
import sqlite3
from contextlib import closing

import pytest
from tests.golden import histories, runs, shown
from tests.support.golden.coordinators import started_coordinator
from tests.support.golden.other_rules import OTHER_RULES, change_rules
from tests.support.golden.releases import GOLDEN, without_new_fields

from zrun.coordinator.embedded import submit_embedded
from zrun.coordinator.jobs.saved_state import decode_state, encode_state
from zrun.coordinator.journal.store import FORMAT
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import FactsRestored, NodeHeard, TimerFired
from zrun.launch.supervisor.start import request_resume
from zrun.wire.report import Doing

RELEASE = GOLDEN / "0.10.0"
SHOWN = shown.read(RELEASE)
WITH_FAULTS = sorted([*RELEASE.glob("upgrade-*"), *RELEASE.glob("failed-*")])
NODE = "golden-node"


@pytest.fixture
def unpack(tmp_path):
    def unpack(name, pattern="runs/*"):
        runs.unpack(RELEASE / f"{name}.tar.xz", tmp_path)
        (root,) = tmp_path.glob(pattern)
        return RunFolder(root)

    return unpack


def list_corrections(run):
    entries = [entry for history in histories.read(run.journal).values() for entry in history]
    return [entry.event for entry in entries if isinstance(entry.event, FactsRestored)]


def list_orders(job):
    return {name: node.order.run.attempt for name, node in job.state.nodes.items() if node.order and node.order.run}


@pytest.mark.parametrize("rules", OTHER_RULES)
@pytest.mark.parametrize("archive", WITH_FAULTS, ids=shown.name_of)
def test_a_run_is_shown_and_resumed_as_before(archive, rules, monkeypatch):
    change_rules(monkeypatch, rules)
    today = shown.collect(archive)
    for job, then in SHOWN[shown.name_of(archive)].items():
        now = without_new_fields(today[job], then)
        for part in then.keys() - {"resume without a verdict"}:
            assert now[part] == then[part], part

        # Only a verdict has the decisions. The journal alone still gives the save, and an unused number.
        if (resume := then.get("resume without a verdict")) is not None:
            assert now["resume without a verdict"]["state"] == resume["state"]
            if resume["plan"]:
                plan = now["resume without a verdict"]["plan"]
                assert plan["attempt"] >= resume["plan"]["attempt"]
                assert all(plan[key] == resume["plan"][key] for key in ("resume", "fresh", "rollback_step"))


@pytest.mark.parametrize("archive", WITH_FAULTS, ids=shown.name_of)
def test_a_run_whose_replay_agrees_is_not_corrected(archive, tmp_path):
    runs.unpack(archive, tmp_path)
    (journal,) = tmp_path.glob("**/journal.db")
    run = RunFolder(journal.parent)
    with started_coordinator(run, embedded=run.root.name != runs.COORDINATOR):
        pass
    assert list_corrections(run) == []


@pytest.mark.parametrize(
    ("name", "rules"), [("upgrade-skipped-data", "never restarts"), ("failed-stream", "always restarts")]
)
def test_the_correction_outlasts_the_verdict_and_costs_no_file(unpack, monkeypatch, name, rules):
    change_rules(monkeypatch, rules)
    run = unpack(name)
    stored = shown.select_facts(json.loads(run.verdict_file.read_text()))
    incidents = {path: path.read_bytes() for path in run.root.glob("incidents/*/*.*")}
    events = run.events.read_text()
    with started_coordinator(run, embedded=True):
        pass
    assert shown.select_facts(json.loads(run.verdict_file.read_text())) == stored
    assert {path: path.read_bytes() for path in run.root.glob("incidents/*/*.*")} == incidents
    assert json.loads(run.events.read_text().removeprefix(events).splitlines()[0])["event"] == "FactsRestored"

    run.verdict_file.unlink()
    with started_coordinator(run, embedded=True) as cluster:
        job = cluster.jobs[run.job]
        assert shown.select_facts(job.views.status()) == stored
        assert decode_state(encode_state(job.saved_state())).job.attempts[-1].stored_view["attempt"] == 3
    assert len(list_corrections(run)) == 1


def test_a_snapshot_that_was_written_after_the_replays_end_is_a_checkpoint(unpack, monkeypatch):
    change_rules(monkeypatch, "never restarts")
    run = unpack("failed-stream")
    stored = json.loads(run.verdict_file.read_text())["saved"]
    run.verdict_file.unlink()
    with started_coordinator(run, embedded=True) as cluster:
        assert cluster.jobs[run.job].views.status()["saved"] == stored


def test_a_launch_that_has_not_got_its_coordinator_leaves_the_state_for_the_next(unpack, monkeypatch):
    change_rules(monkeypatch, "always restarts")
    run = unpack("failed-stream")
    request_resume(run, {})
    request_resume(run, {})
    with started_coordinator(run, embedded=True) as cluster:
        assert (cluster.jobs[run.job].state.state, cluster.jobs[run.job].state.attempt) == ("FAILED", 3)


def test_a_verdict_from_before_a_resume_does_not_end_the_job(unpack, monkeypatch):
    run = unpack("upgrade-skipped-data")
    old_verdict = run.verdict_file.read_text()
    monkeypatch.setattr("zrun.coordinator.cluster.startup.RELEASE", "0.10.1")
    request_resume(run, {})
    with started_coordinator(run, embedded=True) as cluster:
        submit_embedded(cluster, run)
    run.verdict_file.write_text(old_verdict)
    with started_coordinator(run, embedded=True) as cluster:
        assert cluster.jobs[run.job].state.state == "PENDING"


@pytest.mark.parametrize("damage", ["", "{", "[]", '{"state": "FAILED"}', '{"before_resume": 3}'])
def test_a_damaged_verdict_counts_as_none(unpack, monkeypatch, damage):
    change_rules(monkeypatch, "never restarts")
    run = unpack("upgrade-killed")
    run.verdict_file.write_text(damage)
    with started_coordinator(run, embedded=True) as cluster:
        job = cluster.jobs[run.job].state
        assert (job.state, job.attempt, job.newest_checkpoint.step) == ("RUNNING", 2, 8)


@pytest.mark.parametrize("rules", [None, *OTHER_RULES])
def test_a_job_that_was_left_running_waits_for_its_node_and_keeps_its_place(unpack, monkeypatch, rules):
    with monkeypatch.context() as patches:
        if rules:
            change_rules(patches, rules)
        with started_coordinator(unpack("upgrade-cluster", runs.COORDINATOR), embedded=False) as cluster:
            patches.undo()
            running, queued = cluster.unfinished_jobs.values()
            assert (running.spec.name, queued.state.state) == ("running", "PENDING")
            assert NODE in running.allocated_nodes

            # Its agent is of the old release, and so is refused. Another node is free.
            cluster.emit(running.id, NodeHeard("other", "new", Doing.IDLE, 0, 0))
            cluster.clock.continue_from(cluster.clock.now() + 86400)
            cluster.emit(running.id, TimerFired())
            assert (running.state.attempt, list_orders(running)) == (2, {NODE: 2})

            cluster.emit(running.id, NodeHeard(NODE, "upgraded", Doing.IDLE, 0, 0))
            for _ in range(2):  # for the evidence, and for the backoff
                cluster.clock.continue_from(cluster.clock.now() + 60)
                cluster.emit(running.id, TimerFired())
            assert list_orders(running) == {NODE: 3}
            assert running.state.latest_attempt.committed == 8


def test_a_journal_of_format_1_gets_todays_number_once_a_coordinator_has_opened_it(unpack):
    def read_format():
        with closing(sqlite3.connect(run.journal)) as journal:
            return journal.execute("SELECT value FROM meta WHERE key = 'format'").fetchone()[0]

    run = unpack("upgrade-killed")
    assert read_format() == "1"
    with started_coordinator(run, embedded=True):
        pass
    assert read_format() == str(FORMAT)
