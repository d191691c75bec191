"""Installs each supported minor version of torch in the tests' cache, as a CPU build wherever there is one."""

import sys
from importlib.metadata import version as installed_version
from pathlib import Path

from packaging.version import Version
from tests.null_gpu import build
from tests.support.build_cache import cached, installed
from tests.support.older_python import conda_python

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


def python_with(release):
    """Return an interpreter, and the folders for PYTHONPATH with which it imports this release of torch."""
    if release == PINNED:
        return Path(sys.executable), []
    if release == NEWEST:
        return Path(sys.executable), [build.packages(NEWEST)]
    if release in _CONDA:
        return conda_python(f"conda-torch-{release}", _CONDA[release]), []
    if release == build.OLD_BACKEND:
        return Path(sys.executable), [build.packages(release), _nvidia_libraries()]
    python, _ = python_with("2.10")  # the remaining wheels have no build for the newest Python
    wheel = installed(f"torch-{release}", Path(__file__).with_name(f"torch-{release}.txt"), python=python)
    return python, [wheel, _nvidia_libraries()]


def _nvidia_libraries():
    """A folder with only those of the newest torch. They suit every Python, and an older torch only has to load them."""
    libraries = build.site_of(NEWEST) / "nvidia"
    return cached("nvidia", [], lambda folder: (folder / "nvidia").symlink_to(libraries), facts=[libraries])
