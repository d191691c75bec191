"""The message that says which ranks have which JSON value. Its size grows only with the number of different values.

It has one line for each value. If ranks 0 to 2 have "a" and rank 3 has "b", the lines are `[0,3]<tab>"a"` and
`[3,4]<tab>"b"`. JSON escapes the tabs and newlines within a value.
"""

import json
from collections.abc import Iterable, Sequence
from typing import Any, Final

to_json: Final = json.JSONEncoder(separators=(",", ":")).encode
RanksByValue = dict[bytes, list[int]]
"""Maps the JSON text of each value to the ranks that have it.

The ranks are listed as the start and the stop of each consecutive run: [0, 2, 5, 6] means ranks 0, 1 and 5.
"""


def pack(ranks_by_value: RanksByValue) -> bytes:
    return b"\n".join(b"%b\t%b" % (to_json(runs).encode(), text) for text, runs in ranks_by_value.items())


def unpack(message: bytes) -> RanksByValue:
    lines = [line.split(b"\t") for line in message.splitlines()]
    return dict(zip((text for _, text in lines), _parse_all(runs for runs, _ in lines), strict=True))


def _parse_all(texts: Iterable[bytes]) -> list[Any]:
    """Parse JSON texts as one array, because one call of the parser is much faster than thousands."""
    return list(json.loads(b"[%b]" % b",".join(texts)))


def extend_runs(runs: list[int], later: list[int]) -> None:
    """Append runs of ranks, and join the two in the middle if they touch: [0, 2] and [2, 3, 5, 6] give [0, 3, 5, 6]."""
    if runs and runs[-1] == later[0]:
        runs[-1:] = later[1:]
    else:
        runs += later


def from_list(values: Sequence[Any]) -> bytes:
    """Return the message for one value per rank. An object that several ranks have is encoded only once."""
    ranks_by_value: RanksByValue = {}
    texts: dict[int, bytes] = {}
    for rank, value in enumerate(values):
        if id(value) not in texts:
            texts[id(value)] = to_json(value).encode()
        extend_runs(ranks_by_value.setdefault(texts[id(value)], []), [rank, rank + 1])
    return pack(ranks_by_value)


def by_rank(message: bytes, world_size: int) -> list[Any]:
    """Return each rank's value, or None for a rank that the message does not name."""
    ranks_by_value = unpack(message)
    values: list[Any] = [None] * world_size
    for value, runs in zip(_parse_all(ranks_by_value), ranks_by_value.values(), strict=True):
        for start, stop in zip(runs[::2], runs[1::2], strict=True):
            values[start:stop] = [value] * (stop - start)
    return values


def merge(messages: list[bytes]) -> bytes:
    """Combine messages, which must be in the order of their ranks."""
    ranks_by_value: RanksByValue = {}
    for message in messages:
        for text, runs in unpack(message).items():
            extend_runs(ranks_by_value.setdefault(text, []), runs)
    return pack(ranks_by_value)


def merge_lowest(messages: list[bytes]) -> bytes:
    """Like `merge`, but keep only the lowest rank that has each value."""
    return pack({text: [runs[0], runs[0] + 1] for text, runs in unpack(merge(messages)).items()})


def restrict(message: bytes, ranks: range) -> bytes:
    """Return the part of a message that concerns `ranks`."""
    ranks_by_value: RanksByValue = {}
    for text, runs in unpack(message).items():
        for start, stop in zip(runs[::2], runs[1::2], strict=True):
            if start < ranks.stop and ranks.start < stop:
                ranks_by_value.setdefault(text, []).extend((max(start, ranks.start), min(stop, ranks.stop)))
    return pack(ranks_by_value)
