"""Publishes in the heartbeat which collectives the device has reached, while the host makes no progress.

A host that stands still may only be waiting for a busy GPU. The device's position tells that from a hang. While the
host advances, the device is not queried.

The position comes from *markers*, the events that markers.py records before each collective. Once all of them are
complete, the monitor records a *probe*, an event of its own, to see whether the device still finishes any work.
"""

import time
from typing import Any, Final

import torch

from zrun.core.guard import Guard
from zrun.core.hooks.patches import is_on
from zrun.core.ipc.device_status import DeviceStatus
from zrun.core.ipc.heartbeat import Flag
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter
from zrun.watch.device.abort import abort_communicators
from zrun.watch.device.markers import Markers
from zrun.watch.device.threads import start_thread
from zrun.watch.rank.context import RankContext

_INTERVAL_S: Final = 0.25
_HOST_STILL_S: Final = 0.5
"""How long the host must have made no progress before the device is queried."""


class DeviceMonitor:
    """A poller that starts the monitor thread after the first device collective, and the abort thread on request."""

    def __init__(self, rank: RankContext, markers: Markers) -> None:
        self._rank = rank
        self._markers = markers
        self._started = False
        self._aborting = False
        self._status: DeviceStatus | None = None
        self._probe: Any = None

    def poll(self, at_boundary: bool) -> None:
        rank = self._rank
        heartbeat = rank.heartbeat
        # The training thread polls between steps, with `at_boundary`. Act only when zrun's watcher thread polls,
        # because that keeps running while the training thread hangs. The device is None until its first collective.
        if at_boundary or heartbeat is None or (device := self._markers.device()) is None:
            return

        if not self._started:
            self._started = True
            if is_on("communicator-abort"):
                heartbeat.raise_flag(Flag.DEVICE_COLLECTIVES)  # the agent then asks for an abort before a kill
            if is_on("device-monitor"):
                start_thread(Guard("device monitor", rank.warn), device, lambda: self._run(heartbeat, device))

        # The agent asks through the heartbeat. An abort releases a rank that is blocked in a device collective.
        if heartbeat.abort_asked() and not self._aborting and is_on("communicator-abort"):
            self._aborting = True
            start_thread(Guard("communicator abort", rank.warn), device, lambda: abort_communicators(rank))

    def _run(self, heartbeat: HeartbeatWriter, device: torch.device) -> None:
        module = torch.get_device_module(device)  # such as torch.cuda
        try:
            while not self._rank.has_script_ended:
                if time.monotonic() - heartbeat.host_moved_at() >= _HOST_STILL_S and not self._aborting:
                    module.set_device((self._markers.device() or device).index)
                    self._sample(heartbeat, module)
                time.sleep(_INTERVAL_S)
        finally:
            heartbeat.put_device_status(None)

    def _sample(self, heartbeat: HeartbeatWriter, module: Any) -> None:
        """Publish which collective the device has reached in each process group, with two times.

        `moved_at` is when it last reached a collective while the host stood still, or 0. `pending_since` is when it
        last showed any progress, so an old value means a stuck device.
        """
        host_moved_at = heartbeat.host_moved_at()
        now = time.monotonic()
        positions = self._markers.positions()
        if positions is None:  # a CUDA graph is being captured, so events cannot be queried
            self._status = None
            heartbeat.put_device_status(None)
            return

        status = self._status
        has_progressed = True
        if status is None or status.host_moved_at != host_moved_at:
            # This is the first sample since the host has stopped.
            status = DeviceStatus(host_moved_at, moved_at=0.0, pending_since=now, positions=positions)
        elif status.positions != positions:
            # The device has reached another collective.
            status = DeviceStatus(host_moved_at, moved_at=now, pending_since=now, positions=positions)
        elif not status.has_pending_marker and self._probe.query():
            # The device is past all markers, and has finished the probe that an earlier sample recorded below.
            status = status._replace(pending_since=now)
        else:
            has_progressed = False
        self._status = status
        heartbeat.put_device_status(status)

        if has_progressed and not status.has_pending_marker:
            # A probe shows whether the device still advances after its last marker. It goes to the default stream,
            # which is never captured. Unlike torch.Event, the module's Event releases the GIL if the queue is full.
            self._probe = module.Event()
            self._probe.record()
