"""What releases up to 0.10.0 stored only as wording still has its effect."""

import json
from contextlib import closing

import pytest

from zrun.cli.launcher.kubernetes import _gave_up_waiting
from zrun.cli.output.story import Story
from zrun.client.lookup import Target
from zrun.coordinator.journal.log import Journal, Listener
from zrun.core.run_dir import RunFolder
from zrun.decisions.events import RiskReported
from zrun.wire.risks import ResumeRisk


def stored_run(path, **verdict):
    folder = RunFolder(path)
    folder.verdict_file.write_text(json.dumps(verdict))
    return Target("toy-0000aa", "toy", folder)


@pytest.mark.parametrize(
    ("verdict", "has_given_up"),
    [
        ({"reason": "placement.wait expired: waiting for 1 more node; no process was alive"}, True),
        ({"reason": "all nodes of the job are leaving (a)"}, False),
        ({"reason": "placement.wait expired", "reason_code": None}, False),
    ],
)
def test_a_verdict_without_a_code_tells_of_an_expired_wait(tmp_path, verdict, has_given_up):
    assert _gave_up_waiting(stored_run(tmp_path, state="PREEMPTED", **verdict).status()) == has_given_up


def test_a_verdict_without_a_code_tells_of_a_suspected_hang(tmp_path):
    run = stored_run(tmp_path, state="RUNNING", reason="suspected: rank 1 missing; not proved")
    assert run.read_verdict()["reason_code"] == "suspected"
    assert run.status()["reason"].endswith("; last known: suspected hang: rank 1 missing; not proved")


def test_an_old_log_of_events_is_retold_as_before():
    cause = "the ranks took different paths: rank 0 at a.py:1; rank 1 at a.py:2"
    waiting = f"{cause}; waiting for the workers on a to"
    records = [
        {"decision": "incident-opened", "incident": 1, "class": "crash", "headline": cause, "suspicion": False},
        {"decision": "state", "state": "RECOVERING", "reason": f"{waiting} finish the script's cleanup"},
        {"decision": "state", "state": "RECOVERING", "reason": f"{waiting} exit"},
        {"decision": "state", "state": "RECOVERING", "reason": f"{cause}: restart 1"},
    ]
    told = [f"incident 1: {cause}", "RECOVERING", "", "RECOVERING: restart 1"]
    assert list(map(Story().format_record, records)) == told


@pytest.mark.parametrize("command", ["`zrun resume`", "`zrun resume toy-0000aa`"])
def test_a_journaled_hint_has_the_id_of_its_job(tmp_path, command):
    with closing(Journal(tmp_path / "journal.db")) as journal:
        journal.start(Listener(lambda _: None, lambda _: None))
        journal.append("toy-0000aa", 0.0, RiskReported(1, ResumeRisk("edited-training", "", f"then run {command}")))
    with closing(Journal(tmp_path / "journal.db")) as journal:
        assert [entry.event.risk.hint for entry in journal.replay()] == ["then run `zrun resume toy-0000aa`"]
