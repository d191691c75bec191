"""Installs the recorder that writes this rank's collectives to its heartbeat.

The native recorder is used if it is built, and the Python one otherwise. Both see what patching torch.distributed would
miss: DDP's reducer, FSDP2 and functional collectives.

They are kernels at the dispatch key BackendSelect, which every c10d call passes. The autograd keys would miss inference
mode and functional collectives. gloo's reduce-scatter never reports completion, so it counts as finished at the next
collective or at the end of the step.
"""

import torch

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.collectives import native_recorder
from zrun.watch.device.monitor import DeviceMonitor, MarkerSource
from zrun.watch.rank.context import RankContext

_installed: list[MarkerSource] = []


def install(patches: Patches, rank: RankContext) -> None:
    """If neither recorder works with this torch, warn and train without one."""
    markers = _install_native(rank) or _install_python(patches, rank)
    if markers is not None:
        _installed.append(markers)
        rank.pollers.append(DeviceMonitor(rank, markers).poll)
        rank.raise_flag(Flag.RECORDER)


def is_installed() -> bool:
    return bool(_installed)


def collective_device() -> torch.device | None:
    """The accelerator that this rank's collectives run on, if any."""
    return _installed[0].device() if _installed else None


def _install_native(rank: RankContext) -> MarkerSource | None:
    try:
        recorder = native_recorder.attach(rank)
    except Exception as error:  # the Python recorder takes over
        rank.warn(f"the native recorder cannot be used: {type(error).__name__}: {error}")
        return None
    if recorder is not None:
        rank.step_pollers.append(recorder.poll)
        rank.raise_flag(Flag.BUILT_RECORDER)
    return recorder


def _install_python(patches: Patches, rank: RankContext) -> MarkerSource | None:
    try:
        from zrun.watch.collectives.python_recorder import Recorder

        recorder = Recorder(patches, rank)
    except Exception as error:  # it relies on torch internals, which any version may change
        rank.warn(f"collectives are not recorded: {type(error).__name__}: {error}")
        return None
    rank.step_pollers.append(recorder.poll)
    return recorder.markers
