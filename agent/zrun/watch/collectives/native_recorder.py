"""Attaches the native collective recorder, recorder.cpp, to a rank's heartbeat."""

import ctypes
import os
from typing import Final

import torch

from zrun.core import env
from zrun.core.ipc import heartbeat
from zrun.core.ipc.device_status import MAX_GROUPS, POSITION, DevicePosition, unpack_positions
from zrun.core.ipc.group_position import POINT_TO_POINT
from zrun.watch.collectives.operators import OPERATORS
from zrun.watch.native import extension
from zrun.watch.rank.context import RankContext

_PAIRED: Final = 0x80
"""Flag on an operator code: a point-to-point call, which does not advance the group's sequence number."""
_LAYOUT: Final = (
    heartbeat.SIZE,
    heartbeat.STEP,
    heartbeat.COLL_SEQ,
    heartbeat.COLL_DONE,
    heartbeat.COLL_ENTERED_AT,
    heartbeat.COLL_LEFT_AT,
    heartbeat.COLL_BYTES,
    heartbeat.COLL_GROUP,
    heartbeat.COLL_GROUP_SEQ,
    heartbeat.COLL_OP,
    heartbeat.RING_AT,
    heartbeat.RING_SLOTS,
    heartbeat.SLOT_SIZE,
    heartbeat.OLDEST_AT,
    heartbeat.OLDEST_SLOTS,
)
"""Must match `struct Layout` in recorder.cpp."""


class NativeRecorder:
    """The loaded library: a poller, and the native counterpart of device_watch.markers.Markers."""

    def __init__(self, rank: RankContext, library: ctypes.CDLL) -> None:
        self._rank = rank
        self._library = library
        self._disabled = False
        library.zrun_poll.restype = library.zrun_device.restype = library.zrun_positions.restype = ctypes.c_char_p

    def poll(self, at_boundary: bool) -> None:
        error = self._library.zrun_poll(int(at_boundary))
        if error is not None and not self._disabled and self._rank.heartbeat is not None:
            self._disabled = True
            self._rank.heartbeat.stop_recording()
            self._rank.warn(f"collective recorder was disabled after an error ({error.decode(errors='replace')})")

    def device(self) -> torch.device | None:
        name = self._library.zrun_device()
        return torch.device(name.decode()) if name else None

    def positions(self) -> list[DevicePosition] | None:
        buffer, count = ctypes.create_string_buffer(MAX_GROUPS * POSITION.size), ctypes.c_int(MAX_GROUPS)
        error = self._library.zrun_positions(buffer, ctypes.byref(count))
        if error is not None:
            raise RuntimeError(error.decode(errors="replace"))
        return unpack_positions(buffer.raw, count.value) if count.value >= 0 else None


def attach(rank: RankContext) -> NativeRecorder | None:
    """Load the library and attach it to the rank's heartbeat. Return None if it is not built or not applicable.

    Raises:
        OSError: If the library cannot be loaded or cannot map the heartbeat.
        PermissionError: If another user could have written the library.

    """
    where = env.get(env.HEARTBEAT)
    if rank.heartbeat is None or not where:
        return None
    has_cuda = torch.backends.cuda.is_built()  # type: ignore[no-untyped-call]
    if has_cuda and not hasattr(torch.Stream, "is_capturing"):
        return None  # with this torch, only Python can detect a graph capture, during which markers are skipped
    library = extension.load()
    if library is None:
        return None
    names = (ctypes.c_char_p * len(OPERATORS))(*(name.encode() for name in OPERATORS))
    codes = (ctypes.c_uint8 * len(OPERATORS))(*map(_code, OPERATORS.values()))
    layout = (ctypes.c_uint64 * len(_LAYOUT))(*_LAYOUT)
    taken = library.zrun_attach(os.fsencode(where), layout, names, codes, len(OPERATORS))
    if taken <= 0:
        raise OSError(
            f"the library registered no operators (result {taken}): the heartbeat cannot be mapped, or this torch "
            "is not supported"
        )
    return NativeRecorder(rank, library)


def _code(shown: str) -> int:
    return heartbeat.OP_CODE[shown] | (_PAIRED if shown in POINT_TO_POINT else 0)
