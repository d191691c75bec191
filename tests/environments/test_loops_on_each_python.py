"""--capture-loop depends on the interpreter's frames and traces. Each Python resumes exactly, or is refused by name."""

import json
import sys

import pytest
from tests.environments.matrix import HERE, ROOT, environment, run
from tests.environments.torch_releases import conda_python
from tests.support.core.hook_targets import python_with_the_oldest_torch

pytestmark = [pytest.mark.long, pytest.mark.system("micromamba"), pytest.mark.timeout(1200)]


def launch(python, folder):
    """Run the loop through its kill, check its result against a run without zrun, and return the console."""
    env = environment(folder, "")
    checkpoint = {"capture_loop": True, "memory_every": "12 steps"}
    job = {"name": "loop", "run": str(HERE / "loop.py"), "python": str(python), "checkpoint": checkpoint}
    (folder / "job.yaml").write_text(json.dumps(job))
    console = run([sys.executable, "-m", "zrun.cli.main", "launch", "job.yaml"], folder / "launch.out", env)
    expected = run([python, HERE / "loop.py"], folder / "plain.out", env).splitlines()[-1]
    assert expected.startswith("RESULT")
    assert expected in console
    return console


@pytest.mark.parametrize("version", ["3.11", "3.12", "3.13", "3.14"])
def test_a_killed_loop_resumes_exactly(tmp_path, version):
    python = conda_python(f"python-{version}", [f"python={version}", "pytorch=*=cpu_*", "numpy"])
    run([python, ROOT / "tests/capture/script/test_frames.py"], tmp_path / "frames.out", environment(tmp_path, ""))
    console = launch(python, tmp_path)
    assert "from zrun's state of step 24" in console
    assert "3 repeated steps agree" in console


def test_the_oldest_python_is_refused_by_name(tmp_path):
    assert "the ranks run cpython 3.10" in launch(python_with_the_oldest_torch(), tmp_path)
