"""The drill's text and JSON reports."""

import json
from pathlib import Path

import pytest
from tests.drill.builders import incident, ran, traced

from zrun.cli.commands.job_files import drill
from zrun.cli.main import main
from zrun.drill import report
from zrun.drill.answer import judge_resume
from zrun.drill.compare import Check, compare
from zrun.drill.faults import parse, schedule_faults
from zrun.drill.outcome import outcomes, problems
from zrun.drill.report import Report
from zrun.drill.runs import RunResult

CALM = ran(traced((1, 10)), name="undisturbed")
FROM_5 = [{"attempt": 1, "resumed_from": None}, {"attempt": 2, "resumed_from": {"tier": "memory", "step": 5}}]


def reported(run: RunResult) -> Report:
    found = outcomes(schedule_faults([parse("kill:rank=1,step=6")], 2, 10), run)
    compared = compare(CALM.run_trace, run.run_trace)
    result = judge_resume(run.run_trace, compared, None, finished=True)
    wrong = problems(CALM, run, found, compared)
    checks = Check(compared_count=1), Check(why_not="none")
    return Report(Path("drills/toy"), CALM, run, found, compared, wrong, (), None, result, None, *checks)


def text(found: Report) -> str:
    cells = [" | ".join(row) for row in report.rows(found)]
    return "\n".join([*report.heading(found), *cells, *report.format_summary(found)])


def test_a_passed_drill_is_reported_in_a_few_lines_with_what_each_fault_cost() -> None:
    came = {0: {"at": 5.2, "attempt": 1, "step": 6, "rank": 1}}
    found = reported(ran(traced((1, 5), (6, 10)), incidents=[incident()], attempts=FROM_5, came=came))
    assert text(found).splitlines() == [
        "10 steps on 2 ranks, undisturbed 12s, disturbed 12s; drills/toy",
        "kill rank=1 step=6 | 0.03s | 0.80s | 0 | memory, step 5 | rank 1: killed by SIGKILL (step 5)",
        "losses equal · samples equal · rates equal · weights equal  (10 steps)",
        "restored state equal · saved files not looked at",
        "saved files not compared: none",
        (
            "PASSED: every fault was survived, and the job resumes exactly; "
            "not compared: saved files, and the script's other variables"
        ),
    ]


def test_a_failed_drill_says_why_and_where_to_look() -> None:
    found = reported(ran(traced((1, 10), loss_at={(0, 3): "7.0"})))
    output = text(found)
    assert "NOT SURVIVED: not injected" in output
    assert "first difference: losses loss at step 3, rank 0" in output
    assert "before the first fault" in output
    assert "disturbed.log" in output


@pytest.mark.forks
def test_a_report_that_cannot_be_written_is_shown_all_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    found = reported(ran(traced((1, 10))))  # its folder does not exist
    monkeypatch.setattr(drill, "_run_drill", lambda *_: found)
    (tmp_path / "t.py").touch()
    file = tmp_path / "job.yaml"
    file.write_text("name: toy\nrun: t.py\n")
    assert main(["drill", str(file)]) == 1
    shown = capfd.readouterr()
    assert "NOT SURVIVED: not injected" in shown.out
    assert "report.json cannot be written" in shown.err
    assert "Traceback" not in shown.err  # an error of zrun's has the same exit code


def test_the_json_has_every_time_and_the_first_difference() -> None:
    came = {0: {"at": 5.2, "attempt": 1, "step": 6, "rank": 1}}
    run = ran(traced((1, 5), (6, 10), loss_at={(1, 9): "7.0"}), incidents=[incident()], attempts=FROM_5, came=came)
    value = json.loads(json.dumps(report.as_json(reported(run))))
    assert value["passed"] is False
    assert value["faults"][0]["recovered_s"] == 0.8
    assert value["faults"][0]["survived"] is True
    assert value["equal"]["losses"] == "different"
    assert value["equal"]["first_difference"]["disturbed"] == "7.0"
    assert value["runs"]["undisturbed"]["steps"] == 10
