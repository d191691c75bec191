"""Repeated launches of one run: changed job files and the checkpoint that an attempt resumes from."""

from typing import Any

import msgspec
import pytest
from tests.decisions.playbook import (
    Playbook,
    asks,
    committed,
    fails,
    gives,
    heard,
    killed,
    raised,
    records,
    running,
    says,
    spec_of,
    started,
    submitted,
)

from zrun.core.diagnosis.failure import Failure
from zrun.core.states import JobState
from zrun.decisions.actions import SendDesiredState
from zrun.decisions.events import CheckpointsPruned, CoordinatorStarted
from zrun.decisions.transitions import Stage
from zrun.spec.job import Backoff, Checkpoint, JobSpec, Restart, spec_to_dict
from zrun.wire.order import LaunchPlan

AT_ONCE = Restart(backoff={"crash": Backoff(0.0, 0.0)})


def job_with(resume: str = "auto", **more: Any) -> JobSpec:
    return spec_of(checkpoint=Checkpoint(resume=resume), restart=AT_ONCE, **more)


def plan_of(play: Playbook) -> LaunchPlan:
    """The newest attempt as it was ordered."""
    orders = [a.order for _, _, _, actions in play.journal for a in actions if isinstance(a, SendDesiredState)]
    return [order.run for order in orders if order.run is not None][-1]


def test_a_job_that_was_interrupted_takes_a_changed_file_and_begins_a_new_attempt() -> None:
    play = running()
    play.given(CoordinatorStarted())
    changed = spec_to_dict(job_with(env={"LR": "2"}))
    play >> asks("resume", spec=changed) << records("job-changed") << gives("a", ends="save")
    play >> heard("a", boot="a2") << gives("a", run=2, boot="a2")
    job = play.done()
    assert job.spec is not None
    assert job.spec.env == {"LR": "2"}
    assert job.incidents == []


def test_a_changed_file_is_taken_while_the_next_attempt_waits_for_nodes() -> None:
    play = Playbook()
    play.given(submitted(play.spec), asks("resume", spec=spec_to_dict(job_with(labels={"team": "x"}))))
    play >> heard("a") << gives("a", run=1)
    job = play.done()
    assert job.spec is not None
    assert job.spec.labels == {"team": "x"}


def test_the_same_file_again_changes_nothing_for_a_live_job() -> None:
    play = running()
    play >> asks("resume", spec=spec_to_dict(play.spec)) << records("command-ignored")
    assert play.done().stage is Stage.RUNNING


@pytest.mark.parametrize("source", ["never", "/old/checkpoints"])
def test_the_resume_source_applies_to_the_launch_and_not_to_later_attempts(source: str) -> None:
    play = running(job_with(source))
    assert plan_of(play).resume == source
    play.given(committed(1, 0))
    fails(play, 1, killed(1), step=60)
    assert (plan_of(play).attempt, plan_of(play).resume) == (2, "auto")
    play.done()


def test_a_launch_without_a_checkpoint_restarts_from_its_resume_source() -> None:
    play = running(job_with("/old/checkpoints"))
    fails(play, 1, killed(1), step=1)
    assert (plan_of(play).attempt, plan_of(play).resume) == (2, "/old/checkpoints")
    play.done()


@pytest.mark.parametrize(
    ("options", "begins_from"),
    [
        ({}, "auto"),
        ({"resume": "never"}, "never"),
        ({"spec": spec_to_dict(job_with("/other"))}, "/other"),
        ({"spec": spec_to_dict(job_with("never", labels={"a": "b"}))}, "auto"),
    ],
)
def test_resume_uses_the_newest_checkpoint_by_default(options: dict[str, Any], begins_from: str) -> None:
    play = running(job_with("never"))
    play.given(committed(1, 0), asks("stop"), heard("a", "idle", 1, stopped_at=61), asks("resume", **options))
    assert (plan_of(play).attempt, plan_of(play).resume) == (2, begins_from)
    assert play.done().reason == "attempt 2 on a, as requested"


def test_a_resume_after_a_checkpoint_was_refused_starts_from_it_and_not_from_scratch() -> None:
    play = running(job_with("/old/checkpoints"))
    fails(play, 1, unfit("scheduler: saved A, now B", code="checkpoint-mismatch"), step=0)
    assert play.job.state is JobState.FAILED
    play.given(asks("resume", allow_changed=["scheduler"]))
    assert (plan_of(play).attempt, plan_of(play).resume) == (2, "/old/checkpoints")
    play.done()


def unfit(message: str, **more: Any) -> Failure:
    return raised(0, "zrun.core.errors.CheckpointError", step=None, phase="setup", message=message, **more)


@pytest.mark.parametrize(
    ("failure", "way_out"),
    [
        (
            unfit("any wording", code="checkpoint-mismatch", changed_keys=["data", "model"]),
            "zrun resume --allow-changed data --allow-changed model gpt2-7f3a91",
        ),
        (unfit("any wording", code="checkpoint-mismatch"), "zrun resume --allow-changed KEY gpt2-7f3a91"),
        (unfit("any wording", code="checkpoint-unusable"), "zrun launch --fresh"),
    ],
)
def test_an_unusable_checkpoint_is_not_tried_again(failure: Failure, way_out: str) -> None:
    play = running()
    fails(play, 1, killed(1), step=60)
    play.given(heard("a", "running", 2))
    fails(play, 2, failure, step=60)
    job = play.done()
    assert (job.state, job.attempt) == (JobState.FAILED, 2)
    assert str(failure.message) in job.reason, "the differences are told"
    assert way_out in job.reason
    assert way_out in job.incidents[-1].hint


def test_pruned_checkpoints_are_no_longer_listed() -> None:
    play = running()
    play.given(committed(1, 10), committed(1, 20), committed(1, 30))
    play >> CheckpointsPruned(1, [10, 20]) << records("checkpoints-pruned")
    assert [c.step for c in play.done().checkpoints] == [30]


def test_a_checkpoint_that_a_resume_skipped_is_no_longer_listed():
    play = running(job_with())
    play.given(committed(1, 10), committed(1, 20))
    fails(play, 1, killed(1))
    skipped = [{"path": committed(1, 20).path, "reason": "digest mismatch"}]
    play.given(heard("a", "running", 2), msgspec.structs.replace(started(2, 10), skipped=skipped))
    assert [c.step for c in play.job.checkpoints] == [10]
    play.given(committed(2, 20))
    assert [(c.attempt, c.step) for c in play.done().checkpoints] == [(1, 10), (2, 20)]


def test_waiting_for_a_single_node_has_a_plain_reason() -> None:
    play = Playbook()
    play >> submitted(play.spec) << says(JobState.PENDING, "waiting for its agent")
    play.done()


def test_a_script_without_steps_loses_none() -> None:
    play = running(job_with())
    fails(play, 1, killed(1, step=None, phase="setup"))
    play.given(heard("a", "running", 2), type(started(2))(2, 0, None))
    assert play.done().incidents[0].steps_lost == 0
