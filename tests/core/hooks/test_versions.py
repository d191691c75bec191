"""Every target of the hook table exists in the installed libraries and in the oldest supported ones."""

import importlib.util
import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version
from tests.forking import starts
from tests.support.build_cache import cached, installed_libraries
from tests.support.core.hook_targets import python_with_the_oldest_torch, resolve

from zrun.core.hooks.table import FEATURES, SUPPORTED, Kind
from zrun.watch.collectives.operators import OPERATORS

ROOT = Path(__file__).resolve().parents[3]
DISTRIBUTIONS = {"mlflow": "mlflow-skinny"}
PROGRAMS = {"torchtitan", "megatron", "lerobot", "ultralytics"}
"""No extra installs these. tests/programs runs them, and fails at a missing target."""
OTHERS = [library for library in SUPPORTED if library not in {"torch", *PROGRAMS}]
PIP = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile"]


def is_oldest(library, version):
    oldest = Version(SUPPORTED[library][0]).release
    return version.release[: len(oldest)] == oldest


def test_python_and_torch(tmp_path):
    resolve(sys.executable, ["python", "torch"], tmp_path, starts.run)


@pytest.mark.extended
def test_the_other_installed_libraries(tmp_path):
    installed = [library for library in OTHERS if importlib.util.find_spec(library)]
    assert {"transformers", "lightning", "accelerate", "deepspeed"} <= set(installed)
    resolve(sys.executable, installed, tmp_path, starts.run)


def test_the_table_agrees_with_the_requirements_and_the_recorder():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    requirements = map(Requirement, project["dependencies"] + extras["frameworks"] + extras["ecosystem"])
    lowest = {
        one.name: Version(bound.version) for one in requirements for bound in one.specifier if bound.operator == ">="
    }
    for library in SUPPORTED.keys() - {"safetensors", *PROGRAMS}:
        assert lowest[DISTRIBUTIONS.get(library, library)] == Version(SUPPORTED[library][0]), library
    kernels = [hook.target for feature in FEATURES.values() for hook in feature.hooks if hook.kind is Kind.KERNEL]
    assert kernels == [f"ops.c10d.{name}" for name in OPERATORS]


def python_with_the_oldest_frameworks():
    pins = [f"{DISTRIBUTIONS.get(library, library)}=={SUPPORTED[library][0]}.*" for library in OTHERS]
    pins.append(f"pytorch-lightning=={SUPPORTED['lightning'][0]}.*")
    # Trainer imports datasets if it is there, so pip must choose one that suits the old huggingface_hub.
    others = ["tensorboard", "datasets>=5"]
    ours = Path(pytest.__file__).parents[1]

    def install(folder):
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
        # The remaining packages come from this environment, unless they do not suit the old versions.
        (site,) = folder.glob("lib/*/site-packages")
        (site / "remaining.pth").write_text(f"import site; site.addsitedir({str(ours)!r})\n")
        # DeepSpeed is built in isolation: its setup.py and setuptools' plugins would import old and new packages.
        subprocess.run([folder / "bin/python", *PIP[1:], "--use-pep517", *pins, *others], check=True)

    return cached("oldest-frameworks", [], install, facts=[pins, others, ours, installed_libraries()]) / "bin/python"


@pytest.mark.long
@pytest.mark.older_python
@pytest.mark.timeout(1200)
@pytest.mark.disables_hooks  # test_finished_trainer.py does so on purpose; the inner run checks each of its tests
def test_the_oldest_frameworks_have_every_target_and_resume(tmp_path):
    python = python_with_the_oldest_frameworks()
    versions = resolve(python, ["torch", *OTHERS], tmp_path)
    assert [library for library in OTHERS if not is_oldest(library, versions[library])] == []
    tests = [
        "tests/integrations/test_finished_trainer.py",
        "tests/integrations/test_restarts.py",
        "tests/integrations/test_trainer_engine.py::test_sharded_models[deepspeed]",
        "tests/state/engines/test_engines.py::test_zero2_and_zero3",
    ]
    # The newer huggingface_hub behind the old one declares a plugin that the old one lacks.
    options = ["-q", "--system", "-p", "no:huggingface_hub", f"--basetemp={tmp_path / 't'}"]
    subprocess.run([python, "-m", "pytest", *options, *tests], cwd=ROOT, check=True)


@pytest.mark.long
@pytest.mark.system("micromamba")
@pytest.mark.timeout(1200)
def test_the_oldest_python_and_torch_have_every_target(tmp_path):
    env = os.environ | {"PYTHONPATH": str(ROOT / "runner")}
    assert is_oldest("torch", resolve(python_with_the_oldest_torch(), ["python", "torch"], tmp_path, env=env)["torch"])
