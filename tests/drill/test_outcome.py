"""A fault is survived if it was injected, correctly detected and followed by further steps."""

from typing import Any

import pytest
from tests.drill.builders import incident, ran, traced

from zrun.drill.compare import compare
from zrun.drill.faults import ScheduledFault, parse, schedule_faults
from zrun.drill.outcome import Outcome, left_out_from, outcomes, problems
from zrun.drill.runs import RunResult

CALM = ran(traced((1, 10)), name="undisturbed")
FROM_5 = [{"attempt": 1, "resumed_from": None}, {"attempt": 2, "resumed_from": {"tier": "memory", "step": 5}}]


def fault(text: str, steps: int = 10) -> list[ScheduledFault]:
    return schedule_faults([parse(text)], 2, steps)


def came(step: int, at: float, **other: Any) -> dict[int, dict[str, Any]]:
    return {0: {"at": at, "attempt": 1, "step": step, "rank": 1, **other}}


def one(text: str, run: RunResult, steps: int = 10) -> Outcome:
    return outcomes(fault(text, steps), run)[0]


def test_a_killed_rank_is_survived_and_reported_with_its_times_and_cost() -> None:
    run = ran(traced((1, 5), (6, 10)), incidents=[incident()], attempts=FROM_5, came=came(6, 5.2))
    found = one("kill:rank=1,step=6", run)
    assert found.problem == ""
    assert (found.detected_s, found.steps_lost, found.resumed_from) == (0.03, 0, {"tier": "memory", "step": 5})
    assert found.recovered_s == pytest.approx(0.8)
    assert problems(CALM, run, [found], compare(CALM.run_trace, run.run_trace)) == []


def test_steps_that_had_to_be_done_again_are_counted_from_the_traces() -> None:
    run = ran(traced((1, 8), (4, 10)), incidents=[incident()], attempts=FROM_5, came=came(9, 8.1))
    assert one("kill:rank=1,step=9", run).steps_lost == 5


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ({"rank": 0, "ranks": [0]}, "another rank was blamed"),
        ({"class": "hang"}, "reported as hang instead of crash"),
        ({"suspicion": True}, "only suspected"),
    ],
)
def test_a_misdiagnosed_fault_is_not_survived(changed: dict[str, Any], expected: str) -> None:
    run = ran(traced((1, 5), (6, 10)), incidents=[incident(**changed)], attempts=FROM_5, came=came(6, 5.2))
    assert expected in one("kill:rank=1,step=6", run).problem


def test_a_preemption_that_comes_too_late_is_reported_as_such() -> None:
    assert "finished before the fault" in one("preempt:step=9", ran(traced((1, 10)), came=came(9, 8.2))).problem


def test_an_undetected_or_uninjected_fault_does_not_count_as_survived() -> None:
    assert "not detected" in one("kill:step=6", ran(traced((1, 10)), came=came(6, 5.2))).problem
    assert "not injected" in one("kill:step=6", ran(traced((1, 10)))).problem
    assert "needs a Loader" in one("poison:step=6", ran(traced((1, 10)))).problem


@pytest.mark.parametrize("blamed", [0, 1])
def test_two_ranks_that_die_in_one_step_are_one_incident_and_both_are_survived(blamed: int) -> None:
    both = {**came(6, 5.2), 1: {"at": 5.3, "attempt": 1, "step": 6, "rank": 0}}
    run = ran(traced((1, 5), (6, 10)), incidents=[incident(rank=blamed, ranks=[blamed])], attempts=FROM_5, came=both)
    found = outcomes(schedule_faults([parse("kill:rank=1,step=6"), parse("kill:rank=0,step=6")], 2, 10), run)
    assert [(one.problem, one.incidents[0]["id"]) for one in found] == [("", 1), ("", 1)]
    assert problems(CALM, run, found, compare(CALM.run_trace, run.run_trace)) == []


def test_a_different_final_state_and_an_unexpected_incident_are_problems() -> None:
    run = ran(
        traced((1, 5), (6, 10)), state="FAILED", incidents=[incident(), incident(2)], attempts=FROM_5, came=came(6, 5.2)
    )
    found = outcomes(fault("kill:rank=1,step=6"), run)
    told = problems(CALM, run, found, compare(CALM.run_trace, run.run_trace))
    assert told[0] == "the disturbed run is FAILED: because"
    assert told[1].startswith("incident 2, which no fault explains")


def test_all_incidents_of_a_poisoned_batch_belong_to_it_and_later_steps_are_not_compared() -> None:
    batch = "e0-s000006-00000006"
    run = ran(
        traced((1, 5), (6, 5), (6, 10)),
        incidents=[incident(batch=batch), incident(2, batch=batch)],
        attempts=[*FROM_5, {"attempt": 3, "resumed_from": {"tier": "memory", "step": 5}}],
        came=came(6, 5.2, batch=batch),
    )
    found = outcomes(fault("poison:rank=1,step=6"), run)
    assert found[0].problem == ""
    assert [i["id"] for i in found[0].incidents] == [1, 2]
    assert left_out_from(found) == 6
    assert problems(CALM, run, found, compare(CALM.run_trace, run.run_trace, 5)) == []


def test_a_killed_coordinator_is_survived_if_training_went_on_in_the_same_attempt() -> None:
    assert one("coordinator-kill:step=6", ran(traced((1, 10)), came=came(6, 6.0))).problem == ""
    assert one("coordinator-kill:step=6", ran(traced((1, 6), (7, 10)), came=came(6, 6.0))).problem != ""


def test_a_slow_rank_must_be_reported_once_it_was_slow_for_long_enough() -> None:
    told = [{"remark": "straggler", "ranks": [1], "text": "rank 1 works 2.0 x as long"}]
    assert (
        one("slow:rank=1,step=6", ran(traced((1, 100)), came=came(6, 6.0), events=told), 100).summary == told[0]["text"]
    )
    assert "never reported" in one("slow:rank=1,step=6", ran(traced((1, 100)), came=came(6, 6.0)), 100).problem
    short = one("slow:rank=1,step=6", ran(traced((1, 20)), came=came(6, 6.0)), 100)
    assert (short.problem, short.summary) == ("", "too short to tell (15 steps)")


def test_a_save_that_failed_must_be_reported() -> None:
    told = [{"decision": "save-failed", "attempt": 1, "step": 8, "error": "disk full: …"}]
    found = one("disk-full:step=6", ran(traced((1, 10)), came=came(6, 6.0), events=told))
    assert (found.problem, found.summary) == ("", "save of step 8 failed: disk full: …")
    assert "was not reported" in one("disk-full:step=6", ran(traced((1, 10)), came=came(6, 6.0))).problem


@pytest.mark.parametrize(
    ("injected_at", "code", "passes"),
    [(10, "last-save-failed", True), (6, "last-save-failed", False), (10, None, False)],
)
def test_a_job_may_fail_only_for_the_last_save_that_the_drill_has_spoiled(injected_at, code, passes):
    events = [
        {"decision": "save-failed", "attempt": 1, "step": 10, "error": "disk full: …"},
        {"event": "RiskReported", "attempt": 1, "risk": {"code": "last-save-failed", "what": "because"}},
    ]
    run = ran(traced((1, 10)), state="FAILED", came=came(injected_at, 6.0), events=events)
    run.verdict["reason_code"] = code
    found = one("disk-full:step=6", run)
    assert (problems(CALM, run, [found], compare(CALM.run_trace, run.run_trace)) == []) is passes
    assert ("and so did the job" in found.summary) is passes


def test_a_damaged_checkpoint_must_not_be_the_one_that_is_taken() -> None:
    run = ran(traced((1, 6), (6, 10)), incidents=[incident()], attempts=FROM_5, came=came(6, 5.2, checkpoint=5))
    assert "damaged checkpoint of step 5 was loaded" in one("corrupt-checkpoint:rank=1,step=5", run).problem


def test_a_preemption_at_the_last_step_leaves_nothing_to_resume() -> None:
    attempts = [{"attempt": 1}, {"attempt": 2, "outcome": "finished", "resumed_from": {"tier": "disk", "step": 10}}]
    found = one("preempt:step=9", ran(traced((1, 10)), attempts=attempts, came=came(9, 9.2)))
    assert (found.problem, found.summary) == ("", "attempt 2 had no steps left")


def test_a_run_that_takes_too_long_is_reported_as_a_timeout() -> None:
    run = ran(traced((1, 5)), state="STOPPED", too_long=True)
    assert problems(CALM, run, [], compare(CALM.run_trace, run.run_trace))[0].startswith("the disturbed run timed out")
