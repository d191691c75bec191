"""Aborts the rank's communicators just before it is killed: a kill during a transfer is reported to fault NVLink.

An abort releases queued kernels with unreduced data. The script is therefore parked first, so that it cannot save or
report the result.
"""

import ctypes
import signal
import time
from typing import Final

import torch.distributed as dist

from zrun.core.ipc.heartbeat import Flag
from zrun.watch.rank import groups
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.tree import leak_group

_SETTLE_S: Final = 0.3
"""The time for transfers in flight to finish or stall, and for the other ranks to park."""


def _park(_argument: int | None) -> int:
    """Runs on the main thread when it next executes Python code, and never returns."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    while True:
        ctypes.CDLL(None).pause()


_PARK_CALLBACK: Final = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(_park)


def abort_communicators(rank: RankContext) -> None:
    """Park the main thread, and abort all groups. If that blocks, the agent still kills the rank at its deadline."""
    try:
        groups.aborted.set()
        if ctypes.pythonapi.Py_AddPendingCall(_PARK_CALLBACK, None) != 0:
            return
        time.sleep(_SETTLE_S)
        if dist.is_initialized():
            # Keep the groups from being freed, because the destructor of a gloo group can deadlock.
            for group in list(dist.distributed_c10d._world.pg_names):  # noqa: SLF001 - torch has no public list
                leak_group(group)
            dist.distributed_c10d._abort_process_group()  # noqa: SLF001 - nor a public abort of all groups
    finally:
        # The agent delays the kill while this flag is set.
        rank.lower_flag(Flag.DEVICE_COLLECTIVES)
