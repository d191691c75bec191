"""Tells the agent which sockets the script binds, so that an idle server is not taken for a hung rank."""

import os
import socket
from typing import Any

from zrun.core.hooks.patches import Patches
from zrun.core.ipc.events import RankEventKind
from zrun.watch.rank.context import RankContext


def install(patches: Patches, rank: RankContext) -> None:
    def bound(_event: str, args: tuple[Any, ...]) -> None:
        sock, address = args
        if sock.type == socket.SOCK_STREAM and sock.fileno() >= 0 and not _of_multiprocessing(address):
            rank.note(RankEventKind.BOUND, inode=os.fstat(sock.fileno()).st_ino)

    patches.on_audit_events(bound)


def _of_multiprocessing(address: object) -> bool:
    """Whether multiprocessing listens there.

    It does so to pass descriptors, such as those of a DataLoader's tensors.
    """
    return isinstance(address, str) and ("/pymp-" in address or address.startswith("\0listener-"))
