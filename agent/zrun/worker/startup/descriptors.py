"""Rewinds the open files that the user's shell gave the command, as in `3< data.txt`, for each attempt.

All attempts share those descriptors, which core/ipc/descriptors.py has fetched from the supervisor. A file can be put
back to its first position. A pipe cannot, so a restart warns of it.
"""

import os
from contextlib import suppress

from zrun.core import env
from zrun.core.ipc import descriptors
from zrun.core.ipc.descriptors import Offer
from zrun.core.states import REQUESTED
from zrun.watch.rank.context import RankContext


def prepare(rank: RankContext) -> None:
    """Put each file back to where the command first found it, and report what this attempt cannot have."""
    if (offer := Offer.from_env()) is None:
        return
    env.drop(env.DESCRIPTORS)  # a script that executes itself again keeps what it has by then
    if missing := descriptors.missing(offer):
        rank.warn(f"the command lacks the inherited descriptors {missing}, because the job's supervisor has gone")
        return
    for number, position in offer.positions:
        with suppress(OSError):
            os.lseek(number, position, os.SEEK_SET)
    if env.get(env.RESTART_CAUSE) not in ("", REQUESTED):
        for number in offer.streams:
            rank.warn(f"/dev/fd/{number} is a pipe, so this attempt lacks what the earlier ones have read from it")
