"""Below `--no-python bash`, an automatic restart stops for an edit, and goes on without one."""

import os
import subprocess

import pytest
from tests.e2e.conftest import ZRUN

pytestmark = [pytest.mark.e2e, pytest.mark.long]

TRAIN = """
import os, signal, subprocess, model
print("RATE", model.RATE, flush=True)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and os.environ["RANK"] == "0":
    subprocess.run(os.environ["EDIT"], shell=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.parametrize("name", ["model.py", "job.sh", "notes.txt"])
def test_only_an_edit_of_a_used_file_stops_the_restart(tmp_path, name):
    (tmp_path / "train.py").write_text(TRAIN)
    (tmp_path / "model.py").write_text("RATE = 1\n")
    (tmp_path / "job.sh").write_text("set -e\npython train.py\ntrue\n")
    variables = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state"), "EDIT": f"echo RATE=2 >> {name}"}
    command = [*ZRUN, "--standalone", "--nproc-per-node=2", "--no-python", "bash", "job.sh"]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    if name == "notes.txt":
        assert done.returncode == 0, done.stderr
    else:
        assert done.returncode == 100, done.stderr
        assert f"{name} was edited while the job ran" in done.stderr
