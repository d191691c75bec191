"""Installs the recorder that writes this rank's collectives to its heartbeat.

It sees what patching torch.distributed would miss: DDP's reducer, FSDP2 and functional collectives.

It has kernels at the dispatch key BackendSelect, which every c10d call passes. The autograd keys would miss inference
mode and functional collectives. gloo's reduce-scatter never reports completion, so it counts as finished at the next
collective or at the end of the step.
"""

from typing import TYPE_CHECKING

import torch

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.device.monitor import DeviceMonitor
from zrun.watch.rank.context import RankContext

if TYPE_CHECKING:
    from zrun.watch.collectives.python_recorder import Recorder

_installed: "list[tuple[Recorder, DeviceMonitor]]" = []
"""The process's one recorder with its monitor, or nothing before `install`.

An operator takes only one kernel, so the same recorder also serves a later RankContext, as in a forked child.
"""


def install(patches: Patches, rank: RankContext) -> None:
    """If the recorder does not work with this torch, warn and train without one."""
    if _installed:
        _begin_again(rank)
        return
    try:
        from zrun.watch.collectives.python_recorder import Recorder

        recorder = Recorder(patches, rank)
    except Exception as error:  # it relies on torch internals, which any version may change
        rank.warn(f"collectives are not recorded: {type(error).__name__}: {error}")
        return
    _attach(recorder, rank)


def count_anew(rank: RankContext) -> None:
    """Forget the collectives so far, because the rank has new peers, whose counts begin at 1.

    That happens when a script that has run alone starts further ranks.
    """
    # A rank that has never entered a collective has nothing to forget.
    if _installed and rank.heartbeat is not None and rank.heartbeat.collective_entered_at():
        _begin_again(rank)
        rank.heartbeat.forget_collectives()


def is_installed() -> bool:
    return bool(_installed)


def collective_device() -> torch.device | None:
    """The accelerator that this rank's collectives run on, if any."""
    return next((recorder.markers.device() for recorder, _ in _installed), None)


def _begin_again(rank: RankContext) -> None:
    recorder, monitor = _installed[0]
    rank.remove_poller(recorder.poll)
    rank.remove_poller(monitor.poll)
    monitor.stop()
    recorder.begin(rank)
    _attach(recorder, rank)


def _attach(recorder: "Recorder", rank: RankContext) -> None:
    monitor = DeviceMonitor(rank, recorder.markers)
    _installed[:] = [(recorder, monitor)]
    rank.step_pollers.append(recorder.poll)
    rank.pollers.append(monitor.poll)
    rank.raise_flag(Flag.RECORDER)
