"""Publishes the GPU memory that torch has allocated, for the agent's growth detector.

The driver's figure would not do: torch's cache grows with every longer batch and is never given back.
"""

import time
from typing import Final

import torch

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.heartbeat import GpuMemory, Phase
from zrun.watch.device.memory_history import GpuMemoryHistory
from zrun.watch.rank.context import RankContext

_INTERVAL_S: Final = 0.5
_READINGS_PER_AGE: Final = 30
"""A training that is 3 s old is read every 3 / 30 s, because a fast leak would end it within seconds."""
_READINGS_PER_SEARCH: Final = 20
"""Only one in this many readings covers all devices. The others read the one that was fullest."""


class GpuMemoryReader:
    """A poller that reads the allocator's counters on the host, and never waits for the device.

    It runs on the training thread between steps, when activations are gone. zrun's watcher thread must not do this: it
    would hold the GIL while it waits for the allocator's lock, which a hung rank may never release.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._training_began_at: float | None = None
        self._next_reading_at = 0.0
        self._reading_count = 0
        self._fullest_device: int | None = None
        self._limit_by_device: dict[int, int] = {}

    def poll(self, at_boundary: bool) -> None:
        """Publish the memory of the fullest GPU, if a reading is due and a step or phase has just ended."""
        if not at_boundary or (now := time.monotonic()) < self._next_reading_at:
            return

        heartbeat = self._rank.heartbeat
        if heartbeat is None or not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]  # torch's
            # Before the first step, CUDA may be initialized at any moment. A delay would then miss the first steps.
            is_starting = heartbeat is not None and not heartbeat.step()
            self._next_reading_at = now if is_starting else now + _INTERVAL_S
            return

        # The step is 0 during the set-up, which does not count towards the training's age.
        if self._training_began_at is None or not heartbeat.step():
            self._training_began_at = now
        self._next_reading_at = now + min(_INTERVAL_S, (now - self._training_began_at) / _READINGS_PER_AGE)

        self._reading_count += 1
        if self._fullest_device is None or self._reading_count % _READINGS_PER_SEARCH == 0:
            devices = list(range(torch.cuda.device_count()))
        else:
            devices = [self._fullest_device]

        readings = {device: memory for device in devices if (memory := self._read(device)) is not None}
        if readings:
            self._fullest_device = min(readings, key=lambda device: readings[device].limit - readings[device].peak)
            heartbeat.put_gpu_memory(readings[self._fullest_device])
            if self._rank.phase()[0] is Phase.STEP and not self._rank.has_script_ended:
                self._rank.part(GpuMemoryHistory).add(heartbeat.completed_step(), readings[self._fullest_device])

    def _read(self, device: int) -> GpuMemory | None:
        """Return None if the rank does not use this device."""
        allocated = torch.cuda.memory_stats_as_nested_dict(device).get("allocated_bytes", {}).get("all", {})
        if not allocated.get("peak"):
            return None
        if device not in self._limit_by_device:
            self._limit_by_device[device] = _find_limit(device)
        return GpuMemory(allocated["current"], allocated["peak"], self._limit_by_device[device])


def _find_limit(device: int) -> int:
    """Return how many bytes torch may allocate on the device."""
    total = torch.cuda.get_device_properties(device).total_memory
    # Asking for a device's fraction makes it the current one, and may call the driver, which a graph capture forbids.
    can_ask = device == torch.cuda.current_device() and not torch.cuda.is_current_stream_capturing()
    fraction = torch.cuda.get_per_process_memory_fraction(device) if can_ask else 1.0
    return int(total * fraction)


def install(_patches: Patches, rank: RankContext) -> None:
    rank.pollers.append(GpuMemoryReader(rank).poll)
