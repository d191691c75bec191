"""Installs the recorder that writes this rank's collectives to its heartbeat.

It sees what patching torch.distributed would miss: DDP's reducer, FSDP2 and functional collectives.

It has kernels at the dispatch key BackendSelect, which every c10d call passes. The autograd keys would miss inference
mode and functional collectives. gloo's reduce-scatter never reports completion, so it counts as finished at the next
collective or at the end of the step.
"""

import torch

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.device.markers import Markers
from zrun.watch.device.monitor import DeviceMonitor
from zrun.watch.rank.context import RankContext

_installed: list[Markers] = []


def install(patches: Patches, rank: RankContext) -> None:
    """If the recorder does not work with this torch, warn and train without one."""
    markers = _attach(patches, rank)
    if markers is not None:
        _installed.append(markers)
        rank.pollers.append(DeviceMonitor(rank, markers).poll)
        rank.raise_flag(Flag.RECORDER)


def is_installed() -> bool:
    return bool(_installed)


def collective_device() -> torch.device | None:
    """The accelerator that this rank's collectives run on, if any."""
    return _installed[0].device() if _installed else None


def _attach(patches: Patches, rank: RankContext) -> Markers | None:
    try:
        from zrun.watch.collectives.python_recorder import Recorder

        recorder = Recorder(patches, rank)
    except Exception as error:  # it relies on torch internals, which any version may change
        rank.warn(f"collectives are not recorded: {type(error).__name__}: {error}")
        return None
    rank.step_pollers.append(recorder.poll)
    return recorder.markers
