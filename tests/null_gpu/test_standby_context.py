"""After a fault, a standby creates its CUDA context early, unless the script could tell or the GPU cannot take it."""

import json
import time

import pytest
from tests.agent.host.fake_nvml import install_fake_nvml
from tests.null_gpu import build
from tests.worker.stage import Stage, until

from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import ANY_NODE_RANK, WANTED

pytestmark = [pytest.mark.cold, pytest.mark.timeout(900)]

SCRIPT = """
import ctypes, json, os, pathlib, time
import library, torch
def contexts():
    active = [ctypes.c_int() for _ in range(2)]
    for index, result in enumerate(active):
        ctypes.CDLL("libcuda.so.1").cuDevicePrimaryCtxGetState(index, ctypes.byref(ctypes.c_int()), ctypes.byref(result))
    return [index for index, result in enumerate(active) if result.value]
def fork():
    if not (child := os.fork()):
        os._exit(0)
    os.waitpid(child, 0)
is_restart = pathlib.Path("seen").exists()
at_start, device = contexts(), 1
seen = [torch.cuda.is_initialized()]
{before}
torch.cuda.is_available()
{after}
torch.cuda.set_device(device)
weights = torch.nn.Parameter(torch.zeros(1, device="cuda"))
optimizer = torch.optim.SGD([weights])
for _ in range(3):
    optimizer.step()
    time.sleep(0.3)
seen += [torch.cuda.initial_seed(), os.environ.get("SET_BY_LIBRARY")]
with open("seen", "a") as file:
    print(json.dumps([at_start, contexts(), seen]), file=file)
"""


@pytest.fixture
def stage(tmp_path):
    (installed := tmp_path / "site-packages").mkdir()
    (installed / "library.py").write_text("import os\nos.environ['SET_BY_LIBRARY'] = '1'")
    env = build.variables() | install_fake_nvml(tmp_path) | {"NULL_GPU_LOG": str(tmp_path / "calls")}
    env["PYTHONPATH"] += f":{installed}"
    stage = Stage(tmp_path, ranks=1, env=env)
    yield stage
    stage.end()


def write_script(stage, before="", after=""):
    stage.script(SCRIPT.format(before=before, after=after))


def restart(stage, *flags, **options):
    """Return the devices on which the standby's script had a context at its start, and at its end."""
    assert stage.become(*flags, **options) == 0, stage.story()
    cold, *_, warm = map(json.loads, (stage.folder / "seen").read_text().splitlines())
    assert warm[2] == cold[2]
    return warm[:2]


def test_the_context_is_created_at_the_fault_and_not_before(stage):
    write_script(stage, after="fork(); os.environ['LATE'] = '1'")
    assert stage.run("train.py") == 0, stage.story()

    def count_contexts():
        return (stage.folder / "calls").read_text().count("context on device")

    def report_fault(shim):
        time.sleep(0.5)
        assert count_contexts() == 1
        shim.send(b"hurry")
        until("the standby's context", lambda: count_contexts() == 2)

    assert restart(stage, WANTED, when_ready=report_fault, hurries=False) == [[1], [1]]
    assert restart(stage) == [[1], [1]]
    assert stage.notes("warning") == []


@pytest.mark.long
@pytest.mark.parametrize("before", ["os.environ['CUDA_VISIBLE_DEVICES'] = '1,0'", "del os.environ['HOME']", "fork()"])
def test_no_context_after_a_rank_that_forked_or_changed_its_environment_first(stage, before):
    write_script(stage, before)
    assert stage.run("train.py") == 0, stage.story()
    assert restart(stage) == [[], [1]]


@pytest.mark.long
def test_no_context_after_a_rank_that_configured_the_driver_between_its_start_and_the_context(stage):
    write_script(stage, after="os.environ['CUDA_DEVICE_MAX_CONNECTIONS'] = '1'")
    assert stage.run("train.py") == 0, stage.story()
    assert restart(stage) == [[], [1]]


@pytest.mark.long
def test_no_context_if_the_job_has_disabled_it(stage):
    stage.settings = RankSettings(disable_hooks=("gpu",))
    write_script(stage)
    assert stage.run("train.py") == 0, stage.story()
    assert restart(stage) == [[], [1]]


@pytest.mark.long
def test_a_standby_steps_aside_if_the_gpu_does_not_admit_it(stage):
    write_script(stage)
    assert stage.run("train.py") == 0, stage.story()
    assert restart(stage, ANY_NODE_RANK) == [[], [1]]

    for name in ("NULL_GPU_COMPUTE_MODE", "NULL_GPU_RETAIN_ERROR", "LOCAL_WORLD_SIZE"):
        stage.env[name] = "2"
        assert restart(stage) == [[], [1]], name
        del stage.env[name]

    (stage.folder / "used").write_text(str(79 << 30))
    assert restart(stage) == [[], [1]]
    assert stage.notes("warning") == []


@pytest.mark.long
def test_a_restart_that_chooses_another_gpu_gives_the_context_back(stage):
    write_script(stage, before="device = 0 if is_restart else 1")
    assert stage.run("train.py") == 0, stage.story()
    assert restart(stage) == [[1], [0]]


@pytest.mark.long
def test_a_library_may_clear_the_environment_for_a_moment(stage):
    stage.env["CUDA_VISIBLE_DEVICES"] = "0,1"
    write_script(stage, after="saved = {**os.environ}; os.environ.clear(); os.environ.update(saved)")
    assert stage.run("train.py") == 0, stage.story()
    assert restart(stage) == [[1], [1]]
    assert stage.notes("warning") == []


@pytest.mark.long
def test_a_restart_that_sets_a_new_variable_of_cuda_starts_over(stage):
    write_script(stage, before="if is_restart: os.environ['CUDA_VISIBLE_DEVICES'] = '1,0'")
    assert stage.run("train.py") == 0, stage.story()
    assert restart(stage) == [[], [1]]
    (warning,) = stage.notes("warning")
    assert "sets CUDA_VISIBLE_DEVICES differently" in warning["message"]
