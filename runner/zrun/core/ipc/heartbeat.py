"""The layout of the heartbeat block: one shared-memory file per rank, which the rank writes without locks.

The agent creates the file before the rank starts, reads it at any time, and writes requests to its control block (the
ORDER fields). Offsets are in bytes and numbers are little-endian. Each number is aligned and written by one store, so
it is never torn. Readers must tolerate seeing different fields from slightly different moments.

A record of several numbers has a *lock*, a counter that is odd while the record is being written. A reader discards
what it has read if the counter was odd, or has changed meanwhile. The *ring* holds the rank's latest collectives.

Most constants below are the offsets of fields, and their docstrings describe what is stored there. A record of several
numbers may have two constants: a Struct such as BATCH for its format, and BATCH_AT for its offset. In the name of a
single number, such as PROGRESS_AT, the suffix says instead that the field holds a time. The regions are:

       0    the header
      64    the rank's phase, step, batch and memory
     256    its newest collective (COLL_*)
     320    its metrics and GPU memory
    1024    the agent's requests; the rank only reads these
    2048    the ring
    6144    the GPU's progress through the collectives
    7720    the *time account*: the seconds spent on data, other ranks, evaluations and saves
    7936    unfinished collectives that the ring has lost
"""

import struct
from enum import IntEnum, IntFlag
from pathlib import Path
from typing import Final, NamedTuple

MAGIC: Final = b"ZRUNDECK"
VERSION: Final = 3
SIZE: Final = 8192

HEADER: Final = struct.Struct("<8sIIIIQd")
"""magic, version, rank, attempt, pid (0 until the bootstrap ran), process start time (jiffies), made at (Unix s)."""

# CPython writes native formats with one memcpy, but "<d" byte by byte.
U8: Final = struct.Struct("@B")
U32: Final = struct.Struct("@I")
U64: Final = struct.Struct("@Q")
F64: Final = struct.Struct("@d")

# The rank's phase, step, batch and memory
PHASE: Final = 64
FLAGS: Final = 68
STEP: Final = 72
"""The step being done; counts from 1, 0 before the first."""
COMPLETED: Final = 80
"""The last completed optimizer step."""
PROGRESS: Final = 88
"""Counts every sign of progress: step begun, step completed, phase entered, part of a step."""
PROGRESS_AT: Final = 96
"""The time.monotonic() of the last progress. That clock is the same in all processes of one machine."""
PHASE_AT: Final = 104
"""The time.monotonic() at which the current phase began."""
STEP_S: Final = 112
"""Duration of the last completed step, seconds."""
BATCH: Final = struct.Struct("<III")
BATCH_AT: Final = 120
"""The current batch: its epoch, ordinal and digest. Ordinal 0 means that there is no batch."""
TOTAL_STEPS: Final = 136
ACK_SEQ: Final = 144
"""The sequence number of the last stop request that this rank saw at or before its stop step."""
BEAT_AT: Final = 152
"""time.monotonic() when the rank's watcher thread last ran, or 0.

The thread needs the GIL, so a stale value in a process that is not stopped means that the interpreter is blocked.
"""
KEPT_STEP: Final = 160
"""The step of the snapshot that the rank holds beside its newest, or 0."""
PHASE_NAME: Final = 168
PHASE_NAME_LEN: Final = 32
MEMORY_STEP: Final = 200
"""The step of the newest snapshot plus one, or 0 if there is none."""
MEMORY_BYTES: Final = 208
"""The size of this rank's part of that snapshot."""
STAGED_BYTES: Final = 216
"""The size of the buffers into which this rank copies its state for a save."""
DEVICE_WAIT: Final = 224
"""One plus the share of a step in which the rank's device waits for other ranks.

It is -1 while that is unknown, and 0 if the rank's collectives run on the host.
"""
STATE_BYTES: Final = 232
"""How much of the job's state a save of the script may copy to this node."""
MEETINGS_COMPLETED: Final = 240
"""How many *meetings*, zrun's own exchanges among all ranks, the rank has completed."""
MEETING_CHANNEL: Final = 248
"""The channel of the meeting in which the rank is waiting, or 0 outside a meeting."""

# The rank's collectives. COLL_BYTES, COLL_GROUP and COLL_OP describe the newest, and COLL_OP is an index into OPS.
COLL_SEQ: Final = 256
"""Collectives entered so far."""
COLL_DONE: Final = 264
"""All collectives up to this one have been left. A device collective is left once it is enqueued."""
COLL_ENTERED_AT: Final = 272
COLL_LEFT_AT: Final = 280
COLL_BYTES: Final = 288
COLL_GROUP: Final = 296
COLL_OP: Final = 300
COLL_GROUP_SEQ: Final = 304
"""The newest collective's sequence number in its group, which is comparable across the group's ranks."""
COLL_IN_BACKGROUND: Final = 312
"""1 if another thread than the training's has called the newest collective."""

# The rank's metrics, as JSON with a lock and a length. METRICS_MAX is a size, not an offset.
METRICS_LOCK: Final = 320
METRICS_LEN: Final = 324
METRICS: Final = 328
METRICS_MAX: Final = 640

GPU_MEMORY: Final = 968
"""The numbers of a GpuMemory, or zeros."""
assert METRICS + METRICS_MAX <= GPU_MEMORY
DEVICE_STEP: Final = 1016
"""The newest step that cannot cause a device error any more: the GPU has finished it, or an earlier attempt has."""

# The agent's requests
ORDER: Final = struct.Struct("<QIIQQQd")
"""The control block, which holds a request to stop or save.

Its fields: lock, StopKind, signal, the request's sequence number, the step at which to act, the sequence number of the
confirmed request, and the deadline (Unix s).
"""
ORDER_AT: Final = 1024

MIRRORED_STEP: Final = 1080
"""The step of the newest usable mirror on this node, or 0. A save does not overwrite the snapshot of that step."""
FLIGHT_ASKED: Final = 1088
"""The number of flight recorder dumps that the agent has requested. Not covered by the control block's lock."""
assert ORDER_AT + ORDER.size <= MIRRORED_STEP
ABORT_ASKED: Final = 1096
"""1 once the agent has asked the rank to abort its device communicators."""
MEMORY_WANTED: Final = 1104
"""One byte for each kind of memory in RankMemory, below: 1 while the agent wants the ranks to free it."""
MEMORY_LIMITS: Final = 1112
"""One number per RankMemory: one plus the bytes that the node's ranks may hold together, or 0 for no limit."""
MIRROR_BUSY_UNTIL: Final = 1136
"""The time.monotonic() until which periodic snapshots wait, so that this node can copy its neighbour's."""
PROFILE_ASKED: Final = 1144
"""The current request for a profile (profiles.py), or 0."""
ORDER_REASON_AT: Final = 1152
"""The reason for a request to stop or save, as NUL-terminated UTF-8. It is written before the control block."""
ORDER_REASON_SIZE: Final = 896

# The ring. Collective number N is a RING record in slot N % RING_SLOTS.
RING_AT: Final = 2048
assert ORDER_REASON_AT + ORDER_REASON_SIZE <= RING_AT
RING_SLOTS: Final = 64
SLOT_SIZE: Final = 64
RING: Final = struct.Struct("<QQddQIBBHQ?")
"""One collective: sequence, bytes, entered at, left at (0 while inside), sequence in its group, group, op, blocking,
module, step, and whether it is in the background.
"""
SLOT_LEFT_AT: Final = 24
"""The offset of `left at` within a slot."""
MAX_MODULES: Final = 0xFFFF
"""The largest value of a slot's `module`, which numbers the FSDP module that the collective belongs to."""
assert RING.size <= SLOT_SIZE

# The GPU's progress through the collectives
DEVICE_LOCK: Final = 6144
"""Odd while the status is being written or withdrawn; 0 before the first."""
DEVICE_STATUS: Final = 6152
"""A packed DeviceStatus (device_status.py)."""
assert RING_AT + RING_SLOTS * SLOT_SIZE <= DEVICE_LOCK

TIME_ACCOUNT: Final = 7720
"""A RECORD of time_account.py, written as a whole; zeros until the first step is complete."""
SLOWEST_LOADER: Final = 7800
"""The DataLoader for which the rank waits longest, as a LOADER record of time_account.py."""


class GpuMemory(NamedTuple):
    """The bytes that torch has allocated on the rank's fullest GPU, now and at most, and how many it may."""

    allocated: int
    peak: int
    limit: int


OLDEST_AT: Final = 7936
"""Extra RING records. They keep a group's oldest unfinished collective once newer ones have overwritten its slot."""
OLDEST_SLOTS: Final = 4
assert OLDEST_AT + OLDEST_SLOTS * SLOT_SIZE <= SIZE


class Phase(IntEnum):
    """What the rank is doing. Each phase has its own timeout."""

    BOOT = 0
    SETUP = 1
    FIRST_STEP = 2
    STEP = 3
    EVAL = 4
    SAVE = 5
    EXIT = 6
    OWN = 7
    """A custom phase, whose name is in PHASE_NAME."""
    DONE = 8

    @property
    def label(self) -> str:
        return self.name.lower()


AFTER_TRAINING: Final = "after training"
"""The custom phase of a rank that has left its training loop, or has freed all optimizers. It may last long."""


class Flag(IntFlag):
    """Status flags that a rank sets."""

    DUMP_READY = 1
    """The stack-dump signal is registered: it may be sent."""
    STOPS_AT_STEP = 2
    """The rank's training has a saver, so it obeys stop and save requests at the end of a step."""
    RECORDER = 4
    """Collectives are recorded."""
    ERROR_REPORT = 8
    """The final error report is on disk."""
    FINISHED = 16
    """The script ended by itself with code 0."""
    TERM_SEEN = 32
    """SIGTERM reached this rank: a preempt request for the whole job unless we sent it."""
    IN_LOADER = 64
    """Waiting for the next batch."""
    STOPPED_SAFE = 128
    """This rank obeyed a stop request at the stop step."""
    REPLACED = 512
    """The process has called exec. The block is not updated until zrun's worker runs in the new program."""
    MEETING = 1024
    """Waiting for the other ranks in one of zrun's own exchanges, which are not recorded as collectives."""
    USES_SESSION = 2048
    """The script itself has opened a Session, and so can declare its long waits as phases."""
    HANDED_OVER = 4096
    """zrun is done saving, and has given the signal to the script's handler. The script now ends in its own way."""
    THREADS_JOINED = 8192
    """The script has ended and Python has waited for its threads. Only exit handlers and teardown remain."""
    DEVICE_COLLECTIVES = 16384
    """The rank has communicators on an accelerator that have not been aborted."""
    SAVING = 32768
    """The script is in the middle of its own save, and the save is advancing."""
    UNWATCHED = 65536
    """The rank has left its work to child processes or to another program. Unlike REPLACED, it stays raised."""
    EXIT_HANDLERS_DONE = 1 << 17
    """Only Python's teardown remains. Not raised if the script survives a SIGTERM, or has a file open for writing."""
    AWAITS_PEERS = 1 << 18
    """With an exception in flight, the script waits for other ranks: in a collective, or to destroy its group."""
    IN_SAVE_CALL = 1 << 19
    """With an exception in flight, the script is inside `torch.save` or a call like it."""
    AWAITS_CHILDREN = 1 << 20
    """The script is blocked until one of its own ranks ends, or a process that has started one."""
    WARNED = 1 << 24
    """The script of an srun task has just got a warning signal that zrun has not sent."""


OPS: Final = (
    "none",
    "all_reduce",
    "broadcast",
    "reduce",
    "all_gather",
    "gather",
    "scatter",
    "reduce_scatter",
    "all_to_all",
    "barrier",
    "send",
    "recv",
    "all_gather_into_tensor",
    "reduce_scatter_tensor",
    "allreduce_coalesced",
    "allgather_coalesced",
    "reduce_scatter_coalesced",
    "recv_any_source",
    "monitored_barrier",
    "other",
)
OP_CODE: Final = {name: code for code, name in enumerate(OPS)}


class StopKind(IntEnum):
    """The request in the control block."""

    NONE = 0
    STOP = 1
    """Save at the stop step and end with code 0."""
    SAVE = 2
    """Save at the stop step and continue."""
    HOLD = 3
    """After a fault: finish a snapshot that is under way, and then answer with RankEventKind.HELD."""
    END = 4
    """The next SIGTERM is from the agent and ends the rank. Any other SIGTERM is a request to stop the job."""


class RankMemory(IntEnum):
    """The parts of the node's memory budget that the ranks allocate."""

    SNAPSHOTS = 0
    STAGING = 1
    """The buffers into which the ranks copy their state for a checkpoint."""
    CONSOLIDATED = 2
    """The memory that zrun leaves free for the script's own saves, which may gather the state on this node."""


def heartbeat_path(shm_dir: Path, rank: int) -> Path:
    return shm_dir / f"deck.{rank}"


def wake_path(shm_dir: Path) -> Path:
    """The agent's datagram socket."""
    return shm_dir / "wake"


def create_heartbeat(path: Path, rank: int, attempt: int, made_at: float) -> None:
    """Make an empty heartbeat of SIZE bytes, mode 0600. Raises FileExistsError, OSError (no space in /dev/shm)."""
    # The zeros are the pid and its start time, which the rank fills in.
    body = HEADER.pack(MAGIC, VERSION, rank, attempt, 0, 0, made_at).ljust(SIZE, b"\0")
    with path.open("xb") as file:
        path.chmod(0o600)
        file.write(body)
