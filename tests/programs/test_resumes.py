"""Public programs in the one-word form and on default settings, each killed and then preempted."""

import pytest
from tests.null_gpu import build

pytest.register_assert_rewrite("tests.programs.interrupted", "tests.stories.checker")

from tests.programs.interrupted import DRIVERS, interrupt, saved_sizes  # noqa: E402 - after the line above

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]


@pytest.mark.older_python
def test_grpo_resumes_inside_a_block_of_generations(tmp_path, program_packages):
    run, exact = interrupt(tmp_path, DRIVERS / "grpo.py", [program_packages("trl")], kill=14, preempt=25)
    assert run.job.verdict["attempts"][-1]["resumed_step"] % 8, "the stop fell between two blocks"
    assert exact


def test_qlora_resumes_with_its_cast_biases_and_saves_no_base_model(tmp_path, program_packages):
    run, exact = interrupt(tmp_path, DRIVERS / "qlora.py", [program_packages("qlora")], kill=8, preempt=16)
    assert exact
    assert run.job.verdict["resume_risks"] == []
    assert max(saved_sizes(run.job)) < (run.job.folder / "base" / "model.safetensors").stat().st_size / 30


@pytest.mark.older_python
def test_mmengine_gets_a_value_for_its_resume_option(tmp_path, program_packages):
    packages = [program_packages("mmengine")]
    _, exact = interrupt(tmp_path, DRIVERS / "mm.py", packages, "--work-dir output", kill=16, preempt=34)
    assert exact


def test_open_clip_continues_a_named_experiment(tmp_path, program_packages):
    packages = [program_packages("open_clip"), build.packages("2.16")]  # torchvision does not load in a CPU build
    arguments = (
        "--name first --model tiny --dataset-type synthetic --train-num-samples 40 --batch-size 4 --epochs 5"
        " --workers 0 --warmup 2 --lr 0.01 --device cpu --precision fp32"
    )
    _, exact = interrupt(tmp_path, DRIVERS / "clip.py", packages, arguments, kill=16, preempt=34)
    assert exact
