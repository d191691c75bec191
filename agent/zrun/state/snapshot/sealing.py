"""Finishes a snapshot in the background, and records the outcome for the training thread.

save.py copies the tensors into a *slot*, a file in memory. To *seal* the slot is to append its header and digests,
which makes it valid. In an *overlapped* copy, some tensors are still to be copied first, while the next step runs.
"""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final

from zrun.core.errors import describe_error
from zrun.core.ipc.snapshots import SlotHeader
from zrun.state.snapshot.slot import Slot
from zrun.state.tensors.side_copy import SideCopy
from zrun.state.tensors.staging import Spread

_MIN_BYTES_FOR_THREADS: Final = 256 << 20
"""From this size, the digests of an overlapped copy are computed by several threads."""


@dataclass(slots=True)
class Snapshot:
    """This rank's part of one snapshot."""

    step: int
    bytes: int
    setup_s: float
    """Time spent allocating and pinning, which later snapshots do not repeat."""
    indices: list[int]
    """The numbers of the state's shards that this rank holds, in the slot's order."""
    omits_frozen_shards: bool = False
    contended_s: float = 0.0
    """CPU time that sealing took in the background, if training runs on the CPU or the rank has no core to spare."""
    overlapped_s: float = 0.0
    """If the copy overlapped with training, the time until it was sealed."""
    was_overlap_discarded: bool = False
    sealed: bool = False
    error: str = ""
    finished: threading.Event = field(default_factory=threading.Event)
    """Set once it is sealed or has failed."""


def seal_snapshot(
    slot: Slot,
    header: SlotHeader,
    snapshot: Snapshot,
    contended: bool,
    *,
    side: SideCopy | None = None,
    threads: int = 1,
) -> None:
    """Seal the slot on the background thread, and put the outcome into `snapshot`.

    `side` is the overlapped copy, if any. `contended` says that this thread takes CPU time away from training.
    """
    cpu_started = time.thread_time()
    started_at = time.perf_counter()
    try:
        with ThreadPoolExecutor(threads, "zrun-digest") as pool:
            spread: Spread = pool.map if threads > 1 and snapshot.bytes >= _MIN_BYTES_FOR_THREADS else map
            if side is not None:
                side.run(spread)
            slot.seal(header, spread)
        snapshot.sealed = True
    except Exception as error:  # reported by the training thread
        slot.force_full_copy()  # its content is now uncertain, so the next snapshot must not skip unchanged tensors
        snapshot.was_overlap_discarded = side is not None
        snapshot.error = describe_error(error)

    if side is not None:
        snapshot.overlapped_s = time.perf_counter() - started_at
    if contended:
        snapshot.contended_s = time.thread_time() - cpu_started
    snapshot.finished.set()
