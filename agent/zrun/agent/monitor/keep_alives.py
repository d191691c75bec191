"""Recognizes the connections of a stalled rank that only carry keep-alive messages, and so are no sign of work.

A thread of NCCL sends about 60 bytes a second to each neighbouring rank, during a hang too. The kernel does not count
traffic by thread, so a connection counts as a keep-alive if both of these hold:

- It *trickles*: it moves a few bytes in most seconds. A download moves more, and requests are larger or further apart.
- It is not the main thread's: it has gone on while that slept, or native code has opened it. Only the latter shows
  beside a main thread that polls several times a second.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

_MOST_BYTES_PER_S: Final = 200
"""In both directions together."""
_MOST_QUIET_SHARE: Final = 0.4
"""Measurements may be less than a second apart, so some of them fall between two messages."""
_SLACK_S: Final = 1.0
"""The measured time may hold one message more or less than its length suggests."""


class Traffic(NamedTuple):
    """What has moved between two measurements. Connections are named by their inodes."""

    seconds: float
    moved: Mapping[int, int]
    """The bytes of each connection that has moved any."""
    attended: Collection[int]
    """The connections of the processes whose main thread has run."""


def find_keep_alives(history: Sequence[Traffic], native: Collection[int]) -> set[int]:
    """Return the keep-alive connections in these successive intervals. Python has opened none of `native`."""
    moved_bytes: Counter[int] = Counter()
    moving_s: dict[int, float] = {}
    unattended = set()
    for index, traffic in enumerate(history):
        moved_bytes.update(traffic.moved)
        for inode in traffic.moved:
            moving_s[inode] = moving_s.get(inode, 0.0) + traffic.seconds
            # Sent bytes count once they are acknowledged, which may be in the interval after the sender has run.
            if index and inode not in traffic.attended and inode not in history[index - 1].attended:
                unattended.add(inode)

    seconds = sum(traffic.seconds for traffic in history)
    return {
        inode
        for inode, count in moved_bytes.items()
        if count <= _MOST_BYTES_PER_S * (seconds + _SLACK_S)
        and seconds - moving_s[inode] <= _MOST_QUIET_SHARE * seconds + _SLACK_S
        and (inode in unattended or inode in native)
    }
