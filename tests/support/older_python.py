"""Interpreters from conda-forge, and a second test environment for packages that have no build for the newest Python."""

import os
import subprocess
import sys
import tomllib

from packaging.requirements import Requirement
from tests.support.build_cache import CACHE, cached
from tests.support.repository import ROOT

VERSION = "3.11"
"""The oldest Python that zrun's own processes support."""
IS_RUNNING = "{}.{}".format(*sys.version_info) == VERSION
TORCH = [f"python={VERSION}", "pytorch=2.13.0=cpu_generic*"]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
CONSTRAINTS = ROOT / "deploy/constraints.txt"


def conda_python(name, packages, pip_arguments=()):
    """Return the interpreter of an environment with these packages of conda-forge, and then pip's at their pins."""

    def install(folder):
        print(f"installing {name} in {CACHE}", file=sys.stderr)
        command = ["micromamba", "create", "-qy", "-p", folder / "env", "--override-channels", "-c", "conda-forge"]
        subprocess.run([*command, *packages], check=True)
        if pip_arguments:
            pins = [line for line in CONSTRAINTS.read_text().splitlines() if not line.startswith("torch==")]
            (folder / "constraints.txt").write_text("\n".join(pins))
            pip = [folder / "env/bin/python", "-m", "pip", "install", "--quiet", "--no-compile", *pip_arguments]
            env = {
                "PIP_CONSTRAINT": str(folder / "constraints.txt"),
                "PIP_ROOT_USER_ACTION": "ignore",
                "PYTHONPATH": "",
            }
            subprocess.run(pip, env=os.environ | env, check=True)

    sources, facts = ([CONSTRAINTS], [*packages, *pip_arguments, PROJECT]) if pip_arguments else ([], packages)
    return cached(name, sources, install, facts, movable=False) / "env/bin/python"


def with_dependencies():
    """Return a Python that can run zrun's own processes. It has neither zrun nor torch."""
    wanted = [text for text in PROJECT["dependencies"] if Requirement(text).name != "torch"]
    return conda_python("older-dependencies", [f"python={VERSION}", "pip"], wanted)


def with_everything():
    """Return a Python with this checkout, a CPU build of torch, and the extras that the tests need."""
    return conda_python("older-tests", [*TORCH, "pip"], [f"--editable={ROOT}[test,frameworks,ecosystem]"])
