"""How far a rank's accelerator has got, as opposed to what its host has enqueued.

A GPU runs behind the Python code that feeds it, so the host's position does not show where a job is stuck. The rank
therefore queues events, its *markers*, and polls them while the host makes no progress. It writes the result to the
heartbeat block as a DeviceStatus, which the agent reads. All times are time.monotonic().
"""

import struct
from typing import Final, NamedTuple

POSITION: Final = struct.Struct("<6Q")
"""A DevicePosition in the heartbeat."""
MAX_GROUPS: Final = 32
_HEADER: Final = struct.Struct("<3dQ")
PACKED_SIZE: Final = _HEADER.size + MAX_GROUPS * POSITION.size
_STALLED_S: Final = 0.7
_LONGEST_QUEUE_S: Final = 60.0


class DevicePosition(NamedTuple):
    """The newest collective of one group that the device has reached."""

    group: int
    sequence: int
    op: int
    size: int
    op_since: int
    """All of the group's collectives from this sequence number on had the same `op`."""
    pending: bool = False
    """The training has enqueued a later one."""


class DeviceStatus(NamedTuple):
    """One sample, valid until the host moves again."""

    host_moved_at: float
    moved_at: float
    """When the device last reached a collective while the host stood still; 0.0 if it has not."""
    pending_since: float
    """Since when the device has been working towards the same marker."""
    positions: list[DevicePosition]

    @property
    def has_pending_marker(self) -> bool:
        return any(position.pending for position in self.positions)

    def is_stalled(self, beat_at: float) -> bool:
        """Whether the same marker has been pending for so long that the device seems stuck.

        The wait is measured up to `beat_at`, when the rank's interpreter last ran. So it keeps growing even if the
        thread that polls is blocked in the driver.

        A device that keeps advancing without collectives may just have a deep queue, as in batch inference. The longer
        it has done so, the longer a marker must be pending: after 20 s of such advances, it takes 20 s and not 0.7 s.
        """
        advanced_s = self.pending_since - max(self.host_moved_at, self.moved_at)
        return beat_at - self.pending_since >= min(max(_STALLED_S, advanced_s), _LONGEST_QUEUE_S)

    def pack(self) -> bytes:
        # The block has a fixed size. For any further groups, the agent does not learn the device's position.
        positions = self.positions[-MAX_GROUPS:]
        header = _HEADER.pack(self.host_moved_at, self.moved_at, self.pending_since, len(positions))
        return header + b"".join(POSITION.pack(*position) for position in positions)

    @classmethod
    def unpack(cls, raw: bytes) -> "DeviceStatus":
        host_moved_at, moved_at, pending_since, count = _HEADER.unpack_from(raw)
        return cls(host_moved_at, moved_at, pending_since, unpack_positions(raw[_HEADER.size :], count))


def unpack_positions(raw: bytes, count: int) -> list[DevicePosition]:
    return [DevicePosition(*fields) for fields in POSITION.iter_unpack(raw[: count * POSITION.size])]
