"""Encodes and decodes the frames on the WebSocket between agent and coordinator.

`Up` is any message from an agent, and `Down` any message to it. A frame is one message in msgpack, except for a node's
report. Most of a report rarely changes, so beats.py splits it into a *stable part* and a *beat*, which changes every
second. Its frame is:

    0xc1 | length of the stable part (4 bytes) | stable part | beat

If the stable part is the same as in the previous report, the coordinator need not decode it again.
"""

from typing import Final

import msgspec

from zrun.core.errors import ProtocolError
from zrun.wire.beats import Beat, decode_report, split_report, unpack
from zrun.wire.order import Down
from zrun.wire.profile import Profiled
from zrun.wire.report import Examined, Hello, Lines, NodeReport, Secrets, Up

PROTOCOL: Final = 6
"""Raise it in a release that changes a message. An agent and a coordinator with different values do not connect."""
LARGEST_UP: Final = 4 << 20
"""Bytes; a larger frame from an agent is refused."""

_REPORT: Final = b"\xc1"
"""Marks a report frame; msgpack never uses this byte as a type marker."""
_LENGTH_BYTES: Final = 4
_encoder = msgspec.msgpack.Encoder()
_up: msgspec.msgpack.Decoder[Hello | Lines | Secrets | Examined | Profiled] = msgspec.msgpack.Decoder(
    Hello | Lines | Secrets | Examined | Profiled
)
_down: msgspec.msgpack.Decoder[Down] = msgspec.msgpack.Decoder(Down)
_DECODE_ERRORS: Final = (msgspec.DecodeError, msgspec.ValidationError, UnicodeDecodeError, RecursionError)


def encode(message: Up | Down) -> bytes:
    """Return the frame of a message."""
    if not isinstance(message, NodeReport):
        return _encoder.encode(message)
    stable, beat = split_report(message)
    return b"".join((_REPORT, len(stable).to_bytes(_LENGTH_BYTES), stable, beat))


def decode_up(frame: bytes) -> Up:
    """Raises ProtocolError for anything an agent of this version does not send."""
    message = UpReader().read(frame)
    assert not isinstance(message, bytes)  # a new reader has no previous report
    return message


class UpReader:
    """Decodes the frames from one agent."""

    def __init__(self) -> None:
        self._prefix = b""
        """The previous report's frame, without its beat."""

    def read(self, frame: bytes) -> Up | bytes:
        """Decode a frame. If only a report's beat has changed, return just its bytes, for `decode_beat`.

        Raises ProtocolError for an invalid or oversized frame.
        """
        if len(frame) > LARGEST_UP:
            raise ProtocolError(f"a frame of {len(frame)} bytes exceeds the limit of {LARGEST_UP}")
        if self._prefix and frame.startswith(self._prefix):
            return frame[len(self._prefix) :]

        try:
            if not frame.startswith(_REPORT):
                return _up.decode(frame)
            begin = len(_REPORT) + _LENGTH_BYTES
            end = begin + int.from_bytes(frame[len(_REPORT) : begin])
            report = decode_report(frame[begin:end], frame[end:])
        except _DECODE_ERRORS as error:
            raise ProtocolError(f"not a frame of protocol {PROTOCOL}: {error}") from error
        self._prefix = frame[:end]
        return report


def decode_beat(packed: bytes) -> Beat:
    """Decode the beat of a report. Raises ProtocolError if it is invalid."""
    try:
        return unpack(packed)
    except _DECODE_ERRORS as error:
        raise ProtocolError(f"not a beat of protocol {PROTOCOL}: {error}") from error


def decode_down(frame: bytes) -> Down:
    """Raises ProtocolError for anything a coordinator of this version does not send."""
    try:
        return _down.decode(frame)
    except _DECODE_ERRORS as error:
        raise ProtocolError(f"not a frame of protocol {PROTOCOL}: {error}") from error
