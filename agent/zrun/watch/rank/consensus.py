"""Exchanges JSON values among all ranks.

Every exchange is one pass up a tree of the ranks (tree.py) and one pass down. Equal values are merged on the way, so a
message grows with the number of different values and not with the number of ranks. A single rank sends nothing.
"""

import json
import sys
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from typing import Any, Final

import torch.distributed as dist

from zrun.core.errors import CheckpointError
from zrun.core.ipc.meetings import meeting
from zrun.watch.rank.tree import Channel, disconnect, neighbours, open_channel

__all__ = ["Consensus", "disconnect", "is_lost_peer"]

_encode: Final = json.JSONEncoder(separators=(",", ":")).encode
_RanksByValue = dict[bytes, list[int]]
"""Maps the JSON text of each value to the ranks that have it.

The ranks are listed as the start and the stop of each consecutive run: [0, 2, 5, 6] means ranks 0, 1 and 5.
"""


class Consensus:
    """Collectives on JSON values. All ranks must create it and call its methods in the same order.

    No rank returns from a method before all have called it. Methods raise RuntimeError if a peer dies. An instance
    created with `background` must be used only outside the training thread. A `lasting` one survives `disconnect`.
    """

    def __init__(
        self,
        rank: int,
        world_size: int,
        *,
        background: bool = False,
        channel: Channel | None = None,
        lasting: bool = False,
    ) -> None:
        self.rank = rank
        self.world_size = world_size
        self._background = background
        self._parent, self._children = neighbours(rank, world_size) if world_size > 1 else (None, [])
        """This rank's parent in the tree, and the range of ranks in each child's subtree."""
        self._exchange_count = 0
        """The number of exchanges so far. Each message carries it, which exposes ranks that are out of step."""
        self._channel_number = 0

        if channel is None and world_size > 1:
            if not dist.is_initialized():
                raise CheckpointError(f"{world_size} ranks cannot checkpoint before torch.distributed is initialized")
            with meeting():
                channel, self._channel_number = open_channel(rank, world_size, lasting=lasting)
        self._channel = channel

    def on_any_rank(self, own: object) -> bool:
        """Whether `own` is true on any rank."""
        return any(self.numbers(bool(own)))

    def gather(self, value: Any) -> list[Any]:
        """Every rank's value, by rank, on every rank. Ranks with equal values share one object."""
        return _by_rank(self._exchange("gather", self._own_message(value), _merge), self.world_size)

    def distinct(self, value: Any) -> list[tuple[Any, int]]:
        """The different values of the ranks, each with the lowest rank that has it, in the order of those ranks."""

        def first_holders(messages: list[bytes]) -> bytes:
            return _pack({text: [runs[0], runs[0] + 1] for text, runs in _unpack(_merge(messages)).items()})

        held = _unpack(self._exchange("distinct", self._own_message(value), first_holders))
        return [(json.loads(text), runs[0]) for text, runs in held.items()]

    def gather_on_rank_zero(self, value: Any) -> list[Any]:
        """Like `gather` on rank 0, and a None for each rank elsewhere. Use it for large values."""

        def for_rank_zero(held: bytes, ranks: range) -> bytes:
            return held if ranks.start == 0 else b""

        message = self._exchange("collect", self._own_message(value), _merge, for_rank_zero)
        return _by_rank(message, self.world_size)

    def scatter(self, values: Sequence[Any]) -> Any:
        """This rank's item of rank 0's `values`; what the others pass is ignored. One object is encoded only once."""
        held: _RanksByValue = {}
        texts: dict[int, bytes] = {}
        for rank, value in enumerate(values if self.rank == 0 else ()):
            if id(value) not in texts:
                texts[id(value)] = _encode(value).encode()
            _extend(held.setdefault(texts[id(value)], []), [rank, rank + 1])
        # On the way up, rank 0 keeps only its own message. On the way down, each subtree gets only its values.
        (text,) = _unpack(self._exchange("scatter", _pack(held), _first, _restrict))
        return json.loads(text)

    def numbers(self, number: int) -> list[int]:
        """Gather one integer per rank."""
        return self.gather(int(number))

    def largest(self, values: Sequence[float]) -> list[float]:
        """The element-wise maximum over all ranks."""

        def maxima(messages: list[bytes]) -> bytes:
            return _encode([max(column) for column in zip(*map(json.loads, messages), strict=True)]).encode()

        return list(json.loads(self._exchange("largest", _encode([*map(float, values)]).encode(), maxima)))

    def broadcast_from_rank_zero(self, value: Any) -> Any:
        """Rank 0's value on every rank; what the others pass is ignored."""
        return json.loads(self._exchange("broadcast", b"" if self.rank else _encode(value).encode(), _first))

    def problems(self, problem: str | None) -> dict[int, str]:
        """Gather the error messages by rank. The result is empty if no rank has one."""
        message = self._exchange("problems", b"" if problem is None else self._own_message(problem), _merge)
        texts = _by_rank(message, self.world_size) if message else []
        return {rank: text for rank, text in enumerate(texts) if text is not None}

    def _own_message(self, value: Any) -> bytes:
        """Return the message which says that this rank has `value`."""
        return _pack({_encode(value).encode(): [self.rank, self.rank + 1]})

    def _exchange(
        self,
        kind: str,
        own: bytes,
        combine: Callable[[list[bytes]], bytes],
        select: Callable[[bytes, range], bytes] = lambda message, _: message,
    ) -> bytes:
        """Combine all ranks' messages in order, and return what `select` takes from the result for this rank.

        On the way up, each rank passes `combine` its own message and its children's. On the way down, `select` cuts the
        result to what a child's subtree needs. A subtree is a range of ranks, whose first is the child itself.
        `meeting` shows the watchdog that the training thread waits for other ranks.
        """
        channel = self._channel
        if channel is None:
            return own

        self._exchange_count += 1
        label = f"{kind} {self._exchange_count}:".encode()

        def receive(peer: int) -> bytes:
            message = channel.receive(peer)
            if not message.startswith(label):
                raise RuntimeError(
                    f"ranks {self.rank} and {peer} made different calls to zrun; all ranks must save, report and "
                    "leave the training loop at the same steps"
                )
            return message[len(label) :]

        sys.audit("zrun.meeting")
        with nullcontext() if self._background else meeting(self._channel_number):
            message = combine([own, *(receive(subtree.start) for subtree in self._children)]) if self._children else own
            if self._parent is not None:
                channel.send(self._parent, label + message)
                message = receive(self._parent)
            for subtree in self._children:
                channel.send(subtree.start, label + select(message, subtree))
        return select(message, range(self.rank, self.rank + 1))


def _pack(held: _RanksByValue) -> bytes:
    """Encode a message, with one line for each value. JSON escapes the tabs and newlines within a value.

    If ranks 0 to 2 have "a" and rank 3 has "b", the lines are `[0,3]<tab>"a"` and `[3,4]<tab>"b"`.
    """
    return b"\n".join(b"%b\t%b" % (_encode(runs).encode(), text) for text, runs in held.items())


def _unpack(message: bytes) -> _RanksByValue:
    lines = [line.split(b"\t") for line in message.splitlines()]
    return dict(zip((text for _, text in lines), _parse_all(runs for runs, _ in lines), strict=True))


def _parse_all(texts: Iterable[bytes]) -> list[Any]:
    """Parse JSON texts as one array, because one call of the parser is much faster than thousands."""
    return list(json.loads(b"[%b]" % b",".join(texts)))


def _extend(runs: list[int], later: list[int]) -> None:
    """Append runs of ranks, and join the two in the middle if they touch."""
    if runs and runs[-1] == later[0]:
        runs[-1:] = later[1:]
    else:
        runs += later


def _first(messages: list[bytes]) -> bytes:
    return messages[0]


def _merge(messages: list[bytes]) -> bytes:
    held: _RanksByValue = {}
    for message in messages:
        for text, runs in _unpack(message).items():
            _extend(held.setdefault(text, []), runs)
    return _pack(held)


def _restrict(message: bytes, ranks: range) -> bytes:
    """Return the part of a message that concerns `ranks`."""
    held: _RanksByValue = {}
    for text, runs in _unpack(message).items():
        for start, stop in zip(runs[::2], runs[1::2], strict=True):
            if start < ranks.stop and ranks.start < stop:
                held.setdefault(text, []).extend((max(start, ranks.start), min(stop, ranks.stop)))
    return _pack(held)


def _by_rank(message: bytes, world_size: int) -> list[Any]:
    held = _unpack(message)
    values: list[Any] = [None] * world_size
    for value, runs in zip(_parse_all(held), held.values(), strict=True):
        for start, stop in zip(runs[::2], runs[1::2], strict=True):
            values[start:stop] = [value] * (stop - start)
    return values


def is_lost_peer(error: Exception) -> bool:
    """Return whether `error` is that of an exchange which another rank has left, by dying or disconnecting."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    # Any RuntimeError that has passed through this module counts as such an error.
    return isinstance(error, RuntimeError) and any(frame.f_globals is globals() for frame in frames)
