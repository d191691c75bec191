"""A job that ends without success first has its newest snapshot written to disk."""

import msgspec
import pytest
from tests.decisions.playbook import (
    After,
    asks,
    committed,
    ended,
    fails,
    goes_on,
    gone,
    heard,
    killed,
    raised,
    running,
    silent,
    spec_of,
)
from tests.support.decisions.snapshots import HELD, WRITTEN

from zrun.cli.output.verdict import format_verdict
from zrun.core.states import JobState
from zrun.decisions.events import AttemptStarted, CoordinatorStarted, ProtectionReported, RiskReported
from zrun.decisions.transitions import Stage
from zrun.decisions.views.decoding import decode_status
from zrun.decisions.views.status import verdict_view
from zrun.spec.job import Restart
from zrun.wire.report import Persisted, Protection
from zrun.wire.risks import ResumeRisk

NO_RESTARTS = Restart(max_restarts=0)


def failing(*before, snapshot=HELD):
    play = running(spec_of(restart=NO_RESTARTS)).given(*before)
    return play.given(ended("a", 1, raised(1)), heard("a", "failed", 1), heard("a", "idle", 1, snapshot=snapshot))


def test_the_job_fails_only_once_the_snapshot_is_on_disk_and_the_verdict_says_how_to_go_on():
    play = failing(committed(1, 50))
    order = play.job.nodes["a"].order
    assert (play.job.state, order.persist, order.release) == (JobState.STOPPING, 1, False)
    play.given(heard("a", "idle", 1, snapshot=HELD, persisted=WRITTEN))
    job = play.done()
    assert (job.state, job.nodes["a"].order.release) == (JobState.FAILED, True)
    assert [saved.step for saved in job.checkpoints] == [50, 60]
    assert format_verdict(decode_status(verdict_view(job)), "/runs/x")[-3:] == [
        "  saved     step 60, in /ckpt/step-000060",
        "  weights   zrun ckpt export gpt2-7f3a91 --model --format torch",
        "  next      zrun resume gpt2-7f3a91",
    ]


def test_the_verdict_names_the_milestones_that_made_room():
    play = failing(committed(1, 10), committed(1, 50))
    play.given(heard("a", "idle", 1, snapshot=HELD, persisted=msgspec.structs.replace(WRITTEN, pruned=(10,))))
    job = play.done()
    assert [saved.step for saved in job.checkpoints] == [50, 60]
    assert verdict_view(job)["reason"].endswith("zrun deleted the older checkpoints of these steps: 10")


def test_the_verdict_points_to_no_copy_that_made_room():
    kept = [RiskReported(1, ResumeRisk("earlier-save-kept", name, f"/kept/{name}")) for name in ("best", "last")]
    play = failing(committed(1, 50), *kept)
    deleted = ResumeRisk("earlier-save-not-kept", "deleted", "/kept/last/model.pt")
    written = msgspec.structs.replace(WRITTEN, deleted_copies=(deleted,))
    play.given(heard("a", "idle", 1, snapshot=HELD, persisted=written))
    assert [news.what for news in play.done().replaced_saves] == ["best", "deleted"]


def test_advice_to_fix_a_bug_is_followed_by_the_command_to_continue():
    play = running().given(committed(1, 50))
    fails(play, 1, raised(1), step=60)
    fails(goes_on(play, 2, 50), 2, raised(1), step=60)
    assert verdict_view(play.job)["hint"] == (
        "fix the error at train.py:10; to continue after that, run `zrun resume gpt2-7f3a91`"
    )


@pytest.mark.parametrize(("before", "snapshot"), [([], None), ([committed(1, 60)], HELD)])
def test_nothing_is_written_without_a_newer_snapshot(before, snapshot):
    assert failing(*before, snapshot=snapshot).job.state is JobState.FAILED


REFUSED = RiskReported(1, ResumeRisk("loop-not-captured", "why"))


def test_the_snapshot_of_a_refused_loop_is_not_written():
    assert failing(ProtectionReported(1, Protection("zrun")), REFUSED).job.state is JobState.FAILED


@pytest.mark.parametrize(("saver", "is_written"), [("", False), ("zrun", True)])
def test_after_a_refusal_a_snapshot_is_written_only_if_the_loop_was_captured_anew(saver, is_written):
    play = goes_on(fails(running().given(REFUSED), 1, killed(1), step=100), 2, resumed=0)
    play.given(ProtectionReported(2, Protection(saver)), asks("stop"), heard("a", "idle", 2, snapshot=HELD))
    assert (play.job.stage is Stage.PERSISTING) is is_written


def test_a_checkpoint_that_a_later_attempt_has_overtaken_covers_no_snapshot():
    play = running().given(committed(1, 100))
    goes_on(fails(play, 1, killed(1), step=100), 2, resumed=0)
    play.given(asks("stop"), heard("a", "idle", 2, snapshot=HELD))
    assert play.job.stage is Stage.PERSISTING


@pytest.mark.parametrize(
    ("events", "why"),
    [
        ([heard("a", "idle", 1, snapshot=HELD, persisted=Persisted(1, error="disk full"))], "disk full"),
        ([heard("a", boot="a2")], "the memory of a was lost"),
        ([gone("a"), After(14)], "a did not answer"),
        ([asks("stop_now")], "immediate stop requested by a person"),
        ([asks("preempt", 20.0), After(21)], "the time for it ran out"),
        ([After(701)], "the time for it ran out"),
    ],
)
def test_a_write_that_cannot_finish_is_reported_and_the_job_still_fails(events, why):
    job = failing().given(*events).done()
    assert (job.state, job.checkpoints) == (JobState.FAILED, [])
    assert job.reason.endswith(f"; the newest snapshot could not be written to disk: {why}")


@pytest.mark.parametrize(
    "events",
    [
        [asks("stop"), After(600)],
        [gone("a"), After(5), heard("a", "idle", 1, snapshot=HELD), After(600)],
        [CoordinatorStarted(), After(5), heard("a", "idle", 1, snapshot=HELD), After(600)],
    ],
)
def test_the_write_outlasts_a_plain_stop_a_reconnect_and_a_new_coordinator(events):
    play = failing().given(*events)
    assert play.job.stage is Stage.PERSISTING
    assert play.given(heard("a", "idle", 1, persisted=WRITTEN)).done().newest_checkpoint.step == 60


@pytest.mark.parametrize(("command", "state"), [("stop", JobState.STOPPED), ("preempt", JobState.PREEMPTED)])
def test_a_stop_at_which_the_ranks_could_not_save_keeps_the_snapshot_too(command, state):
    play = running().given(asks(command), heard("a", "idle", 1, snapshot=HELD))
    job = play.given(heard("a", "idle", 1, persisted=WRITTEN)).done()
    assert job.state is state
    assert job.reason.endswith(
        "by a person; no final checkpoint was saved, but the snapshot of step 60 was written to disk"
    )


def test_a_stop_between_attempts_keeps_it():
    play = running(spec_of(2), "ab").given(silent("b"), After(30), heard("a", "idle", 1, snapshot=HELD))
    assert play.job.stage is Stage.RETRYING
    assert play.given(asks("stop")).job.nodes["a"].order.persist == 1


@pytest.mark.parametrize("events", [[asks("stop_now")], [asks("preempt", 10.0), After(11)]])
def test_an_immediate_stop_and_a_preemption_that_is_out_of_time_do_not_wait(events):
    assert running().given(*events, heard("a", "idle", 1, snapshot=HELD)).job.has_ended


def test_a_new_launch_trains_instead_of_completing_the_end():
    play = failing().given(asks("preempt", 5.0), CoordinatorStarted(), asks("relaunched"))
    play.given(heard("a", boot="a2"), After(60))
    assert (play.job.stage, play.job.attempt, play.job.gone_by) == (Stage.STARTING, 2, None)


def test_another_node_writes_if_the_first_is_lost():
    play = running(spec_of(2, restart=NO_RESTARTS), "ab")
    play.given(silent("a"), After(30), heard("b", "idle", 1, snapshot=HELD))
    assert play.job.nodes["b"].order.persist == 1


def test_disposable_checkpoints_go_only_when_every_node_has_finished():
    def finish_first_node():
        return running(spec_of(2, restart=NO_RESTARTS), "ab").given(
            committed(1, 50), heard("a", "finished", 1, disposable=(50,))
        )

    job = finish_first_node().given(heard("b", "finished", 1)).done()
    assert (job.checkpoints, job.nodes["a"].order.succeeded) == ([], True)
    play = finish_first_node().given(ended("b", 1, raised(3, node="b")), heard("b", "failed", 1), After(30))
    job = play.given(heard("b", "idle", 1)).done()
    assert (job.state, len(job.checkpoints), job.nodes["a"].order.succeeded) == (JobState.FAILED, 1, False)


def test_a_signal_that_reaches_the_agents_first_preempts_the_job_and_they_stay_for_the_snapshot():
    play = running(spec_of(2), "ab").given(heard("b", "running", 1, leaving_in_s=600.0))
    play.given(heard("b", "stopping", 1, leaving_in_s=600.0, term_seen=True))
    assert (play.job.stage, play.job.nodes["b"].order.stay) == (Stage.RENEWING, False)

    play.given(heard("a", "stopping", 1, leaving_in_s=600.0, term_seen=True))
    play.given(*(heard(node, "idle", 1, leaving_in_s=600.0, snapshot=HELD) for node in "ab"))
    assert (play.job.nodes["a"].order.persist, play.job.nodes["b"].order.stay) == (1, True)

    job = play.given(heard("a", "idle", 1, leaving_in_s=600.0, persisted=WRITTEN)).done()
    assert (job.state, job.nodes["b"].order.stay) == (JobState.PREEMPTED, False)


def lacking_a_node():
    play = running(spec_of(3), "abc").given(silent("c"), After(30))
    return play.given(*(heard(node, "idle", 1, snapshot=HELD) for node in "ab"))


def requests(play):
    return [play.job.nodes[node].order.persist for node in "ab"]


def test_all_survivors_write_as_soon_as_a_node_is_lost_without_a_replacement():
    play = lacking_a_node()
    assert (play.job.stage, requests(play)) == (Stage.RETRYING, [1, 1])
    play.given(heard("b", "idle", 1, snapshot=HELD, persisted=WRITTEN))
    assert (play.job.stage, play.job.newest_checkpoint.step) == (Stage.RETRYING, 60)
    assert play.given(asks("preempt")).job.state is JobState.PREEMPTED


def test_a_replacement_starts_the_next_attempt_during_the_write():
    play = lacking_a_node().given(heard("d"))
    assert (play.job.stage, play.job.attempt, requests(play)) == (Stage.STARTING, 2, [0, 0])


def test_nothing_is_written_if_a_spare_is_there():
    play = running(spec_of(2), "ab").given(heard("c"), silent("b"), After(30), heard("a", "idle", 1, snapshot=HELD))
    assert (play.job.attempt, play.job.persist_requests) == (2, 0)


def test_the_end_waits_for_the_write_under_way_while_any_writer_is_left():
    play = lacking_a_node().given(asks("preempt"), heard("a", "idle", 1, persisted=Persisted(1, error="killed")))
    assert (play.job.stage, requests(play)) == (Stage.PERSISTING, [1, 1])
    assert "step 60 was written" in play.given(heard("b", "idle", 1, persisted=WRITTEN)).done().reason


def test_a_write_that_has_failed_during_the_wait_is_tried_again_at_the_end():
    failed = Persisted(1, error="the file system is gone")
    play = lacking_a_node().given(*(heard(node, "idle", 1, snapshot=HELD, persisted=failed) for node in "ab"))
    assert requests(play.given(asks("preempt"))) == [2, 2]


def test_a_job_whose_nodes_all_leave_between_attempts_writes_first():
    play = running(spec_of(2), "ab").given(heard("b", "running", 1, leaving_in_s=600.0))
    play.given(*(heard(node, "idle", 1, leaving_in_s=600.0, snapshot=HELD) for node in "ab"))
    assert (play.job.stage, requests(play)) == (Stage.PERSISTING, [1, 1])


@pytest.mark.parametrize(("folder", "steps"), [("checkpoints/step-000060", [60]), ("out/checkpoint-60", [])])
def test_a_checkpoint_written_without_the_coordinator_counts_once_the_job_has_resumed_from_it(folder, steps):
    play = fails(running(), 1, killed(1), step=70).given(After(30), heard("a", "running", 2))
    play.given(AttemptStarted(2, first_step=61, resumed_step=60, resumed_from=f"{play.job.run_dir}/{folder}"))
    assert [checkpoint.step for checkpoint in play.job.checkpoints] == steps
