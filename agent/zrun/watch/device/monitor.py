"""Publishes in the heartbeat how far the device has come, while the host makes no progress.

A host that stands still may only be waiting for a busy GPU. The device's position tells that from a hang. While the
host advances, the device is not queried.

The position comes from *markers*, the events that markers.py records before each collective. Once all of them are
complete, or if there are none, the monitor records a *probe*, an event of its own, to see whether the device still
finishes any work.

Any call to the device may block behind a stuck kernel (objects/devices.py). So the monitor has a thread of its own, and
publishes that it waits before it asks.
"""

import threading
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
from zrun.watch.objects import devices
from zrun.watch.rank.context import RankContext

_INTERVAL_S: Final = 0.25
_HOST_STILL_S: Final = 0.5
"""How long the host must have made no progress before the device is queried."""


class DeviceMonitor:
    """A poller that starts the monitor thread once the script uses a device, and the abort thread with a collective."""

    def __init__(self, rank: RankContext, markers: Markers) -> None:
        self._rank = rank
        self._markers = markers
        self._has_device = False
        self._has_collectives = False
        self._abort_asked = threading.Event()
        self._is_stopped = False
        self._status: DeviceStatus | None = None
        self._probes: dict[torch.device, Any] = {}
        """Each device's event, which is recorded again for the next probe."""
        self._probed_devices: list[torch.device] = []

    def poll(self, at_boundary: bool) -> None:
        rank = self._rank
        heartbeat = rank.heartbeat
        # The training thread polls between steps, with `at_boundary`. Act only when zrun's watcher thread polls,
        # because that keeps running while the training thread hangs.
        if at_boundary or heartbeat is None:
            return

        collective_device = self._markers.device()
        if not self._has_device and (collective_device is not None or _has_initialized_cuda()):
            self._has_device = True
            if is_on("device-monitor"):
                start_thread(Guard("device monitor", rank.warn), None, self._run)

        if collective_device is not None and not self._has_collectives:
            self._has_collectives = True
            if is_on("communicator-abort"):
                heartbeat.raise_flag(Flag.DEVICE_COLLECTIVES)  # the agent then asks for an abort before a kill
                # The thread starts now, because binding it to the device could block during a hang.
                start_thread(Guard("communicator abort", rank.warn), collective_device, self._abort_on_request)

        # The agent asks through the heartbeat. An abort releases a rank that is blocked in a device collective.
        if self._has_collectives and heartbeat.abort_asked() and is_on("communicator-abort"):
            self._abort_asked.set()

    def stop(self) -> None:
        """Leave the heartbeat to another monitor."""
        self._is_stopped = True

    def _abort_on_request(self) -> None:
        self._abort_asked.wait()
        abort_communicators(self._rank)

    def _run(self) -> None:
        rank = self._rank
        try:
            # A worker that the script has started gets another heartbeat when it joins a process group.
            while not (rank.has_script_ended or self._is_stopped) and (heartbeat := rank.heartbeat) is not None:
                if time.monotonic() - heartbeat.host_moved_at() >= _HOST_STILL_S and not self._abort_asked.is_set():
                    self._sample(heartbeat)
                time.sleep(_INTERVAL_S)
        finally:
            if rank.heartbeat is not None:
                self._publish(rank.heartbeat, None)

    def _sample(self, heartbeat: HeartbeatWriter) -> None:
        """Publish which collective the device has reached in each process group, with two times.

        `moved_at` is when it last reached a collective while the host stood still, or 0. `pending_since` is when it
        last showed any progress, so an old value means a stuck device.
        """
        host_moved_at = heartbeat.host_moved_at()
        status = self._status
        is_first = status is None or status.host_moved_at != host_moved_at  # since the host has stopped
        if status is None or is_first:
            status = DeviceStatus(host_moved_at, moved_at=0.0, pending_since=time.monotonic(), positions=[])
            self._publish(heartbeat, status)

        collective_device = self._markers.device()
        watched = devices.gpus_with_context() if collective_device is None else [collective_device]
        positions = self._markers.positions() if watched and all(map(_can_probe, watched)) else None
        if positions is None:  # there is no context yet, or a CUDA graph is being captured
            self._publish(heartbeat, None)
            return

        if is_first:
            status = status._replace(positions=positions)
        elif status.positions != positions:
            # The device has reached another collective.
            status = status._replace(moved_at=time.monotonic(), positions=positions)
        elif status.has_pending_marker or not all(map(self._has_finished_probe, self._probed_devices)):
            return
        status = status._replace(pending_since=time.monotonic())
        self._publish(heartbeat, status)

        if not status.has_pending_marker:
            # A probe goes to this thread's current stream. That is the default stream, which is never captured.
            try:
                for device in watched:
                    devices.bind_thread(device)
                    self._probes[device] = devices.record_event(device, self._probes.get(device))
            except RuntimeError:  # a capture on a blocking stream has begun since `_can_probe`
                self._publish(heartbeat, None)
            else:
                self._probed_devices = watched

    def _has_finished_probe(self, device: torch.device) -> bool:
        return devices.is_event_done(self._probes[device])

    def _publish(self, heartbeat: HeartbeatWriter, status: DeviceStatus | None) -> None:
        self._status = status
        heartbeat.put_device_status(status)


def _has_initialized_cuda() -> bool:
    """ROCm is left alone before a collective, since `gpus_with_context` relies on NVIDIA's driver."""
    return bool(torch.cuda.is_initialized()) and not torch.version.hip  # type: ignore[no-untyped-call]  # torch's


def _can_probe(device: torch.device) -> bool:
    """Bind the thread to the device, and return whether its default stream may be used, which a capture can forbid."""
    devices.bind_thread(device)
    return not devices.is_capturing(devices.current_stream(device))
