"""Without `data.max_quarantined`, bad data is named and fails the job. A resume that sets the limit leaves it out."""

import pytest
from msgspec.structs import replace
from tests.decisions.playbook import After, asks, fails, goes_on, raised, running, spec_of
from tests.support.decisions.bad_data import bad, entry, unreadable

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.resume_advice import spell_out
from zrun.core.states import JobState
from zrun.decisions.views.next_step import next_step
from zrun.migrations.spec import upgrade_spec
from zrun.spec.effects import limited_entries
from zrun.spec.job import Data, JobSpec, Torchrun, keep_data_limit, spec_from_dict, spec_to_dict

BATCH = "e0-s000061-7f3a9c21"
KINDS = pytest.mark.parametrize(
    ("failure", "name", "left_out"),
    [
        pytest.param(unreadable(77), "sample 77", entry(77), id="sample"),
        pytest.param(bad(61), "step 61", "s000061", id="step"),
        pytest.param(raised(1, batch=BATCH), BATCH, BATCH, id="batch"),
    ],
)


def fail(play, *failures):
    for failure in failures:
        attempt = play.job.attempt
        fails(play, attempt, failure, step=60)
        if not play.job.has_ended:
            if play.job.attempt == attempt:  # a backoff
                play.given(After(play.machine.deadline() - play.now))
            goes_on(play, attempt + 1, 60)
    return play


def after(*failures, data=Data(), **fields):  # noqa: B008 - frozen
    return fail(running(spec_of(data=data, **fields)), *failures)


def resume(play, **data):
    return play.given(asks("resume", spec=spec_to_dict(replace(play.spec, data=Data(**data)))))


@KINDS
def test_the_data_is_named_and_the_advised_resume_leaves_it_out_at_once(failure, name, left_out):
    play = after(failure)
    assert not play.job.has_ended, "one failure may be chance"
    job = fail(play, failure).job
    assert (job.state, job.quarantined) == (JobState.FAILED, [])
    assert name in job.incidents[-1].decision
    assert f"`zrun resume --set data.max_quarantined=10 {job.job}`" in next_step(job)

    job = goes_on(resume(play, max_quarantined=10), 3, 60).job
    assert job.latest_attempt.quarantined == (left_out,)


@KINDS
def test_a_plain_resume_tries_the_data_again(failure, name, left_out):
    play = goes_on(resume(after(failure, failure)), 3, 60)
    assert (play.job.has_ended, play.job.quarantined) == (False, [])


def test_a_bug_still_takes_back_the_data_that_the_resume_has_left_out():
    play = goes_on(resume(after(*[raised(1, batch=BATCH)] * 2), max_quarantined=10), 3, 60)
    job = fail(play, raised(1, batch="e0-s000062-00000000")).job
    assert (job.state, job.quarantined, job.quarantine_lifted) == (JobState.FAILED, [], [BATCH])


def test_a_typed_command_gets_the_whole_command():
    job = after(unreadable(77), unreadable(77), torchrun=Torchrun()).job
    command = f"`zrun --resume={job.job} --set data.max_quarantined=10 python train.py`"
    assert command in spell_out(next_step(job), "zrun python train.py")


def test_on_bad_loss_skips_a_batch_only_for_its_loss():
    data = Data(on_bad_loss="skip")
    assert after(raised(1, batch=BATCH, code=ErrorCode.BAD_LOSS), data=data).job.quarantined == [BATCH]
    job = after(unreadable(77), unreadable(77), data=data).job
    assert (job.state, job.quarantined) == (JobState.FAILED, [])


@pytest.mark.parametrize("data", [Data(), Data(max_quarantined=10)])
def test_a_batch_is_not_blamed_after_its_update(data):
    job = after(*[raised(1, batch=BATCH, is_after_update=True)] * 2, data=data).job
    assert (job.state, job.quarantined, next_step(job)) == (JobState.FAILED, [], "fix the error at train.py:10")


def test_a_bad_loss_is_skipped_although_it_shows_after_the_update():
    failure = raised(1, batch=BATCH, code=ErrorCode.BAD_LOSS, is_after_update=True)
    assert after(failure, data=Data(on_bad_loss="skip")).job.quarantined == [BATCH]


@pytest.mark.parametrize(
    ("stored", "launched", "expected"),
    [
        ({}, Data(), Data()),
        ({"data": {"max_quarantined": 10}}, Data(), Data(max_quarantined=10)),
        ({"name": "from before the field"}, Data(), Data(max_quarantined=10)),
        ({"data": {"max_quarantined": 0}}, Data(), Data(max_explicit=True)),
        ({"data": {"max_quarantined": 10}}, Data(max_explicit=True), Data(max_explicit=True)),
    ],
)
def test_a_run_of_an_earlier_release_keeps_its_limit_unless_the_launch_sets_one(stored, launched, expected):
    assert keep_data_limit(JobSpec("job", ["train.py"], data=launched), upgrade_spec(stored)).data == expected


def test_an_earlier_default_is_not_reported_as_a_field_without_effect():
    assert limited_entries(spec_from_dict(upgrade_spec({"name": "old", "run": ["train.py"]}))) == []
