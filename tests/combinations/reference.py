"""A row's script with its inputs, and its undisturbed run under plain torchrun."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.forking import starts
from tests.null_gpu import build
from tests.support.build_cache import cached, numerical_facts

SCRIPTS = Path(__file__).with_name("scripts")
VARIABLES = {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "0", "NULL_GPU_COUNT": "3"}


def save_steps(row):
    """The interval of the script's own saves. An epoch has 6 steps, and the event falls into step 8."""
    if row.source == "snapshot":
        return 12  # otherwise the machine's speed would decide whether the snapshot or the save is newer
    if row.loop == "lightning":
        return 6  # its checkpoint holds no position within an epoch
    return 5


def command(row):
    """Dropout makes the weights depend on the GPU's generators, which Lightning's checkpoint does not hold."""
    dropout = 0.1
    if (row.loop, row.source) == ("lightning", "regular"):
        dropout = 0.0
    return [
        "train.py",
        f"--sharding={row.sharding}",
        f"--weights={row.weights}",
        f"--data={row.data}",
        f"--dropout={dropout}",
        f"--save-steps={save_steps(row)}",
    ]


def prepare(row, folder, gpu_variables):
    """Put the script and its inputs into `folder`, and return a user's environment."""
    shutil.copy(SCRIPTS / f"{row.loop}.py", folder / "train.py")
    shutil.copy(SCRIPTS / "recipe.py", folder)
    shutil.copy(SCRIPTS / "witness.py", folder)
    shutil.copytree(_inputs(), folder / "inputs")

    homes = {"XDG_STATE_HOME": str(folder / "state"), "HF_HOME": str(folder / ".huggingface")}
    return os.environ | VARIABLES | gpu_variables | homes


def reference_of(row, gpu_variables):
    """Return the folder of the run under torchrun, on two ranks.

    An edit of zrun leaves it in the cache even for Session, whose seeds and order of samples must never change.
    """

    def run_torchrun(folder):
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
        with starts.forked():
            _run([*torchrun, *command(row)], folder, prepare(row, folder, gpu_variables))

    sources = [SCRIPTS / f"{name}.py" for name in (row.loop, "recipe", "witness", "make_inputs")]
    sources.append(build.HERE / "compute.py")
    facts = [*numerical_facts(), gpu_variables["LD_PRELOAD"], command(row)]
    return cached(f"combination-{row.loop}-{row.sharding}", sources, run_torchrun, facts)


def _inputs():
    script = SCRIPTS / "make_inputs.py"

    def make_inputs(folder):
        # Without -P, the script's neighbour lightning.py would hide the library.
        _run([sys.executable, "-P", script], folder, os.environ | VARIABLES)

    return cached("combination-inputs", [script], make_inputs, numerical_facts())


def _run(words, folder, env):
    result = subprocess.run(words, cwd=folder, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr[-8000:]
