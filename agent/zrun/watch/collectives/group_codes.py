"""Gives each process group the numbers by which the heartbeat refers to it. They are the same on all ranks."""

import zlib
from typing import Any, NamedTuple


class GroupCodes(NamedTuple):
    """The code of a group's collectives, and that of those which another thread runs on the host.

    They differ if the group has two backends, as with "cpu:gloo,cuda:nccl". Each backend orders only its own
    collectives, so those of an asynchronous save may fall between different collectives of the training on each rank.
    """

    usual: int
    host_thread: int


def codes_of(group: Any) -> GroupCodes:
    name = group.group_name
    code = zlib.crc32(name.encode())
    backends = {type(group._get_backend(device)) for device in group._device_types}  # noqa: SLF001 - no public accessor
    return GroupCodes(code, zlib.crc32(f"{name}:cpu".encode()) if len(backends) > 1 else code)
