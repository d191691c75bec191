"""An unedited Trainer with a frozen base model: its preemption saves little, and its resume is exact or refused."""

import shutil
from pathlib import Path

import pytest

pytest.register_assert_rewrite("tests.programs.interrupted", "tests.stories.checker")

from tests.e2e.conftest import Job  # noqa: E402 - after the line above
from tests.programs.interrupted import interrupt, launch, prepare, saved_sizes  # noqa: E402
from tests.stories.run import Run  # noqa: E402

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]
SCRIPT = Path(__file__).with_name("scripts") / "partly_frozen.py"


def test_a_preemption_saves_the_trained_state_and_random_frozen_weights_survive(tmp_path):
    run, exact = interrupt(tmp_path, SCRIPT, [], kill=8, preempt=16, ranks=2)
    assert exact
    assert max(saved_sizes(run.job)) < (run.job.folder / "base-0" / "model.safetensors").stat().st_size / 30
    assert list(run.job.run_dir.glob("checkpoints/**/*.safetensors")) == []


def test_a_changed_base_model_ends_the_job_and_its_checkpoint_stays(tmp_path):
    words = ["--nproc-per-node", "1", "train.py"]
    run = Run(Job(tmp_path / "job", prepare(tmp_path / "job", SCRIPT, [])), nodes=1, settings=[])
    folder = run.job.folder
    try:
        run.tell("faults", {8: "preempt"})
        launch(run, words)
        run.until("step 8", (folder / "suffered-preempt").exists)
        run.commands[0].terminate()
        run.tell("signalled", value=True)
        assert run.wait_for_exit() == {105}

        (folder / "base-0").rename(folder / "original")
        run.tell("base-seed", 1)
        launch(run, words)
        assert run.wait_for_exit() != {0}
        assert (run.job.verdict["state"], run.job.verdict["attempt"]) == ("FAILED", 2)
        assert "--allow-changed frozen" in run.console

        shutil.rmtree(folder / "base-0")
        (folder / "original").rename(folder / "base-0")
        launch(run, ["--resume", *words])
        assert run.wait_for_exit() == {0}
        assert run.job.verdict["attempts"][-1]["resumed_step"] >= 8
    finally:
        run.job.end()
