"""A process with only an NCCL group is found in /proc, and its forked workers are not taken for further members."""

import os
import subprocess
import sys

from tests.null_gpu.conftest import BOTH_BACKENDS

SCRIPT = """
import multiprocessing, os, time, torch, torch.distributed as dist
from zrun.watch.process.trainer_search import count_group_members

torch.cuda.set_device(0)
before = count_group_members(os.getpid())
dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
dist.all_reduce(torch.ones(1).cuda())
multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,), daemon=True).start()
print(before, count_group_members(os.getpid()))
dist.destroy_process_group()
"""


@BOTH_BACKENDS
def test_only_the_process_that_has_created_the_group_counts(null_gpu_env):
    command = [sys.executable, "-c", SCRIPT]
    done = subprocess.run(command, env=os.environ | null_gpu_env(), capture_output=True, text=True, check=False)
    assert done.stdout == "0 1\n", done.stderr
