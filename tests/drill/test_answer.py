"""Telling an exact resume from a wrong one, from none, and from a script that never repeats itself."""

import pytest
from tests.drill.builders import plain

from zrun.drill.answer import Resume, judge_resume
from zrun.drill.compare import compare
from zrun.drill.traces import RunTrace

CALM = plain((1, 9))
RESUMED = ((1, 5), (4, 9))


def answered(disturbed: RunTrace, control: RunTrace = CALM, *, finished: bool = True):
    return judge_resume(disturbed, compare(CALM, disturbed), compare(CALM, control), finished=finished)


@pytest.mark.parametrize(
    ("disturbed", "control", "expected"),
    [
        (plain(*RESUMED), CALM, Resume.EXACT),
        (plain((1, 5), (1, 9)), CALM, Resume.STARTED_OVER),
        (plain((1, 9)), CALM, Resume.UNKNOWN),
        (plain(*RESUMED, weights=(2, 4)), CALM, Resume.WRONG),
        (plain((1, 5), (7, 9)), CALM, Resume.WRONG),
        (plain(*RESUMED, losses=(1, 2), weights=(1, 2)), CALM, Resume.NONDETERMINISTIC),
        (plain(*RESUMED, losses=(2, 8)), plain((1, 9), weights=(1, 8)), Resume.NONDETERMINISTIC),
    ],
)
def test_the_answer(disturbed: RunTrace, control: RunTrace, expected: Resume) -> None:
    assert answered(disturbed, control).resume is expected


def test_a_wrong_rate_is_found_although_the_losses_never_repeat() -> None:
    found = answered(plain(*RESUMED, losses=(1, 2), weights=(1, 2), rates=(2, 4)))
    assert (found.resume, found.resume_difference.what, found.chance_difference.step) == (Resume.WRONG, "rates", 2)


def test_a_run_that_failed_is_neither_exact_nor_wrong() -> None:
    assert answered(plain((1, 5), (4, 6)), finished=False).resume is Resume.UNKNOWN


def test_a_resume_is_not_called_exact_unless_all_weights_were_compared() -> None:
    disturbed = plain(*RESUMED)
    disturbed.steps[-1].record.parts["weights"]["untrained Net"] = "digest:0000"
    assert answered(disturbed).resume is Resume.UNKNOWN
    assert "untrained Net" in compare(CALM, disturbed).coverage_gaps[0]
