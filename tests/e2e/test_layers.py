"""Each layer does its job in a rank that cannot import the later ones."""

import re
import subprocess
import sys

import pytest
from tests.e2e.conftest import SCRIPTS
from tests.support.e2e.takeover import folder  # noqa: F401 - a fixture
from tests.support.plugins.layers import LAYERS, packages_after

pytestmark = [pytest.mark.e2e, pytest.mark.cold, pytest.mark.timeout(600)]

SCRIPT = str(SCRIPTS / "layered.py")
BLOCKER = """
import os, sys

class Blocker:
    def find_spec(self, name, *_):
        if name in {blocked!r}:
            print("BLOCKED", name, file=sys.stderr)
            raise ImportError(name)

if "ZRUN_ATTEMPT" in os.environ:
    sys.meta_path.insert(0, Blocker())
"""


def run(job, last_layer, *words):
    """Return the steps that the script has run, and its weights."""
    job.write("bin/sitecustomize.py", BLOCKER.format(blocked=packages_after(last_layer)))
    job.env["PYTHONPATH"] = str(job.folder / "bin")
    output = job.ends(*words)
    assert "BLOCKED" not in output, output
    assert "zrun: warning" not in output, output
    assert job.verdict["step"] == 20
    return [int(step) for step in re.findall(r"^step (\d+)$", output, re.MULTILINE)], weights_in(output)


def weights_in(output):
    return re.search(r"^weights .*", output, re.MULTILINE)[0]


@pytest.fixture(scope="module")
def bare_weights(tmp_path_factory):
    command = [sys.executable, SCRIPT, "trainer"]
    return weights_in(subprocess.check_output(command, cwd=tmp_path_factory.mktemp("bare"), text=True))


@pytest.mark.parametrize(("layer", "resumes_after"), [("watch", 0), ("restart", 10), ("state", 12)])
def test_a_killed_trainer_resumes_as_far_as_its_layers_allow(folder, bare_weights, layer, resumes_after):  # noqa: F811
    options = ["--set", f"disable_hooks={LAYERS[LAYERS.index(layer) + 1]}"]
    options += ["--set", "checkpoint.memory_every=4 steps"] if layer == "state" else []
    steps, weights = run(folder, layer, *options, "python", SCRIPT, "trainer", "kill")
    assert steps == [*range(1, 15), *range(resumes_after + 1, 21)]
    assert weights == bare_weights


def test_a_killed_lightning_resumes_from_its_own_checkpoint_without_zruns_state(folder):  # noqa: F811
    steps, _ = run(folder, "restart", "--set", "disable_hooks=state", "python", SCRIPT, "lightning", "kill")
    assert steps[:15] == [*range(1, 15), 11]


def test_a_killed_loop_resumes_from_its_captured_state(folder, tmp_path_factory):  # noqa: F811
    options = ["--capture-loop", "--set", "checkpoint.memory_every=4 steps"]
    steps, weights = run(folder, "capture", *options, "python", SCRIPT, "loop", "kill")
    assert steps == [*range(1, 15), *range(13, 21)]
    bare = subprocess.check_output([sys.executable, SCRIPT, "loop"], cwd=tmp_path_factory.mktemp("bare"), text=True)
    assert weights == weights_in(bare)


@pytest.mark.parametrize("kind", ["loop", "trainer", "lightning"])
def test_observing_needs_only_the_first_layer(folder, kind):  # noqa: F811
    steps, _ = run(folder, "watch", "--observe", "python", SCRIPT, kind)
    assert steps == list(range(1, 21))


@pytest.mark.parametrize("program", ["torchtitan", "megatron"])
@pytest.mark.parametrize(("layer", "options"), [("watch", ["--observe"]), ("capture", [])], ids=["observe", "default"])
def test_a_programs_adapter_needs_the_later_layers_only_to_save(folder, program, layer, options):  # noqa: F811
    folder.write("bin/sitecustomize.py", BLOCKER.format(blocked=packages_after(layer)))
    folder.env["PYTHONPATH"] = str(folder.folder / "bin")
    output = folder.ends(*options, "python", str(SCRIPTS / "stand_in_programs.py"), program)
    assert "BLOCKED" not in output, output
    assert "zrun: warning" not in output, output
    assert re.findall(r"^saved (\d+)$", output, re.MULTILINE) == ["15", "20"]
    assert folder.verdict["step"] == 20, "only the adapter can know the step: no optimizer has run"
