"""A non-finite loss is reported once, and a rollback undoes it."""

from functools import reduce
from itertools import permutations

import pytest
from tests.decisions.playbook import After, asks, fails, goes_on, heard, killed, running, verified

from zrun.cli.output.verdict import format_verdict
from zrun.decisions.events import BadLossReported, CheckpointCommitted
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.notifications import list_notifications
from zrun.decisions.views.status import verdict_view
from zrun.wire.metrics import BadLoss, HealthySave, LossCourse


def saved(attempt, step):
    return CheckpointCommitted(attempt, step, "", f"/c/step-{step:06d}", 1)


def nan(attempt, step, rank=0, lasts_after=None):
    return BadLossReported(attempt, BadLoss(step, rank, "loss", "nan", lasts_after))


def messages(job):
    return [message.text for message in list_notifications(job, 0.0) if message.on == "bad_loss"]


def test_other_ranks_and_attempts_do_not_repeat_it_but_a_new_divergence_is_reported():
    play = running().given(saved(1, 20), nan(1, 25), nan(1, 25, 1), nan(1, 25, 0, 24), saved(1, 30))
    play = goes_on(fails(play, 1, killed(1)).given(After(5)), 2, 30).given(nan(2, 31), saved(2, 90), nan(2, 95, 1, 94))
    job = play.done()
    assert job.state == "RUNNING"
    assert [(loss["step"], loss["checkpoint"]) for loss in verdict_view(job)["bad_losses"]] == [(25, 20), (95, 90)]
    assert [text.partition(": ")[2] for text in messages(job)] == [
        "loss became nan at step 25 on rank 0",
        "loss became nan at step 95 on rank 1",
    ]


def course(attempt, step, *, finite=False, save=None):
    return BadLossReported(attempt, BadLoss(25, 0, "loss", "nan", course=LossCourse(step, finite, save)))


def bad_loss_row(play):
    play.given(heard("a", "finished", play.job.attempt))
    (row,) = [line for line in format_verdict(decode_status(verdict_view(play.done())), "/r") if "bad loss" in line]
    return row.removeprefix("  bad loss  ")


@pytest.mark.parametrize(
    ("events", "rest"),
    [
        ([nan(1, 25)], ""),
        ([course(1, 25), course(1, 26, finite=True)], ""),
        ([course(1, 25), course(1, 34)], ", and not finite from then on"),
        ([course(1, 26, finite=True, save=HealthySave(20, "/kept"))], "; the script's save of step 20 is in /kept"),
        (
            [course(1, 26, finite=True, save=HealthySave(24, "/kept"))],
            "; the script's save of step 24 is in /kept, and may already hold the bad weights",
        ),
        ([course(1, 26, finite=True, save=HealthySave(25, "/kept"))], ""),
    ],
)
def test_the_verdict_says_whether_the_loss_recovered_and_where_the_last_good_save_is(events, rest):
    assert bad_loss_row(running().given(*events)) == f"nan at step 25{rest}"


@pytest.mark.parametrize(("again", "rest"), [([], ""), ([course(2, 31)], ", and not finite from then on")])
def test_only_the_last_attempt_shows_that_the_loss_never_recovered(again, rest):
    play = goes_on(fails(running().given(course(1, 34)), 1, killed(1)).given(After(5)), 2, 20)
    assert bad_loss_row(play.given(*again)) == f"nan at step 25{rest}"


def test_reports_of_the_course_combine_in_any_order():
    reports = [LossCourse(26, finite=True), LossCourse(26), LossCourse(25, save=HealthySave(20, "/kept"))]
    results = {reduce(LossCourse.followed_by, order) for order in permutations(reports)}
    assert results == {LossCourse(26, save=HealthySave(20, "/kept"))}


def test_a_rollback_holds_until_a_new_checkpoint_exists():
    play = running().given(saved(1, 20), nan(1, 25), saved(1, 80), heard("a", "finished", 1))
    play = goes_on(play.given(asks("resume", step=20, skip=[24, 25]), heard("a", "idle", 1)), 2, 20)
    job = play.job
    assert (job.bad_losses, [one.step for one in job.checkpoints], job.best_step) == ([], [20], 20)
    play = goes_on(fails(play, 2, killed(1)).given(After(5)), 3, 20).given(saved(3, 30))
    job = goes_on(fails(play, 3, killed(0)).given(After(60)), 4, 30).done()
    assert [attempt.rollback_step for attempt in job.attempts] == [None, 20, 20, None]
    assert (job.nodes["a"].order.run.quarantined, job.quarantined) == (["s000024", "s000025"], [])


def test_the_last_save_of_an_interrupted_attempt_does_not_cancel_a_rollback():
    play = running().given(saved(1, 20), saved(1, 40), asks("resume", step=20), verified(1, 44), saved(1, 45))
    job = play.given(heard("a", "idle", 1)).done()
    assert (job.attempt, job.latest_attempt.rollback_step, job.latest_attempt.committed, job.best_step) == (
        2,
        20,
        20,
        20,
    )


def test_a_job_stops_if_its_script_resumes_elsewhere():
    play = running().given(saved(1, 20), heard("a", "finished", 1), asks("resume", step=20), heard("a", "idle", 1))
    job = goes_on(play, 2, 80).given(heard("a", "idle", 2)).done()
    assert (job.state, job.rollback_step) == ("STOPPED", None)
    assert "could not go back to step 20, because the script resumed at step 80" in job.reason
