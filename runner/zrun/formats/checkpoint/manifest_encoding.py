"""Keeps the text of a checkpoint's manifest.json verifiable, small and quick to read. manifest.py has its content.

The text is one JSON object without spaces. Its last member, the *seal*, is the digest of all text before it:

    {"job":...,"tensors":{...},"values":{...},...,"seal":"sha256:9f86..."}
"""

import hashlib
import re
from typing import Any, Final

from zrun.core.errors import CheckpointError
from zrun.formats.checkpoint.catalog import pack_ranks, unpack_ranks

HOLDERS: Final = "#holders"
"""Optional key of `Manifest.values`: for each value that only some ranks had, the list of those ranks."""
_SEAL: Final = re.compile(r',"seal":"sha256:([0-9a-f]{64})"\}\s*\Z')


def add_seal(unsealed: str) -> str:
    """Add the seal to the text of a JSON object."""
    text = unsealed[:-1]  # without the closing brace
    return f'{text},"seal":"sha256:{hashlib.sha256(text.encode()).hexdigest()}"}}\n'


def check_seal(text: str) -> None:
    """Verify the SHA-256 at the manifest's end. A flipped byte in a learning rate or a step would still parse."""
    match = _SEAL.search(text)
    if match is None:
        raise CheckpointError("manifest has no checksum: it was truncated or modified")
    if hashlib.sha256(text[: match.start()].encode()).hexdigest() != match[1]:
        raise CheckpointError("manifest digest mismatch: it was modified or corrupted")


def pack_holders(values: dict[str, Any]) -> dict[str, Any]:
    """Group the HOLDERS by their ranks, so that a long list of ranks is stored only once, and as ranges.

    For example, {"a": [0, 1, 2], "b": [0, 1, 2]} becomes one pair of the ranges [[0, 3, 1]] and the keys ["a", "b"].
    """
    keys_by_ranks: dict[tuple[int, ...], list[str]] = {}
    for key, ranks in values.get(HOLDERS, {}).items():
        keys_by_ranks.setdefault(tuple(ranks), []).append(key)
    if not keys_by_ranks:
        return values
    return values | {HOLDERS: [[pack_ranks(ranks), held_keys] for ranks, held_keys in keys_by_ranks.items()]}


def unpack_holders(values: dict[str, Any]) -> dict[str, Any]:
    lists = [(unpack_ranks(packed), keys) for packed, keys in values.get(HOLDERS, ())]
    if not lists:
        return values
    return values | {HOLDERS: {key: ranks for ranks, keys in lists for key in keys}}


def drop_tensors(text: str) -> str:
    """Cut the content of `tensors` out of a manifest's text, so that it need not be parsed.

        before   ...,"tensors":{"bias":{...,"chunks":[...]}},"values":...
        after    ...,"tensors":{},"values":...

    Only a manifest that lists every shard itself has such content. The searched texts cannot occur inside a JSON
    string, whose quotes are escaped.
    """
    start = text.find(',"tensors":{"')
    end = text.find(']}},"values":', start)
    # If an empty `tensors` comes first, that is the manifest's own, and the match is a key further on.
    if start < 0 or end < 0 or ',"tensors":{}' in text[:start]:
        return text
    return text[:start] + ',"tensors":{}' + text[end + len("]}}") :]
