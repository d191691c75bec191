"""The index of one rank's file: the position and digest of each shard in it.

It is JSON, stored as the file's last tensor because the digests are computed while the others are written. The manifest
has its position and digest. A rank so reads the metadata of only those files that it takes data from.
"""

import json
from collections.abc import Iterable, Sequence
from typing import Any, Final

from zrun.core.errors import CheckpointError, DamagedError
from zrun.core.storage.protocol import OpenFile, read_blocks
from zrun.formats.checkpoint.digest import Check

INDEX: Final = "#index"
"""Its key in the file."""
FileIndex = dict[str, list[list[Any]]]
"""[start, end, offsets, shape, digest] of each shard, by the name of its tensor."""


def encode_index(shards: Iterable[tuple[str, Sequence[Any]]]) -> bytes:
    index: FileIndex = {}
    for name, fields in shards:
        index.setdefault(name, []).append(list(fields))
    return json.dumps(index, separators=(",", ":")).encode()


def read_index(file: OpenFile, name: str, span: range, digest: str) -> FileIndex:
    """Read and verify the index of the file `name`. Raises CheckpointError or OSError."""
    data = b"".join(map(bytes, read_blocks(file, span.start, span.stop)))
    if len(data) < len(span):
        raise CheckpointError(f"{name}: the file ends at byte {span.start + len(data)}")
    try:
        check = Check(digest)
        check.update(memoryview(data))
        if not check.passed():
            raise DamagedError(f"{name}: {INDEX}: digest mismatch, the data is corrupt")
        return dict(json.loads(data))
    except (ValueError, TypeError) as error:
        raise CheckpointError(f"{name}: {INDEX}: {error}") from error
