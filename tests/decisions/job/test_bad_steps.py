"""A step of Trainer or Lightning that raises twice is skipped, unless the code is at fault."""

import pytest
from tests.decisions.playbook import After, fails, goes_on, running, spec_of
from tests.support.decisions.bad_data import bad

from zrun.decisions.views.status import job_view, verdict_view
from zrun.spec.job import Data


def after(*failures, **data):
    """Each failure ends one attempt, and the next one resumes just before it."""
    play = running(spec_of(data=Data(**{"max_quarantined": 10, "max_explicit": True} | data)))
    for attempt, failure in enumerate(failures, 1):
        assert not play.job.has_ended
        fails(play, attempt, failure, step=failure.step - 1)
        if not play.job.has_ended:
            if play.job.attempt == attempt:  # a backoff
                play.given(After(play.machine.deadline() - play.now))
            goes_on(play, attempt + 1, failure.step - 1)
    return play.job


@pytest.mark.parametrize(
    ("failures", "is_over", "steps"),
    [
        pytest.param([bad(61), bad(70)], False, [], id="once each"),
        pytest.param([bad(61)] * 2, False, [61], id="twice"),
        pytest.param([bad(61), bad(61, rank=0, batch="b-000000000001")], False, [61], id="other rank and id"),
        pytest.param([bad(61, step_data=None)] * 2, True, [], id="outside the passes"),
        pytest.param([bad(61)] * 2 + [bad(63)] * 2, False, [61, 63], id="two bad steps"),
        pytest.param([bad(61)] * 2 + [bad(70)] * 2 + [bad(71)], True, [61], id="next step too"),
        pytest.param([bad(61)] * 2 + [bad(62, exception="KeyError")] * 2, True, [], id="next step differently"),
        pytest.param([bad(61)] * 2 + [bad(61, exception="KeyError", step_data=None)] * 2, True, [], id="callback"),
    ],
)
def test_which_steps_stay_skipped(failures, is_over, steps):
    job = after(*failures)
    assert (job.has_ended, job.quarantined) == (is_over, [f"s{step:06d}" for step in steps])


def test_the_limit_ends_the_job():
    job = after(*[bad(61)] * 2, *[bad(70)] * 2, max_quarantined=1)
    assert (job.has_ended, job.quarantined) == (True, ["s000061"])
    assert "data.max_quarantined" in job.incidents[-1].decision


@pytest.mark.parametrize("field", ["max_quarantined", "quarantine_after"])
def test_zero_turns_it_off(field):
    job = after(bad(61), bad(61), **{field: 0})
    assert (job.has_ended, job.quarantined) == (True, [])


def twice_on(step, indices, **facts):
    return [bad(step, data={"samples": "some", "indices": indices, "usual_size": None}, **facts)] * 2


@pytest.mark.parametrize(
    ("first", "second", "exception", "is_named"),
    [
        pytest.param([4, 137], [137, 9], "IndexError", True, id="one in common"),
        pytest.param([4, 137], [137, 4], "IndexError", False, id="two in common"),
        pytest.param([4, 137], [8, 9], "IndexError", False, id="none in common"),
        pytest.param([137], [], "IndexError", False, id="unknown samples"),
        pytest.param([137], [137, 9], "KeyError", False, id="another error"),
    ],
)
def test_the_only_sample_that_skipped_steps_share_is_named(first, second, exception, is_named):
    job = after(*twice_on(61, first), *twice_on(70, second, exception=exception))
    remark = "the batches that were skipped for IndexError at train.py:10 share only sample 137"
    assert job.quarantined == ["s000061", "s000070"]
    assert job_view(job, 1000.0, {})["warnings"] == [remark] * is_named
    assert verdict_view(job)["skipped_data"]["s000070"].endswith(f"; {remark}") is is_named
