"""Installs a CUDA build of torch in the tests' cache, and compiles the null GPU for it.

`python -m tests.null_gpu.build [--compute] [VERSION]` does both, and prints the shell commands that select them.
"""

import argparse
import functools
import os
import re
import shlex
import subprocess
from pathlib import Path

from tests.support.build_cache import cached, installed

HERE = Path(__file__).resolve().parent
NEWEST, OLD_BACKEND = "2.16", "2.14"

_REPLACED = re.compile(r"cuda[A-Z]|cublas|nccl")
_KEPT = re.compile(r"GetError(String|Name)|GetVersion")
"""These need no GPU, so the real libraries answer."""


def packages(version):
    """A folder for PYTHONPATH, with torch and NVIDIA's libraries (5 GB). All others come from this environment."""
    return installed(f"torch-{version}", HERE / f"requirements-{version}.txt")


def _symbols(option, *files):
    listing = subprocess.run(["nm", "-D", option, *files], capture_output=True, text=True, check=True).stdout
    return {line.split()[-1].partition("@")[0] for line in listing.splitlines() if line.startswith(("0", " "))}


def library(version):
    site = packages(version)

    def compile_into(folder):
        includes = [f"-I{site}/nvidia/{name}/include" for name in ("cu13", "nccl")]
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

    sources = [Path(__file__), HERE / f"requirements-{version}.txt", *sorted(HERE.glob("library/*"))]
    return cached(f"null-gpu-{version}", sources, compile_into) / "libcuda.so.1"


@functools.cache
def variables(version=NEWEST):
    """The environment variables that put a process of this Python on the null GPU."""
    return {"PYTHONPATH": f"{packages(version)}{os.pathsep}{HERE.parents[1]}", "LD_PRELOAD": str(library(version))}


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
