"""Chooses which coordinator to contact, when the user has listed several (`URL,URL`).

Only one of them, the leader, serves requests. The others are standbys, which may answer with the leader's address.
"""

from typing import Final

LEADER_HEADER: Final = "zrun-leader"
"""The response header in which a standby coordinator gives the leader's address."""


class LeaderLocator:
    """Selects the next address to try from the outcome of earlier requests. Does no I/O.

    The caller asks `now` before each request, and calls `failed` if the request fails. An address that a standby has
    reported is tried first. Without one, the listed addresses take turns.
    """

    def __init__(self) -> None:
        self._turn = 0
        self._leader = ""

    def now(self, addresses: str) -> str:
        """Return the reported leader, or else one of `addresses`. Raises ValueError if the list is empty."""
        known = [address.strip() for address in addresses.split(",") if address.strip()]
        if not known:
            raise ValueError("no coordinator address was given")
        return self._leader or known[self._turn % len(known)]

    def failed(self, leader: str | None = None) -> None:
        """Record a failed request, with the leader's address if the response gave one."""
        if leader:
            self._leader = leader
        elif self._leader:
            self._leader = ""  # the reported leader is out of date
        else:
            self._turn += 1
