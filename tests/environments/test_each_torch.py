"""Each supported release of torch has every target, and a killed loop with loader workers resumes exactly on it."""

import json
import os
import re
import sys

import pytest
from tests.environments.matrix import HERE, environment, run
from tests.environments.torch_releases import NEWEST, OLDEST, PINNED, RELEASES, python_with
from tests.support.core.hook_targets import resolve

pytestmark = [pytest.mark.system("micromamba"), pytest.mark.extended, pytest.mark.cold, pytest.mark.timeout(1200)]
IN_CI = (OLDEST,)  # all other tests use the pinned one, which is the newest
ONE_RANK = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
EACH_RELEASE = pytest.mark.parametrize(
    "release", [one if one in IN_CI else pytest.param(one, marks=pytest.mark.long) for one in RELEASES]
)
USES_STORE = """
import os, socket, sys
from zrun.worker.startup import store_host

def use():
    client = sys.modules["torch._C"]._distributed_c10d.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]))
    print("counted", client.add("ranks", 2), flush=True)
    os._exit(0)

listener = socket.create_server(("127.0.0.1", 0))
os.environ["MASTER_PORT"] = str(listener.getsockname()[1])
if sys.argv[1] == "native":
    store_host._load_native_module()
store_host._serve(listener.detach(), use)
"""


@EACH_RELEASE
def test_a_killed_loop_with_workers_resumes_exactly(tmp_path, release):
    python, folders = python_with(release)
    env = environment(tmp_path, "")
    env["PYTHONPATH"] = os.pathsep.join([*map(str, folders), env["PYTHONPATH"]])
    if release not in (PINNED, NEWEST):  # test_versions.py and tests/null_gpu look up the targets in those
        resolve(python, ["python", "torch"], tmp_path, env=env)

    checkpoint = {"capture_loop": True, "memory_every": "12 steps"}
    job = {"name": "workers", "run": str(HERE / "workers.py"), "python": str(python), "checkpoint": checkpoint}
    (tmp_path / "job.yaml").write_text(json.dumps(job | {"nproc_per_node": 1, "standby": {"enabled": False}}))
    console = run([sys.executable, "-m", "zrun.cli.main", "launch", "job.yaml"], tmp_path / "launch.out", env)
    bare = run([python, HERE / "workers.py"], tmp_path / "bare.out", env | ONE_RANK)

    (expected,) = re.findall(rf"RESULT {re.escape(release)}\..*", bare)
    assert expected in console
    assert "from zrun's state of step 24" in console
    assert not re.findall(r"zrun: warning: .*|resume risk .*", console)


@EACH_RELEASE
def test_the_store_of_a_start_without_torchrun_serves(tmp_path, release):
    python, folders = python_with(release)
    env = environment(tmp_path, "")
    env["PYTHONPATH"] = os.pathsep.join([*map(str, folders), env["PYTHONPATH"]])
    way = "native" if len(folders) < 2 else "whole"  # only the package finds NVIDIA's libraries in another folder
    assert "counted 2" in run([python, "-c", USES_STORE, way], tmp_path / "store.out", env)
