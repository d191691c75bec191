"""Logs and rate-limits invalid tokens by client address.

Valid tokens are never limited, so one client cannot lock out others behind the same address.
"""

import ipaddress
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from structlog.typing import FilteringBoundLogger

MAX_FAILURES: Final = 30
"""Invalid tokens allowed per address and window. Further ones get 429 and are not logged individually."""
WINDOW_S: Final = 60.0
_MAX_ADDRESSES: Final = 10_000


class AuthRateLimiter:
    """Counts each address's failures in fixed windows. Of too many addresses, it forgets the least recent."""

    def __init__(self, log: FilteringBoundLogger, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._clock = clock
        self._seen: OrderedDict[str, tuple[float, int]] = OrderedDict()
        """Window start and failure count, by address."""

    def record_failure(self, peer: str, what: str) -> int:
        """Record a failure. Return the seconds to wait, or 0 if the address is below the limit."""
        now = self._clock()
        network = _network(peer)
        window_start, earlier_failures = self._seen.pop(network, (now, 0))
        if now - window_start >= WINDOW_S:
            window_start = now
            earlier_failures = 0
        self._seen[network] = (window_start, earlier_failures + 1)
        while len(self._seen) > _MAX_ADDRESSES:
            self._seen.popitem(last=False)

        if earlier_failures < MAX_FAILURES:
            self._log.warning("access refused", peer=peer, why=what)
            return 0
        if earlier_failures == MAX_FAILURES:
            because = f"{MAX_FAILURES} wrong tokens within {WINDOW_S:.0f} s; further attempts are not logged"
            self._log.warning("address rate limited", peer=peer, why=because)
        return max(1, round(window_start + WINDOW_S - now))


def _network(peer: str) -> str:
    """Group IPv6 addresses by /64, since one host can use the whole prefix."""
    try:
        address = ipaddress.ip_address(peer)
    except ValueError:
        return peer
    if isinstance(address, ipaddress.IPv4Address) or address.ipv4_mapped:
        return peer
    return str(ipaddress.ip_network((address, 64), strict=False))
