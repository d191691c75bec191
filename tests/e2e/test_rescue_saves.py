"""After an exception, the script's own cleanup runs, and the restart uses what that has saved."""

import os

import pytest
import torch
from tests.e2e.conftest import SCRIPTS
from tests.e2e.two_agents.conftest import make_cluster  # noqa: F401 - a fixture

pytestmark = pytest.mark.long

SCRIPT = SCRIPTS / "rescue.py"
NEVER = "policy: never"
CUT = "zrun ended the script's cleanup"


@pytest.fixture(params=["one node", "two nodes"])
def two_ranks(request, make_job):
    if request.param == "one node":
        return make_job
    return request.getfixturevalue("make_cluster")("a", "b").job


def first_steps(job):
    """The step at which each rank began each attempt."""
    return [list(map(int, path.read_text().split())) for path in sorted(job.folder.glob("began-*"))]


def kept_files(job):
    return [path.name for path in job.run_dir.glob("preserved/**/*.pt")]


def test_a_sharded_save_with_one_slow_rank_is_completed_and_used(two_ranks):
    job = two_ranks(f"{SCRIPT} slow-rank")
    job.start()
    job.until("the report", lambda: job.status().get("incidents"))
    assert torch.load(job.folder / "out/shard-1.pt")["step"] == 20, "the error is reported before the save"
    assert job.finish() == 0, job.story()
    assert first_steps(job) == [[0, 25], [0, 25]], job.story()
    assert (CUT in job.output(), kept_files(job)) == (False, [])


def test_the_resume_option_gets_the_rescue_save(make_job):
    job = make_job(f"{SCRIPT} option")
    assert job.run() == 0, job.story()
    assert first_steps(job) == [[0, 25], [0, 25]], job.story()


@pytest.mark.parametrize("kind", ["peer", "killed"])
def test_a_rank_that_raises_because_its_peer_is_gone_saves_too(two_ranks, kind):
    job = two_ranks(f"{SCRIPT} {kind}", restart=NEVER)
    assert job.run() == 100, job.story()
    assert torch.load(job.folder / "rescued.pt")["step"] == 25
    assert job.verdict["incidents"][0]["rank"] == 1


def test_a_block_that_waits_for_a_training_rank_is_ended(two_ranks):
    job = two_ranks(f"{SCRIPT} stranded")
    assert job.run() == 0, job.story()
    assert job.output().count(f"attempt 1: {CUT} on rank 1: it had waited 2 s for a rank that was dead") == 1


def test_it_is_not_ended_while_a_save_writes(two_ranks):
    job = two_ranks(f"{SCRIPT} stranded-and-writing", restart=NEVER)
    assert job.run() == 100, job.story()
    assert (job.folder / "written").exists(), job.story()
    assert CUT in job.output()


def test_it_is_not_ended_while_a_save_is_blocked(make_job):
    job = make_job(f"{SCRIPT} stranded-and-blocked", restart=NEVER)
    os.mkfifo(job.folder / "fifo")
    job.start()
    job.until("the console's line about a long wait", lambda: "to finish the script's cleanup" in job.output())
    with os.fdopen(os.open(job.folder / "fifo", os.O_RDONLY | os.O_NONBLOCK)) as fifo:
        assert job.finish() == 100, job.story()
        assert fifo.read() == "state"


@pytest.mark.parametrize(("kind", "ruined"), [("mixture", "shard-0.pt"), ("opened", "shard-1.pt")])
def test_a_rescue_save_that_ruins_the_checkpoint_is_undone(two_ranks, kind, ruined):
    job = two_ranks(f"{SCRIPT} {kind}")
    assert job.run() == 0, job.story()
    assert first_steps(job) == [[0, 20], [0, 20]], job.story()
    assert job.output().count("the checkpoint that it had replaced is back") == 1, job.output()
    assert ruined in kept_files(job)
    assert job.verdict["attempts"][1]["resumed_step"] == 20


def test_it_is_undone_without_a_restart_too(two_ranks):
    job = two_ranks(f"{SCRIPT} mixture", restart=NEVER)
    assert job.run() == 100, job.story()
    job.until("the repair", lambda: [path.name[-10:] for path in job.run_dir.glob("preserved/*")] == ["incomplete"], 10)
    assert [torch.load(path)["step"] for path in job.folder.glob("out/*")] == [20, 20]
