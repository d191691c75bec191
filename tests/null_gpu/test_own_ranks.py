"""The workers of mp.spawn are ranks under NCCL too, where a collective returns before it has run."""

import os
import signal
import subprocess
import sys

import pytest
from tests.null_gpu.conftest import incidents
from tests.support.e2e import takeover
from tests.support.e2e.own_ranks import SCRIPT, held_pid

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]
folder = takeover.folder

ON_GPUS = {
    'dist.init_process_group("gloo"': 'torch.cuda.set_device(rank)\n    dist.init_process_group("nccl"',
    "Linear(4, 1)": "Linear(4, 1).cuda()",
    "model(batch)": "model(batch.cuda())",
    "is done": "has {model.module.weight.tolist()}",
}


def test_a_kill_and_a_hang_end_with_the_bare_weights(folder, null_gpu_env):
    script = SCRIPT.read_text()
    for on_host, on_gpu in ON_GPUS.items():
        assert on_host in script
        script = script.replace(on_host, on_gpu)
    folder.write("train.py", script)
    folder.env |= null_gpu_env(compute=True)
    bare = folder.folder / "bare"
    bare.mkdir()
    printed = subprocess.check_output([sys.executable, "../train.py", "torch:2:"], cwd=bare, env=folder.env, text=True)
    (weights,) = (line for line in printed.splitlines() if line.startswith("rank 0 of"))

    folder.type("--set", "watchdog.step=8s", "--set", "watchdog.patience=2s", "python", "train.py", "torch:2:hold")
    os.kill(held_pid(folder), signal.SIGKILL)
    (folder.folder / "group-1.pid").unlink()  # so the next attempt holds too
    assert folder.finish(400) == 0
    assert [(fault["class"], fault["rank"]) for fault in incidents(folder)] == [("crash", 1), ("hang", 1)]
    assert weights in folder.output()
    assert "zrun: warning" not in folder.output()
