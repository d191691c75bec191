"""Compiles simulator.cpp once per source, torch and Python: `python -m tests.device.simulator_build`."""

import contextlib
import fcntl
import hashlib
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import torch

SOURCE = Path(__file__).with_name("simulator.cpp")
CACHE = Path(os.environ.get("TEST_BUILD_CACHE") or Path.home() / ".cache" / "zrun-tests")
"""Independent of XDG_CACHE_HOME, which some tests set."""


@contextlib.contextmanager
def build_lock(name):
    CACHE.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def build():
    """Return the library's path, compiling it first if necessary."""
    digest = hashlib.sha256(SOURCE.read_bytes() + f"{torch.__version__} {sys.version}".encode()).hexdigest()
    library = CACHE / f"simulator-{digest[:12]}.so"
    with build_lock(library.stem):
        if not library.exists():
            partial = library.with_suffix(".partial")
            _compile(partial)
            partial.rename(library)
    return library


def _compile(output):
    home = Path(torch.__file__).parent
    includes = [home / "include", home / "include/torch/csrc/api/include", sysconfig.get_path("include")]
    flags = ["-std=c++20", "-O0", "-w", "-fPIC", "-shared", "-DUSE_DISTRIBUTED", *(f"-I{path}" for path in includes)]
    libraries = [f"-L{home}/lib", "-ltorch_python", "-ltorch_cpu", "-lc10", f"-Wl,-rpath,{home}/lib"]
    subprocess.run(["g++", *flags, SOURCE, "-o", output, *libraries], check=True)


if __name__ == "__main__":
    print(build())
