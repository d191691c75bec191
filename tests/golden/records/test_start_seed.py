"""The records of a run's start seed, spelled out as they were first written, and the seeds of stored runs."""

import os
from unittest.mock import patch

from tests.golden.records.conftest import each_release

from zrun.core import env
from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import RunFolder
from zrun.formats.checkpoint import start_seed
from zrun.migrations.spec import read_stored_spec
from zrun.spec.job import JobSpec, keep_seeding
from zrun.watch.rank.context import RankContext
from zrun.worker.startup.seed_choice import SeedChoice


def test_a_run_has_its_seed(tmp_path):
    (tmp_path / "start-seed.json").write_text('{"seed": 1234567, "release": "0.11.0"}')
    assert start_seed.read(RunFolder(tmp_path)) == 1234567


def test_a_save_has_its_seed():
    assert start_seed.find_in({"rng/start": {"seed": 1234567, "release": "0.11.0"}}) == 1234567


def test_a_job_id_gives_the_seed_of_0_10():
    assert start_seed.derive("train-0fc64f") == 254959178


def choose_for_branch(run):
    settings = RankSettings(has_own_seed=True, resume=str(run.root / "checkpoints"))
    with patch.dict(os.environ, {env.JOB: "branch-123456"}):
        return SeedChoice(RankContext(0, 1, 1, settings)).choose(is_for_api=True)


@each_release("run-session-stream", until=(0, 10))
def test_an_earlier_run_and_a_branch_of_it_keep_seed_0(run):
    assert not keep_seeding(JobSpec("toy", ["train.py"]), read_stored_spec(run)).has_own_seed
    assert choose_for_branch(run) == 0


@each_release("run-session-stream", since=(0, 11))
def test_a_run_and_a_branch_of_it_keep_the_runs_own_seed(run):
    assert keep_seeding(JobSpec("toy", ["train.py"]), read_stored_spec(run)).has_own_seed
    assert choose_for_branch(run) == start_seed.derive(run.job)
