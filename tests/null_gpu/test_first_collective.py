"""GPUs that cannot reach each other. The newest backend connects in `init_process_group`, and the old one later."""

import re
import subprocess

import pytest
from tests.e2e.conftest import ZRUN
from tests.null_gpu.conftest import BOTH_BACKENDS
from tests.support.e2e import takeover

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(600)]
folder = takeover.folder

# The null GPU's ranks connect through a folder, so each gets its own.
UNCONNECTED = """
import os, tempfile, torch

os.environ["NULL_GPU_DIR"] = tempfile.mkdtemp(dir=os.environ["NULL_GPU_DIR"])
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
torch.distributed.init_process_group("nccl")
total = torch.ones(1).cuda()
torch.distributed.all_reduce(total)
print(total.item())
"""


@BOTH_BACKENDS
def test_the_console_suggests_checks_of_the_links_and_a_stop_keeps_the_stall(folder, null_gpu_env):
    folder.write("train.py", UNCONNECTED)
    folder.env |= null_gpu_env(compute=True)
    folder.type("--nproc-per-node", "2", "train.py")
    [line, *_] = folder.until(
        "a named stall", lambda: re.findall(r"suspected hang: .*\n(?:  .*\n)+", folder.output()), 200
    )
    assert re.search(r"(?s)the ranks have not connected.*train.py:\d.*NCCL_P2P_DISABLE=1", line)

    subprocess.run([*ZRUN, "stop", "--now"], cwd=folder.folder, env=folder.env, check=True)
    folder.finish(200)
    assert re.search(r"stalled +suspected hang: .*ranks 0-1 stalled", folder.output())
    assert "raise" not in folder.output().partition("STOPPED")[2]
