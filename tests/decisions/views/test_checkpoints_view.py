"""Checkpoints and snapshots in the status object."""

from zrun.core.ids import JobId
from zrun.decisions.job.state import CheckpointRecord, Job
from zrun.decisions.transitions import Stage
from zrun.decisions.views.checkpoints import checkpoints_view


def job(*steps: int) -> Job:
    made = Job(JobId("toy-000001"))
    made.checkpoints = [CheckpointRecord(1, step, "b", f"/c/step-{step:06d}", 9, 0.1, "disk") for step in steps]
    return made


def shown(of: Job, *copies: tuple[int, int] | None) -> list[tuple[int, str, int]]:
    return [(one["step"], one["tier"], one["bytes"]) for one in checkpoints_view(of, copies)]


def test_a_snapshot_is_listed_among_the_checkpoints_by_its_step() -> None:
    assert shown(job(50, 100), (60, 7)) == [(50, "disk", 9), (60, "memory", 7), (100, "disk", 9)]


def test_a_multi_node_snapshot_has_the_common_step_and_the_summed_size() -> None:
    assert shown(job(), (60, 7), (55, 7)) == [(55, "memory", 14)]


def test_a_snapshot_missing_on_one_node_is_not_listed() -> None:
    assert shown(job(50), (60, 7), None) == [(50, "disk", 9)]


def test_a_finished_job_lists_no_snapshot() -> None:
    over = job(50)
    over.stage = Stage.FAILED
    assert shown(over, (60, 7)) == [(50, "disk", 9)]
