"""Encodes the log history of a Trainer, which has 100,000 entries after days, so that a snapshot stays cheap."""

import json
from typing import Any, Final

import torch

_BLOCK_ENTRIES: Final = 256


class HistoryEncoder:
    """Splits the history into blocks, and keeps each full one as JSON in a tensor, which a snapshot only copies.

    A block is encoded again only if the script has changed, replaced or removed one of its entries.
    """

    def __init__(self) -> None:
        self._blocks: list[tuple[list[Any], torch.Tensor]] = []
        """A shallow copy of each block's entries, and their encoding."""

    def split(self, history: list[Any]) -> tuple[list[torch.Tensor], list[Any]]:
        """Return the encoded blocks, and the entries that follow them."""
        count = len(history) // _BLOCK_ENTRIES
        blocks = []
        for index in range(count):
            entries = history[index * _BLOCK_ENTRIES : (index + 1) * _BLOCK_ENTRIES]
            is_current = index < len(self._blocks) and _equal(self._blocks[index][0], entries)
            blocks.append(self._blocks[index] if is_current else _encode(entries))
        self._blocks = blocks
        return [tensor for _, tensor in blocks], history[count * _BLOCK_ENTRIES :]


def decode(blocks: list[torch.Tensor]) -> list[Any]:
    """Return the entries in the blocks that `split` has made."""
    return [entry for block in blocks for entry in json.loads(bytes(block.tolist()))]


def to_json(value: Any) -> str:
    """Encode arrays as lists, and other unknown objects as text.

    A script that never lets Trainer save may log anything.
    """
    return json.dumps(value, default=lambda unknown: unknown.tolist() if hasattr(unknown, "tolist") else str(unknown))


def _encode(entries: list[Any]) -> tuple[list[Any], torch.Tensor]:
    copies = [dict(entry) if isinstance(entry, dict) else entry for entry in entries]
    return copies, torch.frombuffer(bytearray(to_json(entries).encode()), dtype=torch.uint8)


def _equal(copies: list[Any], entries: list[Any]) -> bool:
    """Return whether a block is unchanged. It is fast, because Python compares identical values by their address."""
    try:
        return copies == entries
    except (RuntimeError, ValueError):  # a logged array has been replaced, and `==` of two arrays has no truth value
        return False
