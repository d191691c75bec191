"""A training sample that raises in two attempts is quarantined, and an error that hits every sample is not."""

from dataclasses import replace
from typing import Any

import pytest
from tests.decisions.playbook import After, Playbook, fails, goes_on, raised, running, spec_of
from tests.support.decisions.bad_data import SOURCE, entry, unreadable

from zrun.core.batches.bad_samples import BadSample
from zrun.core.batches.batch_id import any_batch_at
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure
from zrun.core.states import FaultClass, JobState
from zrun.spec.job import Data


def after(*failures: Failure | list[Failure], **data: Any) -> Playbook:
    """Each failure ends one attempt, and no attempt gets beyond step 60."""
    play = running(spec_of(data=Data(**{"max_quarantined": 10, "max_explicit": True} | data)))
    for attempt, failure in enumerate(failures, 1):
        fails(play, attempt, *(failure if isinstance(failure, list) else [failure]), step=60)
        if not play.job.has_ended:
            if play.job.attempt == attempt:  # a backoff
                play.given(After(play.machine.deadline() - play.now))
            goes_on(play, attempt + 1, 60)
    return play


def test_the_second_attempt_quarantines_with_the_evidence_of_the_first() -> None:
    job = after(unreadable(77), unreadable(77, rank=0, spare=None, is_training=False)).done()
    assert job.quarantined == [entry(77)]
    assert job.incidents[1].fault is FaultClass.POISON
    assert job.latest_attempt.quarantined == (entry(77),)


def test_a_second_bad_sample_of_the_step_is_not_the_same_failure_twice() -> None:
    job = after(unreadable(77), unreadable(77), unreadable(78), unreadable(78)).done()
    assert (job.has_ended, job.quarantined) == (False, [entry(77), entry(78)])


def test_the_samples_of_several_ranks_are_quarantined_together() -> None:
    job = after([unreadable(5, rank=0), unreadable(77)], [unreadable(77), unreadable(5, rank=0)]).done()
    assert (job.has_ended, job.quarantined) == (False, [entry(5), entry(77)])


@pytest.mark.parametrize("third", [unreadable(76, is_substitute=True), unreadable(3, rank=0, spare=None)])
def test_an_error_that_hits_every_sample_ends_the_third_attempt_and_blames_none(third: Failure) -> None:
    job = after(unreadable(77), unreadable(77), third).done()
    assert (job.state, job.quarantined) == (JobState.FAILED, [])
    assert "not single samples" in job.reason


@pytest.mark.parametrize(
    ("failure", "data"),
    [
        (unreadable(77, is_training=False), {}),
        (unreadable(77, exception="NameError"), {}),
        (unreadable(77, exception="MemoryError"), {}),
        (unreadable(77), {"max_quarantined": 0}),
        (unreadable(77), {"quarantine_after": 0}),
    ],
)
def test_otherwise_the_same_failure_twice_ends_the_job(failure: Failure, data: dict[str, int]) -> None:
    job = after(failure, failure, **data).done()
    assert (job.state, job.quarantined) == (JobState.FAILED, [])
    assert "the same failure twice" in job.reason


def test_the_limit_ends_the_job() -> None:
    job = after(unreadable(77), unreadable(77), unreadable(78), unreadable(78), max_quarantined=1).done()
    assert (job.state, job.quarantined) == (JobState.FAILED, [entry(77)])
    assert "data.max_quarantined" in job.reason
    assert job.incidents[-1].hint == "repair the data, or raise data.max_quarantined"


@pytest.mark.parametrize("failure", [unreadable(77, is_training=False), raised(1, "OSError", sample="77")])
def test_the_advice_says_why_a_sample_outside_the_training_was_not_replaced(failure: Failure) -> None:
    assert after(failure, failure).done().incidents[-1].hint.endswith("what it has seen to be training data")


def test_a_sample_inside_a_subset_is_named_by_both_its_numbers() -> None:
    assert unreadable(77).headline().endswith("sample 77)")
    assert (
        replace(unreadable(77), sample="11")
        .headline()
        .endswith("index 11 of its Subset, which is sample 77 of Images)")
    )


@pytest.mark.parametrize("sample", [BadSample(SOURCE, 7), BadSample("Rows/0/2", 0, 0)])
def test_an_entry_is_read_back(sample: BadSample) -> None:
    assert BadSample.parse(str(sample)) == sample
    assert BadSample.parse("e0-s000061-7f3a9c21") is None


@pytest.mark.parametrize(("second", "quarantined"), [(62, []), (63, ["s000061", "s000063"])])
def test_a_frameworks_bad_loss_right_after_a_skipped_step_lifts_the_quarantine(
    second: int, quarantined: list[str]
) -> None:
    play = running(spec_of(data=Data(on_bad_loss="skip")))
    for attempt, step in enumerate((61, second), 1):
        failure = raised(1, "BadLossError", step=step, batch=any_batch_at(step), code=ErrorCode.BAD_LOSS)
        fails(play, attempt, failure, step=step - 1)
        if attempt == 1:
            goes_on(play, 2, 60)
    assert (play.job.has_ended, play.job.quarantined) == (not quarantined, quarantined)
