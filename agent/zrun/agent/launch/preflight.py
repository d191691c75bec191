"""Checks before launch that the script, interpreter, working directory and requested resources are available."""

import os
import shutil
from pathlib import Path

from zrun.agent.launch.line_buffering import check_stdbuf
from zrun.core.errors import LaunchError
from zrun.core.host.file_system import free_bytes
from zrun.core.strings.formatting import format_size
from zrun.spec.job import JobSpec, Resources
from zrun.wire.report import Vitals


def check_script(spec: JobSpec, python: str) -> None:
    """Raise LaunchError unless the job's script can be started with `python`."""
    check_workdir(spec)
    check_stdbuf(spec)
    workdir = Path(spec.workdir)
    if resolve(python, workdir) is None:
        raise LaunchError(f"python {python} does not exist or is not executable", "correct or remove the python field")
    if not spec.run:
        raise LaunchError("run is empty", "run: train.py")

    script = spec.run[0]
    if script.startswith("-") or (spec.launcher == "exec" and "/" not in script):
        return  # a module, or a program on PATH: only the rank can resolve it
    path = workdir / script
    if not path.is_file():
        raise LaunchError(f"script {path} does not exist", "the path in run is relative to workdir")
    if not os.access(path, os.R_OK):
        raise LaunchError(f"script {path} is not readable by this user")


def check_workdir(spec: JobSpec) -> None:
    """Raise LaunchError unless the working directory is accessible."""
    workdir = Path(spec.workdir)
    if spec.copy_code and spec.code_copy is None:
        raise LaunchError("a standing coordinator cannot copy a job's code", "remove copy_code")
    if spec.code_copy is not None and not workdir.is_dir():
        why = f"the job's copy of its code, {workdir}, is not on this node"
        raise LaunchError(why, "with copy_code, all nodes must share the folder of the runs; see --run-dir")
    if not workdir.is_dir():
        raise LaunchError(
            f"workdir {workdir} is not a directory on this node", "set workdir to a directory that exists on every node"
        )
    if not os.access(workdir, os.R_OK | os.X_OK):
        raise LaunchError(f"workdir {workdir} is not readable by this user")


def resolve(program: str, workdir: Path) -> str | None:
    """Find an executable: relative to `workdir` if its name has a slash, otherwise on PATH."""
    if "/" in program:
        path = workdir / program
        return str(path) if path.is_file() and os.access(path, os.X_OK) else None
    return shutil.which(program)


def check_resources(wanted: Resources, vitals: Vitals, run_dir: Path, shm: Path) -> None:
    """Raise a LaunchError that lists every insufficient resource."""
    shortages: list[str] = []
    if wanted.gpus is not None and vitals.gpus < wanted.gpus:
        shortages.append(f"{wanted.gpus} GPUs requested, {vitals.gpus} available")
    # `free_bytes` is -1 if it is unknown, which counts as no space.
    for name, requested, available in (
        ("memory", wanted.memory_bytes, vitals.memory_bytes),
        ("shared memory", wanted.shm_bytes, max(0, free_bytes(shm))),
        (f"disk under {run_dir}", wanted.disk_bytes, max(0, free_bytes(run_dir))),
    ):
        if requested is not None and available < requested:
            shortages.append(f"{name}: {format_size(requested)} requested, {format_size(available)} available")
    if shortages:
        raise LaunchError("this node is too small: " + "; ".join(shortages), "lower resources, or choose another node")
