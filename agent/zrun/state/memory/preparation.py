"""Allocates and pins a large slot while the training goes on.

A *slot* is the host memory for one snapshot of one rank. Preparing it in advance keeps the snapshot's pause short.
"""

import atexit
import math
import threading
import time
from collections.abc import Callable
from typing import Final

import torch

from zrun.core.errors import CheckpointError
from zrun.core.guard import Guard
from zrun.state.memory.measurements import SlotState
from zrun.state.snapshot.slot import Slot
from zrun.watch.device.threads import start_thread

_BRIEF_S: Final = 0.25
_EXIT_WAIT_S: Final = 10.0
_PINNING_SHARE: Final = 0.5
"""Pinning holds a lock of the GPUs' driver, so a node's ranks together pin for at most this share of the time."""


class SlotPreparation:
    """One thread works on the slot that is written next. It allocates the pages, and then pins them if asked to.

    Both happen in pieces and leave the slot's content alone. So the thread can stop at any time, and a later one
    continues its work. At the snapshot, `Slot.reserve` allocates whatever is missing. A piece that is not pinned
    (page-locked) still works, but the copy from the GPU into it is slower.

    Call `cancel_and_wait` before a slot is written, resized or freed.
    """

    def __init__(self, node_ranks: int, warn: Callable[[str], None]) -> None:
        self._node_ranks = node_ranks
        self._guard = Guard("preparing the snapshots' memory in the background", warn)
        self._thread: threading.Thread | None = None
        self._cancelled = threading.Event()
        self._state = SlotState.READY
        self._next_pin_at = 0.0
        self._pin_s_per_byte = math.inf
        """From the fastest piece so far. The others may have waited for the driver."""

    @property
    def state(self) -> SlotState:
        if self._thread is None or not self._thread.is_alive():
            return SlotState.READY  # also after a cancelled or failed preparation, since there is nothing to wait for
        return self._state

    def start(self, slot: Slot, pin_for: torch.device | None = None) -> None:
        """Begin to allocate a mapped slot, and to pin it if a device is given, unless nothing is left to do."""
        self.cancel_and_wait()
        if slot.is_allocated and (pin_for is None or not slot.can_pin):
            return

        self._state = SlotState.PINNING if slot.is_allocated else SlotState.ALLOCATING
        self._cancelled.clear()
        self._thread = start_thread(self._guard, pin_for, lambda: self._prepare(slot, pins=pin_for is not None))
        atexit.register(self._stop_at_exit)

    def wait_briefly(self) -> None:
        """Give an allocation a moment to finish, so that a state of moderate size misses no snapshot."""
        if self._thread is not None and self.state is SlotState.ALLOCATING:
            self._thread.join(_BRIEF_S)

    def cancel(self) -> None:
        """Have the thread end after its current piece."""
        self._cancelled.set()

    def cancel_and_wait(self) -> None:
        """Cancel the thread, and wait for it."""
        if self._thread is not None:
            self.cancel()
            self._thread.join()
            self._thread = None
            atexit.unregister(self._stop_at_exit)

    def _stop_at_exit(self) -> None:
        """A thread that returns from torch during Python's teardown aborts the rank."""
        if self._thread is not None and self._thread.is_alive():
            self.cancel()
            self._thread.join(_EXIT_WAIT_S)

    def _prepare(self, slot: Slot, *, pins: bool) -> None:
        while not slot.is_allocated:
            if self._cancelled.is_set():
                return
            try:
                slot.allocate_piece()
            except CheckpointError:
                return  # the snapshot tries again, and reports it if memory is still short

        self._state = SlotState.PINNING
        while pins and slot.can_pin:
            if self._cancelled.wait(self._next_pin_at - time.monotonic()):
                return
            began_at = time.monotonic()
            size = slot.pin_piece()
            self._pin_s_per_byte = min(self._pin_s_per_byte, (time.monotonic() - began_at) / size)
            self._next_pin_at = began_at + self._pin_s_per_byte * size * self._node_ranks / _PINNING_SHARE
