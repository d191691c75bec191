"""Hang detection is suspended while, and only while, a script trains in child processes."""

import pytest
from tests.worker.stage import until

from zrun.core.ipc.heartbeat import Flag

SCRIPT = """
import os, time, torch, torch.distributed as dist

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.01)

def work(rank):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    wait_for("trained")

torch.multiprocessing.start_processes(work, start_method="fork", join={join})
wait_for("never")
"""


@pytest.mark.extended
@pytest.mark.parametrize("join", [True, False])
def test_children_that_train_are_announced(stage, join):
    stage.start(stage.script(SCRIPT.format(join=join)))
    try:
        assert "only crashes are watched" in stage.note("warning")["message"]
        assert Flag.REPLACED in stage.heartbeat().read().flags
    finally:
        (stage.folder / "trained").touch()
    until("hang detection resumes", lambda: Flag.REPLACED not in stage.heartbeat().read().flags)
