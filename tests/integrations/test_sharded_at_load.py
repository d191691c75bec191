"""A model that `from_pretrained(distributed_config=...)` shards resumes from zrun's state, on default settings.

Accelerate refuses tensor parallelism on CPUs, so that runs on the null GPU, which computes with the CPU's kernels.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.null_gpu.conftest import null_gpu_env, torch_version

__all__ = ["null_gpu_env", "torch_version"]

pytestmark = [pytest.mark.long, pytest.mark.extended, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("scripts") / "sharded_at_load.py"
STEPS = 16
STEPS_BEFORE_THE_KILL = 10


@pytest.fixture
def model(tmp_path):
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, attention_dropout=0.1, **sizes)).save_pretrained(
        tmp_path / "model"
    )
    return tmp_path / "model"


def weights_after_each_step(folder, rank):
    return (folder / f"weights-{rank}").read_text().splitlines()


@pytest.mark.parametrize("size", ["fsdp_size", "tp_size"])
def test_a_killed_job_has_the_weights_of_plain_torchrun(make_job, null_gpu_env, model, tmp_path, size):
    env = {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "0", "OMP_NUM_THREADS": "1"}
    if size == "tp_size":
        env |= null_gpu_env(compute=True)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", SCRIPT, model, size]
    subprocess.run(command, cwd=tmp_path, env=os.environ | env, check=True)

    job = make_job("unused.py", env=env)
    job.in_background(*map(str, command), "--kill")
    assert job.finish(timeout=250) == 0, job.story()

    _, second = job.verdict["attempts"]
    resumed = second["resumed_from"]["step"]
    assert resumed > 0, job.story()
    for rank in (0, 1):
        expected = weights_after_each_step(tmp_path, rank)
        assert len({line.split()[1] for line in expected}) == STEPS
        assert weights_after_each_step(job.folder, rank) == expected[:STEPS_BEFORE_THE_KILL] + expected[resumed:]
    assert f"resumed at step {resumed} from memory, verified" in job.output(), job.story()
    assert job.verdict["resume_risks"] == []
