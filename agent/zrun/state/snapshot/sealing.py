"""Finishes a snapshot in the background, and records the outcome for the training thread.

save.py copies the tensors into a *slot*, a file in memory. To *seal* the slot is to append its header and digests,
which makes it valid. In an *overlapped* copy, some tensors are still to be copied first, while the next step runs.
"""

import threading
import time
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from zrun.core.errors import describe_error
from zrun.core.ipc.snapshots import SlotHeader
from zrun.state.snapshot.digest_threads import DigestThreads, keep_torch_on_this_thread
from zrun.state.snapshot.slot import Slot
from zrun.state.tensors.side_copy import SideCopy
from zrun.state.tensors.staging import Spread

_MIN_BYTES_FOR_THREADS: Final = 256 << 20
"""From this size, the digests are computed by several threads."""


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
    """The time that sealing in the background has taken from the training, by competing for cores."""
    overlapped_s: float = 0.0
    """If the copy overlapped with training, the time until it was sealed."""
    transfer_s: float = 0.0
    """The part of `overlapped_s` for which a blocking copy would have paused the training."""
    was_overlap_discarded: bool = False
    sealed: bool = False
    error: str = ""
    finished: threading.Event = field(default_factory=threading.Event)
    """Set once it is sealed or has failed."""


class Deferred(NamedTuple):
    """An overlapped copy, and the positions of its tensors in the slot."""

    copy: SideCopy
    positions: list[int]


def seal_snapshot(
    slot: Slot, header: SlotHeader, snapshot: Snapshot, spare_cores: int, deferred: Deferred | None = None
) -> None:
    """Seal the slot on the background thread, and put the outcome into `snapshot`.

    Without `spare_cores`, all of this thread's CPU time is taken from the training.
    """

    def seal(spread: Spread) -> None:
        if deferred is not None:
            digests = deferred.copy.run(spread)
            slot.digests |= {deferred.positions[index]: digest for index, digest in digests.items()}
        slot.seal(header, spread)

    cpu_started = time.thread_time()
    started_at = time.perf_counter()
    try:
        keep_torch_on_this_thread()
        if spare_cores:
            with DigestThreads(spare_cores if snapshot.bytes >= _MIN_BYTES_FOR_THREADS else 1) as threads:
                seal(threads.map)
                snapshot.contended_s = threads.mean_wait_s()
        else:
            seal(map)
        snapshot.sealed = True
    except Exception as error:  # reported by the training thread
        slot.force_full_copy()  # its content is now uncertain, so the next snapshot must not skip unchanged tensors
        snapshot.was_overlap_discarded = deferred is not None
        snapshot.error = describe_error(error)

    if deferred is not None:
        snapshot.overlapped_s = time.perf_counter() - started_at
        snapshot.transfer_s = deferred.copy.transfer_s
    if not spare_cores:
        snapshot.contended_s = time.thread_time() - cpu_started
    snapshot.finished.set()
