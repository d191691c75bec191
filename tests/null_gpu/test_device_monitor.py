"""The monitor tells a stuck GPU from a healthy one, also without collectives, and never freezes the rank."""

import time

import pytest
from tests.null_gpu import build
from tests.null_gpu.conftest import BOTH_BACKENDS
from tests.worker.conftest import make_stage  # noqa: F401 - a fixture
from tests.worker.stage import until

from zrun.core.ipc.heartbeat import Flag

pytestmark = pytest.mark.timeout(900)

PROLOGUE = """
import os, pathlib, time, torch, torch.distributed as dist
from tests.null_gpu import controls

def pause(name, work=lambda: time.sleep(0.01)):
    pathlib.Path(name).touch()
    while os.path.exists(name):
        work()
"""

HEALTHY = """
pause("imported")
assert not torch.cuda.is_initialized()
os.environ["CUDA_VISIBLE_DEVICES"] = "2,3"
torch.cuda.init()
pause("initialized")
assert (torch.cuda.device_count(), controls.contexts()) == (2, [])

with torch.cuda.device(1):
    model = torch.nn.Linear(8, 8).cuda()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    batch = torch.ones(8).cuda()

    def step():
        model(batch).sum().backward()
        optimizer.step()

    def generate():
        for _ in range(10):
            controls.busy(0.005)
        batch.cpu()

    def fork():
        if not (child := os.fork()):
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        time.sleep(0.05)

    step()
    pause("computes on the host", lambda: sum(range(1000)))
    pause("generates", generate)
    pause("forks", fork)
    for name, stream in [("captures", torch.cuda.Stream()), ("captures a blocking stream", controls.blocking_stream())]:
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, stream=stream):
            model(batch)
            pause(name)
        graph.replay()

    # The monitor leaves a host that advances alone. Each of its samples begins by setting the context.
    step()
    time.sleep(0.3)
    step()
    queries = controls.calls("cuCtxSetCurrent")
    for _ in range(300):
        step()
        time.sleep(0.005)
    assert controls.calls("cuCtxSetCurrent") == queries > 0
assert controls.contexts() == [1]
"""

STUCK_AT_FIRST_LAUNCH = """
import threading
from zrun.watch.rank import groups

threading.Thread(target=lambda: (groups.aborted.wait(), pause("aborting")), daemon=True).start()
dist.init_process_group("nccl")
values = torch.ones(2).cuda()
dist.all_reduce(values)
pause("connected")
controls.busy(3600)
dist.all_reduce(values)
controls.first_launch()
"""

EACH_CALL_BLOCKED = """
import threading
from zrun.watch.objects import devices

def start_thread(call, *arguments):
    thread = threading.Thread(target=call, args=arguments, daemon=True)
    thread.start()
    time.sleep(0.2)
    return thread

device = torch.device("cuda", 0)
controls.busy(3600)
event = devices.record_event(device)
start_thread(controls.first_launch)
threads = [
    start_thread(devices.is_event_done, event),
    start_thread(devices.is_capturing, devices.current_stream(device)),
    start_thread(devices.gpus_with_context),
    *(start_thread(call, device) for call in (devices.bind_thread, devices.record_event, devices.wait_for_driver)),
]
assert all(thread.is_alive() for thread in threads)
pause("blocked")
"""


@pytest.fixture
def start(make_stage, null_gpu_env):  # noqa: F811
    def start(script, **env):
        stage = make_stage(1, env=null_gpu_env() | env)
        stage.script(PROLOGUE + script)
        return stage, stage.launch("train.py"), stage.heartbeat()

    return start


def await_pause(stage, ranks, name):
    until(name, lambda: (stage.folder / name).exists() or ranks.poll() is not None, 200)
    assert ranks.poll() is None, stage.story()


def assert_beats(heartbeat):
    """The watcher thread runs for another second."""
    later = time.monotonic() + 1
    until("the heartbeat", lambda: heartbeat.read().watcher_ran_at > later, 20)


def assert_advances(heartbeat):
    """The device finishes a probe that is recorded from now on."""
    later = time.monotonic() + 1
    until("a probe", lambda: (state := heartbeat.read()).device_status and state.device_status.pending_since > later)
    until("no stall", lambda: not heartbeat.read().device_stalled)


def test_a_healthy_job_without_collectives_is_left_alone(start):
    stage, ranks, heartbeat = start(HEALTHY, NULL_GPU_COUNT="4")
    watched = ["computes on the host", "generates", "forks", "captures"]
    for name in ["imported", "initialized", *watched, "captures a blocking stream"]:
        await_pause(stage, ranks, name)
        if name in watched:
            assert_advances(heartbeat)
        else:
            assert_beats(heartbeat)
            until("no status", lambda: heartbeat.read().device_status is None)
        (stage.folder / name).unlink()
    assert ranks.wait() == 0, stage.story()
    assert not stage.notes("warning")


@pytest.mark.parametrize("wait", ["torch.cuda.synchronize()", "controls.first_launch()"])
def test_a_stuck_kernel_shows_without_collectives(start, wait):
    stage, ranks, heartbeat = start(f"torch.cuda.set_device(1)\npause('ready')\ncontrols.busy(3600)\n{wait}")
    await_pause(stage, ranks, "ready")
    (stage.folder / "ready").unlink()
    until("the stall", lambda: heartbeat.read().device_stalled, 20)
    assert_beats(heartbeat)
    state = heartbeat.read()
    assert state.device_stalled
    assert not state.may_wait_in_collective
    assert Flag.DEVICE_COLLECTIVES not in state.flags


REFUSED_PROBE = """
from zrun.watch.objects import devices

def refuse_once(*_):
    devices.record_event = record_event
    raise RuntimeError("operation would make the legacy stream depend on a capturing blocking stream")

record_event = devices.record_event
devices.record_event = refuse_once
torch.ones(2).cuda()
while devices.record_event is refuse_once:
    time.sleep(0.01)
pause("refused")
"""


def test_a_capture_that_begins_just_before_a_probe_does_not_end_the_monitor(start):
    stage, ranks, heartbeat = start(REFUSED_PROBE)
    await_pause(stage, ranks, "refused")
    assert_advances(heartbeat)
    assert not stage.notes("warning")


def test_each_call_of_zruns_threads_blocks_without_the_gil(start):
    stage, ranks, _ = start(EACH_CALL_BLOCKED)
    await_pause(stage, ranks, "blocked")


@BOTH_BACKENDS
def test_the_heartbeat_and_the_abort_outlast_a_blocked_driver(start, torch_version, tmp_path):
    log = tmp_path / "calls"
    stage, ranks, heartbeat = start(STUCK_AT_FIRST_LAUNCH, NULL_GPU_LOG=str(log))
    await_pause(stage, ranks, "connected")
    assert_advances(heartbeat)
    (stage.folder / "connected").unlink()
    until("the stall", lambda: (state := heartbeat.read()).device_stalled and state.collectives_entered == 2, 20)
    heartbeat.request_flight_dump()
    assert_beats(heartbeat)

    heartbeat.request_abort()
    await_pause(stage, ranks, "aborting")
    assert_beats(heartbeat)
    if torch_version == build.OLD_BACKEND:  # the new one first joins its watchdog, which the driver blocks
        until("the abort", lambda: "ncclCommAbort" in log.read_text(), 20)


SESSION_ON_SECOND_GPU = """
from zrun.worker import Session

model = torch.nn.Linear(8, 8).to("cuda:1")
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)  # Adam itself opens a context on GPU 0
with Session(model=model, optimizer=optimizer) as run:
    for _ in run.steps(3):
        model(torch.ones(8, device="cuda:1")).sum().backward()
        optimizer.step()
assert controls.contexts() == [1]
"""


def test_a_session_without_a_group_leaves_the_first_gpu_alone(start):
    stage, ranks, _ = start(SESSION_ON_SECOND_GPU)
    assert ranks.wait() == 0, stage.story()
