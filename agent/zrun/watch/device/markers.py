"""Tracks which collectives the device has reached.

The host only enqueues a device collective. A marker is an event recorded on the caller's stream just before it, so
the marker completes once the device could start the collective. Work objects are not used: synchronous calls have
none, and holding one keeps its tensors allocated.
"""

import bisect
import threading
from collections import defaultdict, deque
from dataclasses import dataclass, field, replace
from typing import Any, Final

import torch

from zrun.core.ipc.device_status import DevicePosition
from zrun.watch.objects.devices import current_stream, is_capturing, is_event_done, record_event

_MAX_MARKERS: Final = 1024
"""Markers per group. CUDA's launch queue stops a host before it is this far ahead."""


@dataclass(slots=True)
class _Marker:
    event: Any
    stream: Any
    before: DevicePosition
    """The device's position on the group until the event completes."""


@dataclass(slots=True)
class _Group:
    newest: DevicePosition | None = None
    markers: deque[_Marker] = field(default_factory=deque)
    in_background: bool = False
    """Another thread than the training's has called the newest collective."""


class Markers:
    """Keeps a queue of markers for each group. The first incomplete one shows how far the device has come.

    Training threads call `enqueue`, and the monitor calls the rest. No device call is made under the lock.

    Say that the host has enqueued collectives 7, 8 and 9, and only the marker of 7 is complete. The first incomplete
    marker is that of 8, and its `before` gives the position: the device has reached 7, with more pending.
    """

    def __init__(self) -> None:
        self._groups: dict[int, _Group] = defaultdict(_Group)
        self._device: torch.device | None = None
        self._lock = threading.Lock()

    def enqueue(
        self, code: int, op: int, size: int, device: torch.device | None, *, in_background: bool = False
    ) -> None:
        """Count a collective on group `code`, and record a marker unless it runs on the host (`device` is None)."""
        with self._lock:
            group = self._groups[code]
            before = group.newest or DevicePosition(code, sequence=0, op=0, size=0, op_since=0)
            sequence = before.sequence + 1
            op_since = before.op_since if op == before.op else sequence  # where this run of equal operations began
            group.newest = DevicePosition(code, sequence, op, size, op_since)
            group.in_background = in_background

        if device is None:
            return
        stream = current_stream(device)
        if is_capturing(stream):  # the event would become a part of a CUDA graph, and could not be queried
            return

        # A full queue drops its oldest marker, whose event can be recorded again on the same device.
        with self._lock:
            oldest = group.markers.popleft() if len(group.markers) >= _MAX_MARKERS else None
        reusable_event = None
        if oldest is not None and oldest.stream.device == stream.device:
            reusable_event = oldest.event
        event = record_event(stream.device, reusable_event)
        with self._lock:
            group.markers.append(_Marker(event, stream, before))
            self._device = stream.device

    def device(self) -> torch.device | None:
        """The device of the newest marker."""
        return self._device

    def positions(self) -> list[DevicePosition] | None:
        """The device's position on each group that has markers; None during a graph capture."""
        with self._lock:
            groups = [replace(group, markers=group.markers.copy()) for group in self._groups.values() if group.markers]
        if any(map(is_capturing, {marker.stream for group in groups for marker in group.markers})):
            return None

        positions = []
        for group in groups:
            newest = group.newest
            markers = group.markers
            assert newest is not None
            pending = _first_pending(markers)
            # Another thread may have a stream of its own, so its markers do not show that the training stands still.
            holds_up_training = not group.in_background
            if pending is None:
                positions.append(newest)
            elif pending is markers[0] and len(markers) >= _MAX_MARKERS:
                # Even the oldest retained marker is pending, so the true position is unknown.
                positions.append(newest._replace(pending=holds_up_training))
            else:
                positions.append(pending.before._replace(pending=holds_up_training))
        return positions


def _first_pending(markers: deque[_Marker]) -> _Marker | None:
    """A stream completes its markers in order, so a few queries suffice. Each must win the GIL back from the script."""
    by_stream: dict[Any, list[_Marker]] = defaultdict(list)
    for marker in markers:
        by_stream[marker.stream].append(marker)

    pending = []
    for queue in by_stream.values():
        if not is_event_done(queue[-1].event):
            index = bisect.bisect_left(queue, 1, hi=len(queue) - 1, key=lambda marker: not is_event_done(marker.event))
            pending.append(queue[index])
    return min(pending, key=lambda marker: marker.before.sequence, default=None)
