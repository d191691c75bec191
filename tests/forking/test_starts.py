"""A forked process must look like one that was started cold, which is the reference here."""

import json
import os
import signal
import sys

import pytest
from tests.forking import fork_server, starts

DESCRIBE = """
import json, os, sys, threading
print(json.dumps({
    "forked": "colorsys" in sys.modules,
    "argv": [sys.argv, sys.orig_argv, open("/proc/self/cmdline").read()],
    "env": [dict(os.environ), open("/proc/self/environ").read()],
    "main": [__name__, globals().get("__file__"), sys.path[0], os.getcwd()],
    "process": [os.getppid(), os.getsid(0) == os.getpid(), threading.main_thread().native_id == os.getpid()],
    "descriptors": sorted(os.listdir("/proc/self/fd")),
    "streams": [[s.name, s.line_buffering, s.write_through, s.seekable()] for s in (sys.stdout, sys.stderr)],
}))
sys.exit(3)
"""
DRAW = """
import os, random, sys
forked = "torch" in sys.modules
import numpy, torch
words = [forked, os.getppid(), random.random(), numpy.random.rand(), torch.rand(1, dtype=torch.float64).item()]
open(f"rank-{os.environ['RANK']}", "w").write(" ".join(map(str, words)))
"""


@pytest.fixture
def forks(pytestconfig):
    return fork_server.supported() and not pytestconfig.getoption("--cold")


@pytest.mark.parametrize(
    "program", [["describe.py"], ["-u", "-m", "describe"], ["-c", DESCRIBE]], ids=["script", "module", "code"]
)
def test_a_forked_program_sees_what_a_cold_one_sees(tmp_path, program, forks):
    (tmp_path / "describe.py").write_text(DESCRIBE)
    command = [sys.executable, *program, "an argument"]
    options = {"cwd": tmp_path, "env": os.environ | {"RANK": "5"}, "start_new_session": True, "modules": ("colorsys",)}
    runs = [starts.run(command, **options), starts.run(command, umask=-1, **options)]  # an unknown option: cold
    forked, cold = (json.loads(done.stdout) for done in runs)
    assert (forked.pop("forked"), cold.pop("forked")) == (forks, False)
    assert forked == cold
    assert [(done.returncode, done.stderr) for done in runs] == [(3, "")] * 2


def test_a_signal_is_reported_as_the_exit_status():
    command = [sys.executable, "-c", "import os; os.kill(os.getpid(), 9)"]
    assert starts.run(command, modules=("colorsys",)).returncode == -signal.SIGKILL


@pytest.mark.parametrize(
    "env", [{"PYTHONHASHSEED": "77"}, {"PYTHONPATH": "/"}, pytest.param({}, marks=pytest.mark.cold)]
)
def test_the_marker_or_a_startup_variable_gives_a_cold_start(env):
    command = [sys.executable, "-c", "import sys; print('colorsys' in sys.modules)"]
    assert starts.run(command, env=os.environ | env, modules=("colorsys",)).stdout == "False\n"


def test_a_script_without_torch_gets_a_cold_start(tmp_path):
    (tmp_path / "count.py").write_text("import sys; print(len(sys.modules))")
    assert int(starts.run([sys.executable, "count.py"], cwd=tmp_path).stdout) < 200


def test_forked_ranks_are_children_of_torchrun_and_draw_different_numbers(tmp_path, forks):
    (tmp_path / "draw.py").write_text(DRAW)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "draw.py"]
    with starts.popen(command, cwd=tmp_path, env=os.environ | {"OMP_NUM_THREADS": "1"}) as torchrun:
        assert torchrun.wait() == 0
    first, second = ((tmp_path / f"rank-{rank}").read_text().split() for rank in range(2))
    assert first[:2] == second[:2] == [str(forks), str(torchrun.pid)]
    assert len({*first[2:], *second[2:]}) == 6


@pytest.mark.extended
@pytest.mark.parametrize(
    ("source", "argument", "expected"),
    [
        ("from transformers import Trainer", "out", ["transformers.trainer", "deepspeed"]),
        ("def train():\n    import transformers", "lightning", ["torchmetrics"]),
        ("import torch  \n# unlike lightning", "/data/transformers", []),
    ],
)
def test_only_the_framework_that_a_command_uses_is_imported_ahead(tmp_path, source, argument, expected):
    (tmp_path / "trainer.py").write_text(source)
    assert fork_server.framework_modules(["trainer.py", argument], tmp_path) == expected
