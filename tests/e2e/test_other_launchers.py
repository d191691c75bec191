"""Commands written for other launchers run as jobs on one machine."""

import os
import subprocess

import pytest
from tests.e2e.conftest import ZRUN

pytestmark = [pytest.mark.e2e, pytest.mark.long]

FAILS_ONCE = """
import os, sys
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and os.environ["RANK"] == "1":
    os._exit(7)
print("arguments", *sys.argv[1:])
"""


@pytest.fixture
def zrun(tmp_path):
    (tmp_path / "train.py").write_text(FAILS_ONCE)

    def run(*words):
        variables = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state")}
        done = subprocess.run([*ZRUN, *words], cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def test_a_shell_script_runs_once_per_rank_and_is_restarted(zrun, tmp_path):
    (tmp_path / "train.sh").write_text('set -e\npython train.py "$RANK/$WORLD_SIZE" "$@"\ntrue\n')
    shown = zrun("--standalone", "--nproc_per_node=2", "--no-python", "train.sh", "x")
    assert set(shown.splitlines()) >= {"arguments 0/2 x", "arguments 1/2 x"}
    assert set(zrun("logs").splitlines()) >= {"[rank 0] arguments 0/2 x", "[rank 1] arguments 1/2 x"}


def test_deepspeeds_local_rank_reaches_the_script(zrun):
    zrun("init", "deepspeed", "--num_gpus", "2", "train.py", "x")
    zrun("launch", "job.yaml")
    assert "arguments --local_rank=1 x" in zrun("logs", "--rank", "1")


def test_a_console_script_runs(zrun):
    zrun("init", "--run", "pytest --version")
    assert f"pytest {pytest.__version__}" in zrun("launch", "job.yaml")
