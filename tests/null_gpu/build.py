"""Compiles the null GPU for a CUDA build of torch, which it installs in the tests' cache unless this environment has it.

`python -m tests.null_gpu.build [--compute] [VERSION]` does that, and prints the shell commands that select them.
"""

import argparse
import functools
import importlib.metadata
import os
import re
import shlex
import subprocess
from pathlib import Path

from tests.support.build_cache import cached, installed, read_pins

HERE = Path(__file__).resolve().parent
NEWEST, OLD_BACKEND = "2.16", "2.15"

_REPLACED = re.compile(r"cuda[A-Z]|cublas|nccl")
_KEPT = re.compile(r"GetError(String|Name)|GetVersion")
"""These need no GPU, so the real libraries answer."""


def _requirements(version):
    return HERE / f"requirements-{version}.txt"


@functools.cache
def _at_hand(version):
    """The pinned packages that this environment provides: none, unless it has the same CUDA build of torch."""
    pins = read_pins(_requirements(version))
    found = [name for name in pins if any(importlib.metadata.distributions(name=name))]
    return found if "nvidia-nccl-cu13" in found and importlib.metadata.version("torch") == pins["torch"] else []


def packages(version):
    """A folder for PYTHONPATH, with what this environment lacks of torch and NVIDIA's libraries (up to 5 GB)."""
    return installed(f"torch-{version}", _requirements(version), without=_at_hand(version))


def site_of(version):
    """The folder that has this torch. That of the newest also has NVIDIA's libraries."""
    return Path(importlib.metadata.distribution("torch").locate_file("")) if _at_hand(version) else packages(version)


def _symbols(option, *files):
    listing = subprocess.run(["nm", "-D", option, *files], capture_output=True, text=True, check=True).stdout
    return {line.split()[-1].partition("@")[0] for line in listing.splitlines() if line.startswith(("0", " "))}


def library(version):
    site, headers = site_of(version), (site_of(NEWEST), packages(NEWEST))

    def compile_into(folder):
        includes = [f"-I{top}/nvidia/{name}/include" for top in headers for name in ("cu13", "nccl")]
        sources = "".join(f'#include "{source}"\n' for source in sorted(HERE.glob("library/*.cpp")))
        compiler = ["g++", "-std=gnu++20", "-fPIC", "-Wno-subobject-linkage", *includes]
        subprocess.run([*compiler, "-c", "-xc++", "-", "-o", "own.o"], input=sources, text=True, cwd=folder, check=True)
        link = [*compiler, "-shared", "-Wl,-soname,libcuda.so.1", "-Wl,-Bsymbolic", "-o", "libcuda.so.1", "own.o"]
        subprocess.run(link, cwd=folder, check=True)
        # Every other function that torch imports from these libraries does nothing and succeeds.
        users = [site / f"torch/lib/lib{name}.so" for name in ("torch_cuda", "c10_cuda", "torch_python")]
        missing = _symbols("--undefined-only", *users) - _symbols("--defined-only", folder / "libcuda.so.1")
        stubs = [name for name in sorted(missing) if _REPLACED.match(name) and not _KEPT.search(name)]
        (folder / "stubs.cpp").write_text("".join(f'extern "C" int {name}() {{ return 0; }}\n' for name in stubs))
        subprocess.run([*link, "stubs.cpp"], cwd=folder, check=True)

    sources = [Path(__file__), *sorted(HERE.glob("requirements-*.txt")), *sorted(HERE.glob("library/*"))]
    return cached(f"null-gpu-{version}", sources, compile_into) / "libcuda.so.1"


@functools.cache
def variables(version=NEWEST):
    """The environment variables that put a process of this Python on the null GPU."""
    folders = dict.fromkeys([packages(version), packages(NEWEST), HERE.parents[1]])
    env = {"PYTHONPATH": os.pathsep.join(map(str, folders)), "LD_PRELOAD": str(library(version))}
    return env | {"TORCH_DIST_USE_NCCL2": "0"} if version == OLD_BACKEND else env


def computing_variables(version=NEWEST):
    """Like `variables`, for a null GPU whose kernels compute; see compute.py."""
    env = variables(version)
    return env | {"PYTHONPATH": f"{env['PYTHONPATH']}{os.pathsep}{HERE / 'autoload'}", "NULL_GPU_CARRY_MB": "32"}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("version", nargs="?", default=NEWEST)
    parser.add_argument("--compute", action="store_true", help="kernels give real results")
    options = parser.parse_args()
    select = computing_variables if options.compute else variables
    for name, value in select(options.version).items():
        print(f"export {name}={shlex.quote(value)}")
