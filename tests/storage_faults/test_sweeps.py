"""No single fault of the storage loses saved work. See sweep.py."""

import contextlib
import functools
import random

import pytest
from tests.storage_faults.attempts import Job, Plan, Point, prepared_process
from tests.storage_faults.sweep import SCENARIOS, Sweep

from zrun.formats.checkpoint.directory import scan

pytestmark = [pytest.mark.system("gcc"), pytest.mark.extended]

SAMPLE_SIZE = 2
KNOWN_POINTS = {
    "session": [],
    "trainer": [Point("eio", "open64", "run/checkpoints/step-000002", 1)],
    "trainer-rename": [Point("eio", "stat64", "out/checkpoint-1/optimizer.pt", 4)],
}
"""CI always runs these, because each has once cost a checkpoint or a part of one."""


@pytest.fixture(scope="module")
def prepared(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield functools.cache(lambda loop: stack.enter_context(prepared_process(tmp_path_factory.mktemp(loop), loop)))


def assert_harmless(sweep, points):
    problems = list(filter(None, map(sweep.check, points)))
    assert points
    assert not problems, f"{len(problems)} of {len(points)} points\n" + "\n".join(problems[:5])


@pytest.mark.parametrize("name", KNOWN_POINTS)
def test_a_sample(prepared, tmp_path, name):
    sweep = Sweep(prepared("trainer"), tmp_path, SCENARIOS[name])  # one process serves both loops
    assert_harmless(sweep, KNOWN_POINTS[name] + random.Random(0).sample(sorted(sweep.points()), SAMPLE_SIZE))


@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", SCENARIOS)
def test_every_point(prepared, tmp_path, name):
    sweep = Sweep(prepared(SCENARIOS[name].loop), tmp_path, SCENARIOS[name])
    assert_harmless(sweep, sweep.points())


@pytest.mark.long
def test_a_read_error_in_a_pruned_checkpoint_leaves_the_scripts_saves_tracked(prepared, tmp_path):
    sweep = Sweep(prepared("trainer"), tmp_path, SCENARIOS["trainer"])
    call = ("eio", "stat64", "run/checkpoints/step-000004/manifest.json")
    points = [point for point in sweep.points() if point[:3] == call]
    assert points
    for point in points:
        assert "was disabled" not in sweep._run(point).output, point


@pytest.fixture
def failed_restore(prepared, tmp_path):
    """Trainer has saved step 1 and zrun step 6, and the step after zrun's restore has raised."""
    job = Job(prepared("trainer"), tmp_path, "trainer", ranks=2)
    weights = job.attempt(Plan(saves_after=1, dies_in=7)).weights()
    assert job.attempt(Plan(raises_in=7)).errors
    return job, weights


@pytest.mark.long
def test_trainers_checkpoint_follows_a_restore_without_a_step_and_zruns_stays(failed_restore):
    job, weights = failed_restore
    assert job.attempt(Plan(preempted_after=3)).weights() == {2: weights[2], 3: weights[3]}
    assert [checkpoint.step for checkpoint in scan(job.checkpoints)] == [6, 3]
    assert list(job.attempt(Plan(dies_in=5)).weights()) == [4]


@pytest.mark.long
def test_zruns_state_is_still_valid_if_trainers_checkpoint_leads_to_no_step_either(failed_restore):
    job, _ = failed_restore
    assert "tries checkpoint-1" in job.attempt(Plan(raises_in=2)).output
    assert list(job.attempt(Plan(dies_in=8)).weights()) == [7]


@pytest.mark.long
def test_an_extra_save_does_not_replace_one_of_a_higher_step(prepared, tmp_path):
    job = Job(prepared("trainer"), tmp_path, "trainer")
    job.attempt(Plan(preempted_after=5, only_model=True))
    job.checkpoints.rename(tmp_path / "lost")
    job.attempt(Plan(preempted_after=3, only_model=True))
    assert sorted(path.name for path in (job.storage / "out").iterdir()) == ["checkpoint-3", "checkpoint-5"]
