"""Validates a coordinator's address."""

from urllib.parse import urlsplit

from zrun.core.errors import UsageError


def parse_address(address: str, schemes: tuple[str, ...] = ("http", "https")) -> tuple[str, str]:
    """Return the scheme and host of a coordinator's address. Raises UsageError if it is invalid."""
    try:
        parts = urlsplit(address)
        if parts.scheme in schemes and parts.hostname and address.isprintable() and parts.port != 0:
            return parts.scheme, parts.hostname
    except ValueError:
        pass  # malformed IPv6 address or port
    raise UsageError(f"invalid coordinator address: {address!r}", "for example http://127.0.0.1:7777")
