"""Which seed a script gets before its first line: a new run's own, or that of the checkpoint that it continues."""

import json
import os
import random
from unittest.mock import patch

import numpy as np
import pytest
import torch

from zrun.core import env
from zrun.core.errors import UnreadableError
from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.ipc.settings import RankSettings
from zrun.core.release import stamp
from zrun.formats.checkpoint import start_seed
from zrun.formats.checkpoint.manifest import Manifest
from zrun.state.components.progress import Progress
from zrun.state.session.run_seed import RunSeed
from zrun.watch.rank.consensus import Consensus
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.set_up_seeds import SetUpSeeds
from zrun.worker.startup.seed_choice import SeedChoice


@pytest.fixture(autouse=True)
def own_environment():
    with patch.dict(os.environ):
        os.environ.pop("SLURM_STEP_ID", None)
        os.environ.pop("WORLD_SIZE", None)
        yield


@pytest.fixture
def begin(tmp_path):
    def begin(job, *, rank=0, world_size=1, own_job="", **settings):
        (tmp_path / job).mkdir(exist_ok=True)
        os.environ[env.JOB] = job
        os.environ[env.RUN_DIR] = str(tmp_path / job)
        os.environ[env.CHECKPOINT_DIR] = str(tmp_path / "checkpoints")
        context = RankContext(rank, world_size, 1, RankSettings(**{"has_own_seed": True} | settings))
        context.warn = pytest.fail
        return SeedChoice(context, own_job, is_srun_task="SLURM_STEP_ID" in os.environ)

    return begin


@pytest.fixture
def seed(begin):
    return lambda job, is_for_api=True, **options: begin(job, **options).choose(is_for_api=is_for_api)


def save(directory, job, values=None, *, fingerprint=None):
    """Write a checkpoint with these values, or else with the start seed that was chosen last."""
    if values is None:
        start_seed.add_to(values := {})
    folder = directory / "step-000010"
    folder.mkdir(parents=True)
    fingerprint = {"seed": 0} if fingerprint is None else fingerprint
    manifest = Manifest(job, "toy", 1, 10, None, 1, "ddp", "", [], {}, values, fingerprint=fingerprint)
    (folder / "manifest.json").write_text(manifest.to_json())
    return folder


def test_runs_differ_and_their_ranks_agree(seed):
    assert len({0, seed("a"), seed("b")}) == 3
    assert seed("a", rank=1, world_size=2) == seed("a")


def test_ranks_that_are_separate_jobs_agree(seed):
    own_seeds = seed("a"), seed("b")
    os.environ["WORLD_SIZE"] = "2"
    assert seed("a", world_size=2) == own_seeds[0]
    assert seed("b", is_for_api=False) == own_seeds[1]
    assert seed("c") == seed("d") == 0


def test_the_jobs_seed_and_that_of_an_earlier_release_stay(seed):
    assert (seed("a", seed=7), seed("a", seed_explicit=True), seed("a", has_own_seed=False)) == (7, 0, 0)
    assert seed("a", has_own_seed=False, is_shell_line=True) == seed("a")


def test_the_two_runs_of_a_drill_agree(seed):
    os.environ[env.DRILL] = "{}"
    assert seed("a") == seed("b")


@pytest.mark.parametrize("is_for_api", [True, False], ids=["session", "captured"])
@pytest.mark.parametrize("place", ["parent", "parent/step-000010", "best"])
def test_a_branch_takes_its_parents_seed_and_keeps_it(seed, tmp_path, place, is_for_api):
    expected = seed("a", is_for_api)
    folder = save(tmp_path / "parent", "a")
    if place == "best":
        folder = folder.rename(tmp_path / place)
    resume = str(tmp_path / place)
    assert seed("b", is_for_api, resume=resume) == expected

    (folder / "manifest.json").unlink()
    assert seed("b", is_for_api, resume=resume) == expected
    assert seed("c", is_for_api, resume=resume) != expected


@pytest.mark.parametrize("settings", [{}, {"seed_explicit": True}])
def test_a_run_without_its_directory_takes_the_seed_of_its_checkpoint(seed, tmp_path, settings):
    expected = seed("parent")
    save(tmp_path / "checkpoints", "a")
    assert seed("a", **settings) == expected


def test_a_fresh_run_and_an_import_take_no_seed(seed, tmp_path):
    expected = seed("b")
    seed("a")
    save(tmp_path / "checkpoints", "a")
    assert seed("b", fresh=True) == expected
    assert seed("b", resume=str(save(tmp_path / "imported", "import", {}, fingerprint={}))) == expected


@pytest.mark.parametrize(
    ("torch_seed", "is_shell_line", "expected"),
    [
        (0, False, 0),
        (0, True, 0),
        (42, False, 0),
        (42, True, start_seed.derive("old")),
        (start_seed.derive("old"), False, start_seed.derive("old")),
    ],
)
def test_a_checkpoint_of_0_10_gives_the_seed_that_its_run_had(seed, tmp_path, torch_seed, is_shell_line, expected):
    folder = save(tmp_path / "parent", "old", {"session/record": {"seed": torch_seed}})
    assert seed("new", resume=str(folder), is_shell_line=is_shell_line) == expected


def test_a_checkpoint_that_only_the_script_makes_readable_gives_the_seed_of_0_10(seed, tmp_path):
    assert seed("new", resume=str(tmp_path / "not-mounted-yet")) == 0


def test_a_replay_gets_the_seed_of_its_run(seed):
    own_seed = seed("a")
    for stored, expected in ((None, own_seed), (5, 5)):
        os.environ[env.REPLAY] = json.dumps({"start_seed": stored})
        assert seed("a", resume="never") == expected


@pytest.fixture
def srun():
    os.environ.update(SLURM_JOB_ID="7", SLURM_STEP_ID="0", SLURM_STEP_NUM_TASKS="2")


@pytest.mark.usefixtures("srun")
def test_the_tasks_of_a_step_agree(seed):
    first = seed("c")
    assert seed("d") == first
    os.environ["SLURM_STEP_ID"] = "1"
    assert seed("e") != first
    assert seed("c") == first


@pytest.mark.usefixtures("srun")
def test_the_lines_of_a_shell_script_agree_only_as_ranks(seed):
    assert seed("a", is_shell_line=True) != seed("b", is_shell_line=True)
    os.environ["WORLD_SIZE"] = "2"
    assert seed("c", is_shell_line=True) == seed("d", is_shell_line=True)


@pytest.mark.usefixtures("srun")
def test_tasks_agree_if_an_installed_package_imports_zrun_after_their_join(begin, seed):
    expected = seed("other-task")
    task = begin("task")
    assert task.choose(is_for_api=False) != expected
    begin("joined")
    task.join()
    assert task.choose(is_for_api=True) == expected

    os.environ["SLURM_JOB_ID"] = "8"
    assert seed("joined", own_job="task", world_size=2) == expected


@pytest.mark.usefixtures("srun")
def test_each_training_of_the_tasks_shell_script_gets_another_seed(seed, tmp_path):
    os.environ[env.OUTER_COMMAND_DIR] = str(tmp_path)
    shell = CommandFolder(tmp_path)
    shell.note("launches")
    first = seed("a")
    shell.note("withdrawn")  # on another task, that line has only prepared the data
    shell.note("launches")
    assert seed("b") == first
    shell.note("launches")
    assert seed("c") != first


@pytest.mark.usefixtures("srun")
@pytest.mark.parametrize("is_for_api", [True, False])
def test_a_task_keeps_its_seed_in_the_joined_job(begin, seed, tmp_path, is_for_api):
    task = begin("task")
    expected = task.choose(is_for_api=is_for_api)
    begin("joined")
    task.join()
    assert start_seed.current() == (expected if is_for_api else None)

    os.environ["SLURM_JOB_ID"] = "8"
    assert seed("joined", is_for_api, own_job="task", world_size=2) == expected


@pytest.mark.usefixtures("srun")
@pytest.mark.parametrize("is_shell_line", [False, True])
def test_a_task_that_trains_alone_is_told_if_the_others_have_its_seed(seed, is_shell_line):
    chosen = seed("a", is_shell_line=is_shell_line)
    context, said = RankContext(0, 1, 1, RankSettings(has_own_seed=True)), []
    context.say = said.append
    torch.manual_seed(chosen)
    context.part(SetUpSeeds).record("torch", chosen)

    RunSeed(context).mention_default(None)
    assert ["other tasks have it too" in line for line in said] == [not is_shell_line]


def restore(set_up):
    """Run a script's `set_up` on zrun's seeds, and then have its Session find a state with the start seed 5."""
    context = RankContext(0, 1, 1, RankSettings(has_own_seed=True))
    for name, seed_one in (("random", random.seed), ("numpy.random", np.random.seed), ("torch", torch.manual_seed)):
        seed_one(1)
        context.part(SetUpSeeds).record(name, 1)
    set_up()
    RunSeed(context).choose(Consensus(0, 1), Progress(10, start_seed=5))


@pytest.mark.parametrize(
    "set_up",
    [
        lambda: torch.randperm(9),
        lambda: (torch.manual_seed(2), random.random()),
        lambda: (torch.manual_seed(2), np.random.rand()),  # noqa: NPY002
    ],
    ids=["torch", "python", "numpy"],
)
def test_a_session_ends_an_attempt_that_has_missed_the_saved_seed_but_not_the_next(seed, tmp_path, set_up):
    seed("b", resume=str(tmp_path / "not-mounted-yet"))
    with pytest.raises(UnreadableError, match="a random split may differ"):
        restore(set_up)
    assert seed("b", resume=str(tmp_path / "not-mounted-yet")) == 5
    restore(set_up)


def test_a_script_with_its_own_seed_goes_on_although_it_has_missed_the_saved_one(seed, tmp_path):
    own_seed = seed("b", resume=str(tmp_path / "not-mounted-yet"))
    restore(lambda: (torch.manual_seed(2), torch.randperm(9)))
    assert seed("b", resume=str(tmp_path / "not-mounted-yet")) == own_seed


def test_the_records_are_written_in_their_first_format(seed, tmp_path):
    seed("a", seed=5)
    start_seed.add_to(values := {})
    assert values == {"rng/start": stamp({"seed": 5})}
    seed("b", resume=str(save(tmp_path / "parent", "a")))
    assert json.loads((tmp_path / "b/start-seed.json").read_text()) == stamp({"seed": 5})
