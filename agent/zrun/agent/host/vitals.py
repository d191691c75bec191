"""Reads the node's resources: cores, memory, GPUs and load."""

import os
import shutil
import socket
from pathlib import Path
from typing import Final

import psutil

from zrun.agent.host import gpus as devices
from zrun.core import env
from zrun.wire.report import Vitals

SHM: Final = Path("/dev/shm")  # noqa: S108 - the standard shared memory mount


def gpu_count() -> int:
    """The GPUs visible to this process. Slow (0.1 s or more): call it once."""
    return devices.count_visible(devices.installed(), env.snapshot().get(devices.VISIBLE_DEVICES))


def cores() -> int:
    """Count the cores that this process may use."""
    return len(os.sched_getaffinity(0))


def read(gpus: int, unfit: str = "") -> Vitals:
    """Measure the node. `unfit` describes its health problem, if it has one."""
    memory = psutil.virtual_memory()
    return Vitals(
        cores=cores(),
        memory_bytes=memory.total,
        memory_free_bytes=memory.available,
        shm_bytes=_size(SHM),
        gpus=gpus,
        load1=os.getloadavg()[0],
        host=socket.gethostname(),
        agent_pid=os.getpid(),
        agent_rss_bytes=resident_bytes(None),
        unfit=unfit,
    )


def _size(folder: Path) -> int:
    try:
        return shutil.disk_usage(folder).total
    except OSError:
        return 0


def resident_bytes(pid: int | None) -> int:
    """Return the resident memory of a process (None for this one), or 0 if it is gone."""
    try:
        return int(psutil.Process(pid).memory_info().rss)
    except psutil.Error:
        return 0
