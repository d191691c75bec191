"""Passes the descriptors above 2 that a command has inherited to its rank, as in `zrun python train.py 7> result`.

The programs in between close them. So the job's supervisor holds them, and each process that may become the rank
fetches them from an abstract socket before it opens anything else. ZRUN_DESCRIPTORS has the `Offer`.
"""

import fcntl
import json
import os
import socket
import threading
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Final

from zrun.core import env
from zrun.core.ipc import console

MOST: Final = 200
"""The largest number of descriptors on offer. They are sent in one message, for which Linux allows 253."""
_FETCH_TIMEOUT_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Offer:
    """The descriptors of one command.

    Attributes:
        name: The name of the socket on which the supervisor hands them out.
        numbers: The numbers of all the descriptors.
        positions: (descriptor, offset when the command was given) for each file that is open for reading only.
        streams: The pipes that are open for reading. What an attempt has read of them is gone.

    """

    name: str
    numbers: list[int]
    positions: list[tuple[int, int]] = field(default_factory=list)
    streams: list[int] = field(default_factory=list)

    @classmethod
    def from_env(cls) -> "Offer | None":
        text = env.get(env.DESCRIPTORS)
        return cls(**json.loads(text)) if text else None

    def export(self) -> None:
        env.put(env.DESCRIPTORS, json.dumps(asdict(self)))


def serve(offer: Offer) -> None:
    """In the supervisor: hand the descriptors to this user's processes, from a thread. Raises OSError."""
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(console.address(offer.name))
    listener.listen()

    def answer() -> None:
        while True:
            connection, _ = listener.accept()
            with connection, suppress(OSError):  # the caller was killed
                if console.is_same_user(connection):
                    # Descriptors can only be sent together with at least one byte of data.
                    socket.send_fds(connection, [b"!"], offer.numbers)

    # The supervisor's children must not inherit them. The rank fetches its own copies.
    for number in offer.numbers:
        os.set_inheritable(number, False)
    threading.Thread(target=answer, name="descriptors", daemon=True).start()


def move_aside(descriptor: int) -> int:
    """Return the descriptor, after moving it to a higher number if an offered descriptor needs its present one."""
    if (offer := Offer.from_env()) is None or descriptor not in offer.numbers:
        return descriptor
    moved = fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, max(offer.numbers) + 1)
    os.close(descriptor)
    return moved


def fetch() -> None:
    """Open the offered descriptors under their numbers. If that fails, `missing` names them."""
    if (offer := Offer.from_env()) is None:
        return
    with suppress(OSError):
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(_FETCH_TIMEOUT_S)
            connection.connect(console.address(offer.name))
            received = socket.recv_fds(connection, 1, MOST)[1] if console.is_same_user(connection) else []

        # A descriptor may have arrived under a number that another one needs, so move all of them away first.
        descriptors = [move_aside(descriptor) for descriptor in received]
        for descriptor, number in zip(descriptors, offer.numbers, strict=False):
            os.dup2(descriptor, number)
            os.close(descriptor)


def missing(offer: Offer) -> list[int]:
    """Return the offered descriptors that this process lacks.

    A fetched descriptor is inheritable. One that Python has opened under the same number is not.
    """
    present = set()
    for number in offer.numbers:
        with suppress(OSError):
            if os.get_inheritable(number):
                present.add(number)
    return [number for number in offer.numbers if number not in present]
