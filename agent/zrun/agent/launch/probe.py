"""Gathers the facts about a node that `zrun doctor` evaluates.

A probe that fails reports a `problem` without affecting the others. Probing takes a few seconds (importing torch,
writing to disk), so the agent runs it in a thread.
"""

import asyncio
import ctypes
import json
import os
import platform
import resource
import shutil
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from zrun.agent.host import kernel_tables, vitals
from zrun.agent.host.gpu_monitor import GpuSample, read_once
from zrun.agent.host.gpus import VISIBLE_DEVICES
from zrun.agent.host.health_command import run_health_command
from zrun.agent.launch.disk_probe import probe_directory
from zrun.agent.launch.torchrun import SHM
from zrun.core import env
from zrun.core.host import syscalls
from zrun.core.host.ports import PORTS, is_free
from zrun.core.release import RELEASE

# A program for the job's interpreter, which may have other packages than the agent's.
_TORCH_PROGRAM: Final = """
import contextlib, json, sys
found = {"version": sys.version.split()[0], "libraries": {}}
for name in ("transformers", "accelerate", "deepspeed", "pytorch-lightning", "lightning"):
    with contextlib.suppress(Exception):
        from importlib.metadata import version
        found["libraries"][name.replace("pytorch-", "")] = version(name)
try:
    import torch
    found.update(torch=torch.__version__, cuda=torch.version.cuda, gpus_seen=torch.cuda.device_count())
    if torch.distributed.is_available() and torch.distributed.is_nccl_available():
        found["nccl"] = ".".join(map(str, torch.cuda.nccl.version()))
except Exception as error:
    found["problem"] = f"{type(error).__name__}: {error}"
if found.get("cuda"):
    # The count above is NVML's, which answers with any driver. This starts CUDA itself, but creates no context.
    try:
        torch.cuda.init()
        found["gpus_seen"] = torch.cuda.device_count()
    except Exception as error:
        found["cuda_error"] = str(error).strip().partition("\\n")[0] or type(error).__name__
print("zrun-facts", json.dumps(found))
"""
# Our name for each fact about a GPU, and nvidia-smi's.
_GPU_FIELDS: Final = {
    "index": "index",
    "name": "name",
    "driver": "driver_version",
    "memory_mib": "memory.total",
    "ecc": "ecc.mode.current",
    "uncorrected": "ecc.errors.uncorrected.volatile.total",
    "pending_retirement": "retired_pages.pending",
}
_LIMITS: Final = {
    "open_files": resource.RLIMIT_NOFILE,
    "processes": resource.RLIMIT_NPROC,
    "locked_memory": resource.RLIMIT_MEMLOCK,
}
_PORTS_TRIED: Final = range(PORTS.start, PORTS.stop, 200)
_WITHIN_S: Final = 120.0
_SEIZE: Final = 0x4206
"""PTRACE_SEIZE, which attaches to a process without stopping it."""
_YAMA: Final = Path("/proc/sys/kernel/yama/ptrace_scope")


def probe_node(python: str, workdir: str, folder: str) -> dict[str, Any]:
    """Run all probes and return their results as JSON-compatible data.

    `python` is the job's interpreter and runs in `workdir`. `folder` holds the runs; if empty, the disk is not probed.
    """
    return {
        "zrun": RELEASE,
        "host": socket.gethostname(),
        "kernel": platform.release(),
        "python": {"path": python, **_run_probe(lambda: _torch(python, workdir))},
        "ptrace": _run_probe(ptrace_facts),
        "shm": _run_probe(_shm),
        "system": _run_probe(_system),
        "limits": {name: list(resource.getrlimit(which)) for name, which in _LIMITS.items()},
        "ports": _run_probe(_ports),
        "disk": _run_probe(lambda: probe_directory(Path(folder))) if folder else {},
        "gpus": _run_probe(_gpus),
        "hardware": _run_probe(_hardware),
        "cores": vitals.cores(),
    }


def _run_probe(probe: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    try:
        return probe()
    except subprocess.TimeoutExpired as error:  # str(error) would include the whole command
        return {"problem": f"no answer within {error.timeout:.0f} s"}
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        return {"problem": str(error) or type(error).__name__}


def _torch(python: str, workdir: str) -> dict[str, Any]:
    """Import torch with the job's interpreter, in the job's working directory."""
    process = subprocess.run(
        [python, "-c", _TORCH_PROGRAM],
        capture_output=True,
        text=True,
        errors="replace",
        timeout=_WITHIN_S,
        check=False,
        cwd=workdir if Path(workdir).is_dir() else None,
    )

    for line in reversed(process.stdout.splitlines()):
        if line.startswith("zrun-facts "):
            facts: dict[str, Any] = json.loads(line.partition(" ")[2])
            return facts
    last_line = process.stderr.strip().splitlines()[-1:] or ["no output"]
    return {"problem": f"exit code {process.returncode}: {last_line[0]}"}


def _system() -> dict[str, Any]:
    return {"unavailable": syscalls.probe_rejected_calls(), "exit_status": kernel_tables.reports_exit_status()}


def _shm() -> dict[str, Any]:
    usage = shutil.disk_usage(SHM)
    return {"bytes": usage.total, "free_bytes": usage.free}


def _ports() -> dict[str, Any]:
    """Sample the rendezvous port range and read the kernel's ephemeral port range."""
    taken = [port for port in _PORTS_TRIED if not is_free(port)]
    path = Path("/proc/sys/net/ipv4/ip_local_port_range")
    outgoing = [int(word) for word in path.read_text().split()] if path.exists() else []
    return {
        "tried": len(_PORTS_TRIED),
        "taken": taken,
        "first": PORTS.start,
        "last": PORTS.stop - 1,
        "outgoing": outgoing,
    }


def _hardware() -> dict[str, Any]:
    sample = read_once() if shutil.which("nvidia-smi") else GpuSample()
    faults = sample.problems
    if command := env.get(env.HEALTH_COMMAND):
        problem = asyncio.run(run_health_command(command))
        if problem:
            faults.append(problem)
    return {"faults": faults, "unchecked": sample.reader_failure}


def _gpus() -> dict[str, Any]:
    """Query nvidia-smi. Without it, only list the device files."""
    program = shutil.which("nvidia-smi")
    if program is None:
        return {"found": [], "devices": sorted(device.name for device in Path("/dev").glob("nvidia*"))}

    process = subprocess.run(
        [program, f"--query-gpu={','.join(_GPU_FIELDS.values())}", "--format=csv,noheader,nounits"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    if process.returncode:
        return {"found": [], "problem": (process.stdout or process.stderr).strip()[:300]}
    rows = [[cell.strip() for cell in line.split(",")] for line in process.stdout.splitlines() if line.strip()]
    gpus = [dict(zip(_GPU_FIELDS, row, strict=True)) for row in rows if len(row) == len(_GPU_FIELDS)]
    if VISIBLE_DEVICES in env.snapshot():
        return {"found": gpus, "selected": vitals.gpu_count()}
    return {"found": gpus}


def ptrace_facts() -> dict[str, Any]:
    """Test whether a child can be traced, which py-spy needs to take stacks.

    `scope` is the kernel's ptrace_scope, or None if it has none. 0 and 1 suffice, because ranks allow tracing.
    """
    scope = int(_YAMA.read_text()) if _YAMA.exists() else None
    libc = ctypes.CDLL(None, use_errno=True)
    libc.ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
    libc.ptrace.restype = ctypes.c_long

    with subprocess.Popen(["sleep", "60"], stdin=subprocess.DEVNULL) as child:
        try:
            refused = libc.ptrace(_SEIZE, child.pid, None, None) != 0
            why = os.strerror(ctypes.get_errno()) if refused else ""
        finally:
            child.kill()
    return {"scope": scope, "works": not refused, "why": why}
