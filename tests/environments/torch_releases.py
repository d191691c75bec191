"""Installs each supported minor version of torch in the tests' cache, as a CPU build wherever there is one."""

import subprocess
import sys
from importlib.metadata import version as installed_version
from pathlib import Path

from packaging.version import Version
from tests.null_gpu import build
from tests.support.build_cache import cached, installed

from zrun.core.hooks.table import SUPPORTED

OLDEST, NEWEST = SUPPORTED["torch"]
PINNED = "{}.{}".format(*Version(installed_version("torch")).release)
RELEASES = [f"2.{minor}" for minor in range(Version(OLDEST).minor, Version(NEWEST).minor + 1)]

_CONDA = {
    "2.6": ["python=3.11", "pytorch=2.6.0=cpu_generic*"],
    "2.7": ["python=3.11", "pytorch=2.7.1=cpu_generic*"],
    "2.8": ["python=3.11", "pytorch=2.8.0=cpu_generic*"],
    "2.9": ["python=3.11", "pytorch=2.9.1=cpu_generic*"],
    "2.10": ["python=3.11", "pytorch=2.10.0=cpu_generic*"],
    "2.12": ["python=3.11", "pytorch=2.12.1=cpu_*"],
    "2.13": ["python=3.11", "pytorch=2.13.0=cpu_generic*"],
    "2.14": ["python=3.13", "pytorch=2.14.1=cpu_*"],
}


def conda_python(name, packages):
    """Return the interpreter of an environment with these packages of conda-forge."""

    def install(folder):
        command = ["micromamba", "create", "-qy", "-p", folder / "env", "-c", "conda-forge", *packages]
        subprocess.run(command, check=True)

    return cached(name, [], install, facts=packages) / "env/bin/python"


def python_with(release):
    """Return an interpreter, and the folders for PYTHONPATH with which it imports this release of torch."""
    if release == PINNED:
        return Path(sys.executable), []
    if release == NEWEST:
        return Path(sys.executable), [build.packages(NEWEST)]
    if release in _CONDA:
        return conda_python(f"conda-torch-{release}", _CONDA[release]), []
    wheel = installed(f"torch-{release}", Path(__file__).with_name(f"torch-{release}.txt"))
    return Path(sys.executable), [wheel, build.packages(NEWEST)]  # for NVIDIA's libraries, which it only has to load
