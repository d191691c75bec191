"""On a node whose GPUs nvidia-smi does not list, a job file gets as many ranks as under torchrun."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.cold

AMD_NODE = """
import importlib.abc, importlib.util, os, pathlib, sys

def count():
    pathlib.Path(os.environ["NODE"], "asked").touch()
    return len(os.environ["HIP_VISIBLE_DEVICES"].split(","))

def patch(module):
    if module.__name__ == "zrun.agent.host.gpus":
        module.DEV = pathlib.Path(os.environ["NODE"], "dev")
        module.installed = list
    else:
        module.is_available = lambda: True
        module.device_count = count

class Finder(importlib.abc.MetaPathFinder):
    wanted = {"zrun.agent.host.gpus", "torch.cuda"}

    def find_spec(self, name, *_):
        if name not in self.wanted:
            return None
        self.wanted.remove(name)
        spec = importlib.util.find_spec(name)
        execute = spec.loader.exec_module
        spec.loader.exec_module = lambda module: (execute(module), patch(module))
        return spec

sys.meta_path.insert(0, Finder())
"""
"""A sitecustomize module, with which the agent finds the node's device files and torch its GPUs."""
SCRIPT = "import os\nopen(f\"{os.environ['OUT']}-{os.environ['RANK']}\", 'w').close()\n"


@pytest.fixture
def job(make_job, tmp_path):
    (tmp_path / "node/dev").mkdir(parents=True)
    (tmp_path / "node/sitecustomize.py").write_text(AMD_NODE)
    node = str(tmp_path / "node")
    made = make_job("train.py", env={"NODE": node, "PYTHONPATH": node, "HIP_VISIBLE_DEVICES": "4,5,7", "OUT": "zrun"})
    made.change("nproc_per_node: 2", "nproc_per_node: gpu")
    (made.folder / "train.py").write_text(SCRIPT)
    return made


def ranks(job, launcher):
    return sorted(path.name.removeprefix(f"{launcher}-") for path in job.folder.glob(f"{launcher}-*"))


def test_the_ranks_are_those_of_torchrun(job, tmp_path):
    (tmp_path / "node/dev/kfd").touch()
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=gpu", "train.py"]
    subprocess.run(torchrun, cwd=job.folder, env=job.env | {"OUT": "torchrun"}, check=True)
    assert job.run("--set=resources.gpus=3") == 0, job.story()
    assert ranks(job, "zrun") == ranks(job, "torchrun") == ["0", "1", "2"]


def test_torch_is_not_asked_on_a_node_without_devices(job, tmp_path):
    assert job.run() == 100
    assert "this node has no GPU" in job.output()
    assert not (tmp_path / "node/asked").exists()
