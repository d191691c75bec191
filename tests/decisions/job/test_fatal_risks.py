"""The table of the risks that end a job: the manual shows it, and each kind of start gets its column."""

import re
from pathlib import Path

import pytest
from tests.decisions.playbook import After, asks, fails, heard, killed, running

from zrun.decisions.events import RiskReported
from zrun.decisions.job.recovery.fatal_risks import STOPS_AT, Start, list_fatal_risks
from zrun.decisions.transitions import Stage
from zrun.wire.risks import ResumeRisk

MANUAL = Path(__file__).parents[3] / "docs/reference/faults.md"
COLUMNS = {
    "Automatic restart": Start.RESTART,
    "If the job asks for restarts": Start.WANTED_RESTART,
    "Requeue or repeated command": Start.REQUEUE,
    "Resume or `zrun restart`": Start.REQUESTED,
}


def plan_of(play):
    return play.job.nodes["a"].order.run


def test_the_manual_has_the_same_table():
    table = re.search(r"^\| Risk \|.*?\n\n", MANUAL.read_text(), re.MULTILINE | re.DOTALL)[0]
    header, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.strip().splitlines())
    starts = [COLUMNS[title] for title in header[1:]]
    assert set(starts) == set(Start)
    assert {cell for row in rows for cell in row[1:]} == {"Stops", "Goes on"}
    shown = {
        code: {start for start, cell in zip(starts, cells, strict=True) if cell == "Stops"}
        for risks, *cells in rows
        for code in re.findall(r"`(.+?)`", risks)
    }
    assert shown == STOPS_AT


def test_nothing_stops_an_attempt_that_the_user_has_requested():
    assert list_fatal_risks(Start.REQUESTED) == []
    play = running()
    assert (plan_of(play).fatal_risks, plan_of(play).fatal_at_restart) == ([], list_fatal_risks(Start.RESTART))
    plan = plan_of(play.given(asks("restart"), heard("a", "idle", 1), After(5.0)))
    assert (plan.attempt, plan.fatal_risks) == (2, [])


@pytest.mark.parametrize("code", STOPS_AT)
def test_each_risk_that_a_restart_is_told_of_ends_the_job(code):
    play = fails(running(), 1, killed(0), step=50).given(After(5.0))
    assert code in plan_of(play).fatal_risks
    play.given(heard("a", "running", 2), RiskReported(2, ResumeRisk(code, "it would do damage")))
    assert play.given(heard("a", "idle", 2), After(5.0)).job.stage is Stage.FAILED
