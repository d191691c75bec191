"""The guide's Accelerate loop survives a kill, and ends as the unedited script does without zrun."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e.conftest import ROOT, ZRUN, Job
from tests.null_gpu.conftest import null_gpu_env, torch_version  # noqa: F401 - fixtures

from zrun.core.host.ports import free_port

PLUGINS = {
    "ddp": "--multi_gpu",
    "fsdp2": "--use_fsdp --fsdp_version=2 --fsdp_reshard_after_forward=true --fsdp_cpu_ram_efficient_loading=false "
    "--fsdp_auto_wrap_policy=TRANSFORMER_BASED_WRAP",
    "zero3": "--use_deepspeed --zero_stage=3 --zero3_save_16bit_model=true --gradient_accumulation_steps=2",
}
KILL = """
            if (run.step, os.environ["ZRUN_ATTEMPT"], accelerator.process_index) == (16, "1", 1):
                os.kill(os.getpid(), 9)
            with accelerator.accumulate"""


def results(output):
    return set(re.findall(r"epoch \d+, update \d+: loss [\d.]+|sha256=\w+", output))


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.extended
@pytest.mark.system("g++")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("plugin", PLUGINS)
def test_the_example_resumes_exactly(plugin, null_gpu_env, tmp_path):  # noqa: F811
    source = (ROOT / "examples/accelerated/train.py").read_text()
    unedited = re.sub(r" in .*# was: (.*)", r" in \1:", re.sub(r".*# added\n", "", source))
    (tmp_path / "unedited.py").write_text(unedited)
    (tmp_path / "train.py").write_text(
        "import os\n" + source.replace("\n            with accelerator.accumulate", KILL)
    )
    env = os.environ | null_gpu_env(compute=True) | {"XDG_STATE_HOME": str(tmp_path / "state")}
    launch = [Path(sys.executable).with_name("accelerate"), "launch", "--num_processes=2", "--mixed_precision=bf16"]
    launch += [f"--main_process_port={free_port()}", *PLUGINS[plugin].split()]

    bare = subprocess.run([*launch, "unedited.py"], cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert bare.returncode == 0, bare.stderr
    assert len(results(bare.stdout)) == 13

    job = Job(tmp_path, env)
    command = [*ZRUN, "--set", "checkpoint.memory_every=6 steps", *launch, "train.py"]
    try:
        with (tmp_path / "launch-1.out").open("w") as out:
            job.launches.append(subprocess.Popen(command, cwd=tmp_path, env=env, stdout=out, stderr=out))
        assert job.launches[0].wait() == 0, job.output()
    finally:
        job.end()
    assert results(job.output()) == results(bare.stdout)
    assert re.search(r"resumed at step 1[24] from memory, verified", job.output()), job.output()
    assert "resume risk" not in job.output()
