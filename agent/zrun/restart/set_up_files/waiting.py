"""Delays the read of a file that a rank has read too early in an earlier attempt."""

import time
from typing import Final

from zrun.core import env
from zrun.formats import set_ups
from zrun.restart.set_up_files.history import read_version
from zrun.watch.rank.context import RankContext

LIMIT_S: Final = 120.0
"""For all waits of a rank in one attempt. The writer may itself be waiting for this rank, as for a lock."""
_POLL_S: Final = 0.25


def first_rank_on_node(rank: RankContext) -> int:
    return rank.rank - int(env.of_rank("LOCAL_RANK") or rank.rank)


class Waiter:
    def __init__(self, rank: RankContext, records: set_ups.AttemptRecords) -> None:
        self._rank = rank
        self._records = records
        self._left_s = LIMIT_S
        self._awaited: set[str] = set()
        # A file on a node's own disk is published by that node's first rank.
        self._arrivals = {set_ups.arrived(writer) for writer in {0, first_rank_on_node(rank)} - {rank.rank}}

    def wait_for(self, file: str) -> None:
        """Return once the file has been written again, even with equal content, or its writers' set-up is over."""
        if file in self._awaited or self._left_s <= 0 or self._have_writers_arrived():
            return
        self._awaited.add(file)
        old = current = read_version(file)
        # The console shows equal warnings once, so this one names its attempt.
        self._rank.warn(
            f"attempt {self._rank.attempt} waits up to {LIMIT_S:g} s for {file} to be written again, because an "
            "earlier attempt has read it too early"
        )

        deadline = time.monotonic() + self._left_s
        while not self._have_writers_arrived():
            if self._left_s <= 0:
                self._rank.warn(f"attempt {self._rank.attempt} has waited in vain for {file}, and reads it as it is")
                return
            time.sleep(_POLL_S)
            self._left_s = deadline - time.monotonic()
            self._rank.report_progress()
            previous = current
            current = read_version(file)
            if current not in (None, old) and current == previous:  # the new version is no longer being written
                return

    def _have_writers_arrived(self) -> bool:
        return bool(self._arrivals) and self._arrivals <= self._records.names()
