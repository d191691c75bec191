"""A Trainer with another loop is protected if that loop behaves like Trainer's. Otherwise zrun says why it is not."""

from pathlib import Path

import pytest
from tests.support import references
from tests.support.integrations.traces import OFFLINE

pytestmark = pytest.mark.long

SCRIPT = Path(__file__).parent / "scripts" / "recompiled.py"
CASES = "copied dispatching overriding skipping prefetching forgetful unrelated"
RESUMED = [*range(1, 16), *range(13, 26)]
STARTED_OVER = [*range(1, 16), *range(1, 26)]


def run(make_job, cases):
    job = make_job(f"{SCRIPT} {cases}", nproc=1, every=500, memory="4 steps", restart="max_restarts: 9", env=OFFLINE)
    assert job.run(timeout=300) == 0, job.story()
    return job


def steps(job, case):
    return list(map(int, (job.folder / f"{case}.steps").read_text().split()))


def is_as_without_zrun(job, case):
    reference = references.under_torchrun(SCRIPT, CASES, 1)
    return (job.folder / f"{case}.json").read_text() == (reference / f"{case}.json").read_text()


def warnings(job, attempt):
    return [line["msg"] for line in job.log_lines(attempt, 0) if "zrun: warning" in line["msg"]]


@pytest.mark.parametrize("case", ["copied", "dispatching", "overriding"])
def test_a_loop_like_trainers_resumes_exactly(make_job, case):
    job = run(make_job, case)
    assert steps(job, case) == RESUMED, job.story()
    assert is_as_without_zrun(job, case)
    assert (job.verdict["resume_risks"], warnings(job, 1), warnings(job, 2)) == ([], [], [])


def test_a_loop_that_skips_batches_in_its_own_way_is_not_moved_on_twice(make_job):
    job = run(make_job, "skipping")
    assert steps(job, "skipping") == RESUMED, job.story()
    assert any("resumes without skip_first_batches" in risk["what"] for risk in job.verdict["resume_risks"])


def test_a_loop_that_trains_in_another_way_is_left_alone_with_a_notice(make_job):
    job = run(make_job, "prefetching unrelated")
    assert "Prefetching is unlike Trainer's: it reads its batches in its own way" in warnings(job, 1)[0]
    assert any("Unrelated is unlike Trainer's: it does not call the callbacks" in one for one in warnings(job, 2))
    assert steps(job, "prefetching") == STARTED_OVER
    assert is_as_without_zrun(job, "prefetching")
    assert is_as_without_zrun(job, "unrelated")


def test_a_loop_that_ignores_its_checkpoint_gets_no_state(make_job):
    job = run(make_job, "forgetful")
    assert steps(job, "forgetful") == STARTED_OVER, job.story()
    assert is_as_without_zrun(job, "forgetful")
    assert "does not continue at a checkpoint's step" in job.verdict["incidents"][1]["headline"]
    assert any("takes no snapshots" in one and "checkpoint's step" in one for one in warnings(job, 3))
