"""Names, locates and validates the anonymous files that hold snapshots.

A snapshot must outlive its rank. So the node's shim creates these files and keeps them open, and other processes of the
same user open them through /proc.

Each rank has two files, its *slots*. A slot holds the tensors, then a JSON header, and last the *seal*, which has the
header's checksum. A slot without a valid seal is incomplete. A *mirror* is a copy of a slot on another node.

A file's `kind` says which of a rank's files it is. For rank 3 and the kind `slot-a`, the names are:

    file_name             zrun-memory-3-slot-a
    its link in /proc     /memfd:zrun-memory-3-slot-a (deleted)
    snapshot_file_name    rank-3.slot-a
"""

import fcntl
import json
import os
import re
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypedDict, cast

from zrun.core.batches.data_cursor import DataCursor

SNAPSHOT_SLOTS: Final = ("slot-a", "slot-b")
SEAL: Final = struct.Struct("<8sQQ32s")
"""At a slot's end: magic, bytes before the JSON, bytes of the JSON, sha256 of the JSON."""
SLOT_MAGIC: Final = b"ZRUNSLOT"
_BLOCK: Final = 512
"""The unit of `st_blocks`."""
_LINK: Final = re.compile(r"/(?:.*-)?memfd:zrun-memory-(\d+)-([a-z-]+) \(deleted\)")
"""Matches a file's link. The optional prefix is for kernels without memfd, where the file is in /dev/shm."""


def file_name(rank: int, kind: str) -> str:
    """Return the name under which `syscalls.anonymous_file` creates the file."""
    return f"zrun-memory-{rank}-{kind}"


def parse_link(link: str) -> tuple[int, str] | None:
    """(rank, kind) of what a link under /proc/PID/fd points to; None for any other file."""
    match = _LINK.fullmatch(link)
    return (int(match[1]), match[2]) if match else None


def snapshot_file_name(rank: int, kind: str) -> str:
    """Return the file's *label*, which is its name in manifests and peer requests."""
    return f"rank-{rank}.{kind}"


def parse_label(name: str) -> tuple[int, str]:
    """Parse a label such as `rank-3.slot-a` into (rank, kind). Raises ValueError."""
    rank, _, kind = name.removeprefix("rank-").partition(".")
    return int(rank), kind


def list_snapshot_files(folder: str) -> dict[int, dict[str, str]]:
    """Return rank -> kind -> path for a shim's /proc/PID/fd directory, or {} if it is inaccessible."""
    files: dict[int, dict[str, str]] = {}
    with suppress(OSError), os.scandir(folder) as entries:  # not pathlib: the agent calls this throughout training
        for entry in entries:
            with suppress(OSError):
                if rank_and_kind := parse_link(os.readlink(entry.path)):  # noqa: PTH115
                    rank, kind = rank_and_kind
                    files.setdefault(rank, {})[kind] = entry.path
    return files


def allocated_bytes(path: str) -> int:
    """Return the memory that a file uses, which is less than its size if it has holes. 0 if it is inaccessible."""
    try:
        return _BLOCK * os.stat(path).st_blocks  # noqa: PTH116 - called often, and pathlib is slower
    except OSError:
        return 0


def lock_for_mapping(handle: int) -> None:
    """Protect a file from `free_unless_mapped` for as long as this descriptor or a mapping of it exists."""
    fcntl.flock(handle, fcntl.LOCK_SH)


def free_unless_mapped(path: str) -> None:
    """Empty a file, unless a rank has mapped it. That rank would get SIGBUS at its next access."""
    with suppress(OSError), Path(path).open("r+b") as file:
        # This raises, and so skips the truncation, while `lock_for_mapping` holds.
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        file.truncate(0)


# A slot's header and seal. A *replica* is another rank with an equal copy of a shard, as under DDP. *Frozen* tensors
# are not trained, so a checkpoint may omit them and keep only their digests, or *content ids*.


class FrozenNote(TypedDict):
    """What a rank knows of its frozen tensors, for the checkpoint that its slot may become."""

    names: list[str]
    found: list[str]
    """The content ids that a resume can get from the base model's files."""
    files: dict[str, list[int]]
    """The size and modification time that each of those files had then."""


class _SlotContent(TypedDict, total=False):
    blocks: Sequence[Sequence[Any]]
    """[name, dtype, shape, offsets, local shape, replication] of each shard in the slot."""
    spans: list[list[Any]]
    """[start, end, digest] of each shard's bytes in the slot, which is added when the slot is sealed."""
    shared: list[list[Any]]
    """[rank, description] of each shard that a replica on this node stores instead."""
    elsewhere: list[int]
    """The indices into `spans` of the shards that a verified replica on another node also stores."""
    equal_on: list[list[Any]]
    """Those indices by replica group, as [packed ranks, indices]."""
    absent: list[int]
    """In a mirror: the indices into `spans` of the shards that were not copied. Their bytes are holes."""
    mirror_of: str
    """In a mirror with absent shards: the checksum of the original."""
    export: dict[str, Any]
    """The values that a checkpoint has only for an export."""
    finite_loss: bool | None
    """Whether the rank's newest loss was finite, if it had one."""
    frozen: FrozenNote | None
    """None if a checkpoint that is written from this slot must include the frozen tensors."""


class SlotHeader(_SlotContent):
    """The JSON in a slot, as stored."""

    job: str
    attempt: int
    rank: int
    world_size: int
    fingerprint: dict[str, Any]
    step: int
    cursor: DataCursor
    batch: str | None
    strategy: str
    values: dict[str, Any]


@dataclass(frozen=True, slots=True)
class SealedSlot:
    """A complete slot: its header, the checksum that identifies its content, and its file size."""

    header: SlotHeader
    seal: str
    bytes: int


def pack_trailer(header: Mapping[str, Any], size: int) -> bytes:
    """Return the JSON and the seal that follow `size` bytes of tensors."""
    text = json.dumps(header, separators=(",", ":")).encode()
    return text + SEAL.pack(SLOT_MAGIC, size, len(text), _digest(text))


def _digest(text: bytes) -> bytes:
    import hashlib  # the shim needs only the files' names, and would load OpenSSL for nothing

    return hashlib.sha256(text).digest()


def read_checksum(path: str) -> str:
    """Return a slot's checksum without verifying it, or "" if the slot is not sealed."""
    try:
        with Path(path).open("rb", buffering=0) as file:
            length = os.fstat(file.fileno()).st_size
            if length < SEAL.size:
                return ""
            *_, digest = _read_seal(file.fileno(), length)
            return digest.hex()
    except (OSError, ValueError):
        return ""


def read_sealed(path: str) -> SealedSlot | None:
    """Read and verify a slot's header, or return None if it is incomplete. Tensor digests are not checked."""
    try:
        handle = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None

    try:
        length = os.fstat(handle).st_size
        if length < SEAL.size:
            return None
        _, tensor_bytes, header_bytes, digest = _read_seal(handle, length)
        text = os.pread(handle, header_bytes, tensor_bytes)
        if _digest(text) != digest:
            return None
        header = json.loads(text)
    except (OSError, ValueError):
        return None
    finally:
        os.close(handle)
    return SealedSlot(cast("SlotHeader", header), digest.hex(), length) if isinstance(header, dict) else None


def _read_seal(handle: int, length: int) -> tuple[bytes, int, int, bytes]:
    """Return the fields of the SEAL at the end of a file of `length` bytes. Raises ValueError if it is invalid."""
    magic, tensor_bytes, header_bytes, digest = SEAL.unpack(os.pread(handle, SEAL.size, length - SEAL.size))
    if magic != SLOT_MAGIC or tensor_bytes + header_bytes + SEAL.size != length:
        raise ValueError("not sealed")
    return magic, tensor_bytes, header_bytes, digest
