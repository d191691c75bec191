"""Encodes a message to the coordinator (`Up`), even if it is too large or holds text that is not valid Unicode."""

from typing import Any, Final

import msgspec

from zrun.core.strings.text import escape_surrogates, limit_integers, shorten_strings
from zrun.wire.frames import LARGEST_UP, encode
from zrun.wire.report import Up

TRUNCATION_LENGTHS: Final = (16_000, 4_000, 1_000, 250)
"""Successive limits to which strings are truncated until an oversized report fits in a frame."""


def encode_frame(message: Up) -> bytes:
    """Encode a message, sanitizing and truncating as needed: an unsendable frame would be retried forever."""
    try:
        frame = encode(message)
    except (UnicodeEncodeError, OverflowError):
        frame = encode(_rebuild(message, _plain(message)))
    for longest in TRUNCATION_LENGTHS:
        if len(frame) <= LARGEST_UP:
            break
        frame = encode(_rebuild(message, shorten_strings(_plain(message), longest)))
    return frame


def _plain(message: Up) -> Any:
    """Convert a message to built-in types, without the text and integers that cannot be encoded."""
    return limit_integers(escape_surrogates(msgspec.to_builtins(message, builtin_types=(bytes, bytearray, memoryview))))


def _rebuild(message: Up, plain: Any) -> Up:
    return msgspec.convert(plain, type(message))
