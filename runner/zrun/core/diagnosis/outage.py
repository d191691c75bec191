"""What a script could not reach. watch/errors/outages.py recognizes it, and decisions/job/recovery/outages.py waits."""

from zrun.core.compat import StrEnum


class Outage(StrEnum):
    """The values are stored in journals."""

    STORAGE = "storage"
    SERVER = "server"
    """It cannot be reached, or answers that it is overloaded or broken."""
    TIMEOUT = "timeout"
    """The error does not say what failed to answer."""


def name_awaited(outage: str | None) -> str:
    """Return what the job waits for, as in `waiting for the storage`."""
    return f"the {outage}" if outage in (Outage.STORAGE, Outage.SERVER) else "what timed out"
