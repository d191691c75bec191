"""How benchmarks/recovery judges a fault, continues a run, and writes its results to the manual."""

from dataclasses import replace
from xml.etree import ElementTree as ET

import pytest
from benchmarks.recovery import chart, report
from benchmarks.recovery.job import fault_step, judge
from benchmarks.recovery.launchers import named_ranks, script_of
from benchmarks.recovery.results import JOBS, PUBLISHED, Outcome, Results, Settings, Turn, launchers_of, turns

RECOVERED = Outcome(0.5, [1], 4.0, 9.0, 3, had_standbys=False)
FAILED = Outcome(None, [], None, None, None, had_standbys=False)
REPORT = "E0102 api.py:1002] failed (exitcode: -9) local_rank: 0 (pid: 11) of binary: python"


def steps(*rows):
    return [dict(zip(("t", "rank", "pid", "step"), row, strict=True)) for row in rows]


def full_results(own_s):
    results = Results(Settings(trials=1))
    for job, faults in JOBS.items():
        for name in launchers_of(job):
            for fault in faults:
                outcome = replace(RECOVERED, next_step_s=own_s) if name == "zrun" else RECOVERED
                results.cell(job, name, fault).append(outcome)
    return results


def test_an_outcome_counts_only_what_follows_its_fault():
    fault = {"t": 100.0, "step": 24}
    before = steps((99.9, 0, 10, 23), (99.9, 1, 11, 23))
    after = steps((104.0, 0, 12, 21), (105.0, 0, 12, 22), (109.0, 1, 13, 23))
    output = [(50.0, REPORT), (100.1, "[rank0]: Connection closed by peer"), (100.5, REPORT)]
    assert judge(fault, before + after, output, had_standbys=False) == RECOVERED
    assert judge(fault, before + after[:2], output, had_standbys=False) == replace(RECOVERED, all_ranks_s=None)
    assert judge(fault, before, output[:2], had_standbys=False) == FAILED


@pytest.mark.parametrize(
    ("line", "ranks"),
    [
        ("zrun: 12:16:46 RECOVERING: rank 1 was killed by SIGKILL", [1]),
        ("zrun: 11:38:27 suspected hang: rank 1 stalled in its data loader at faulty.py:40", [1]),
        ("zrun: 12:17:04 RUNNING: attempt 2 resumed at step 32 from memory, verified", None),
    ],
)
def test_the_ranks_that_a_line_blames(line, ranks):
    assert named_ranks(line, {}) == ranks


def test_faults_are_spread_between_two_saves():
    assert [fault_step(110, trial, 5, save_every=20) for trial in range(5)] == [123, 127, 111, 115, 119]


def test_stored_results_lack_only_what_was_not_measured(tmp_path):
    results = Results(Settings(trials=2))
    results.cell("trainer", "zrun", "early").append(FAILED)
    results.save(tmp_path / "results.json")
    stored = Results.load(tmp_path / "results.json")
    assert [stored.missing(Turn("trainer", "zrun", trial)) for trial in (0, 1)] == [["kill"], ["early", "kill"]]


def test_the_launchers_alternate():
    order = [turn.launcher for turn in turns(2) if turn.job == "trainer"]
    assert order == ["zrun", "torchrun", "nvrx", "dlrover", "dlrover", "nvrx", "torchrun", "zrun"]


def test_a_failed_recovery_is_shown():
    results = full_results(own_s=1.0)
    results.cell("loop", "zrun", "sleep").extend([FAILED, FAILED])
    assert "1.0; never in 2 of 3" in report.tables(results)
    assert list(ET.fromstring(chart.draw(results)).itertext()).count("no recovery") == 1


def test_new_results_replace_those_in_the_manual():
    first = report.render(full_results(own_s=1.0))
    assert "| Trainer | A kill | torchrun | 0.25 x |" in first[report.MANUAL]
    assert "| A kill | zrun | 0.5 | 1 of 1 | 1.0 | 9.0 | 3 |" in first[report.METHODS]
    for page in (report.MANUAL, report.METHODS):
        assert report.with_results(first[page], "newer") == report.with_results(page.read_text(), "newer")


def test_the_manual_shows_the_stored_results_and_no_others():
    results = Results.load(PUBLISHED)
    assert results.is_complete
    assert report.render(results) == {path: path.read_text() for path in (report.MANUAL, report.METHODS, report.CHART)}


def test_a_session_needs_its_import_its_creation_and_its_loop():
    assert report.needed_lines(script_of("zrun", "loop")) == 3
