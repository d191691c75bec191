"""The recorder in a single rank on the simulator: graph captures, device errors and the abort before a kill."""

import pytest
from tests.worker.conftest import make_stage  # noqa: F401 - a fixture
from tests.worker.stage import until

from zrun.core.ipc.heartbeat import Flag

pytestmark = pytest.mark.system("g++")

PROLOGUE = """
import os, pathlib, time, torch, torch.distributed as dist
from tests.device.accelerator import DEVICE, busy, cut_link, ecc_error, native

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.01)

dist.init_process_group("cpu:simccl,sim:simccl", store=dist.HashStore(), rank=0, world_size=1)
values = torch.ones(2, device=DEVICE)
"""

CAPTURE_THEN_ERROR = """
gloo = dist.new_group(backend="gloo")
for _ in range(1100):  # more than there are markers
    dist.all_reduce(values)
wait_for("sampled")
native.capture(True)
wait_for("withdrawn")
native.capture(True)  # resets the count, which a sample in progress may have raised
for _ in range(2):
    dist.all_reduce(values, async_op=True).wait()
assert native.capture(False) == 0

pinned = torch.ones(2, pin_memory=True)
busy(1.0)
ecc_error()
dist.all_reduce(pinned, async_op=True)  # the recorder polls the Work of a host tensor, and this one will raise
wait_for("warned")
dist.all_reduce(torch.ones(2), group=gloo)
"""

STUCK = """
cut_link()
dist.all_reduce(values)
values.sum().item()
pathlib.Path("saved-unreduced-data").touch()
"""


def start(stage, script):
    stage.script(PROLOGUE + script)
    return stage.launch("train.py")


def reached(heartbeat):
    status = heartbeat.read().device_status
    return status and [position.sequence for position in status.positions]


@pytest.mark.disables_hooks
def test_captures_are_left_alone_and_errors_never_reach_the_script(make_stage, device_env):  # noqa: F811
    stage = make_stage(1, env=device_env)
    ranks, heartbeat = start(stage, CAPTURE_THEN_ERROR), stage.heartbeat()
    until("a sample", lambda: reached(heartbeat) == [1100])
    (stage.folder / "sampled").touch()
    until("no sample during the capture", lambda: heartbeat.read().device_status is None)
    (stage.folder / "withdrawn").touch()
    until("the warnings", lambda: len(stage.notes("warning")) >= 2 or ranks.poll() is not None)
    (stage.folder / "warned").touch()

    assert ranks.wait() == 0, stage.story()
    disabled = sorted(note["message"].partition(" was disabled")[0] for note in stage.notes("warning"))
    assert disabled == ["collective recorder", "device monitor"]
    state = heartbeat.read()
    assert Flag.RECORDER not in state.flags
    assert not state.in_collective


def test_an_abort_releases_the_device_but_not_the_script(make_stage, device_env):  # noqa: F811
    stage = make_stage(1, env=device_env)
    report_parked = """
import sys, threading
def report():
    while sys._current_frames()[threading.main_thread().ident].f_code.co_name != "_park":
        time.sleep(0.01)
    pathlib.Path("parked").touch()
threading.Thread(target=report, daemon=True).start()
"""
    ranks, heartbeat = start(stage, report_parked + STUCK), stage.heartbeat()
    until("the stall", lambda: heartbeat.read().device_stalled)
    heartbeat.request_abort()
    until("the abort", lambda: Flag.DEVICE_COLLECTIVES not in heartbeat.read().flags)
    until(".item() returns", lambda: (stage.folder / "parked").exists() or ranks.poll() is not None)
    assert not (stage.folder / "saved-unreduced-data").exists()
    assert ranks.poll() is None
    assert not stage.notes("warning")
