"""Describes where the time of a rank or a job goes."""

from zrun.core.ipc.time_account import SEES_READS, SEES_WAITS, Account
from zrun.decisions.views.schema import TimeStatus


def time_view(account: Account | None, hung_s: float = 0.0) -> TimeStatus | None:
    """Return the shares of the parts, or None until the account covers some time. `hung_s` has followed that time."""
    if account is None or account.total_s <= 0:
        return None
    total_s = account.total_s + hung_s
    share = {name: round(min(1.0, seconds / total_s), 4) for name, seconds in account.seconds().items()}
    view: TimeStatus = {
        "seconds": round(total_s, 3),
        "data": share["data"] if account.measured_wait_flags & SEES_READS else None,
        "ranks": share["ranks"] if account.measured_wait_flags & SEES_WAITS else None,
        "eval": share["eval"],
        "save": share["save"],
        "zrun": share["zrun"],
        "unknown": share["unknown"],
        "rest": share["rest"],
    }
    if hung_s:
        view["hang"] = round(hung_s / total_s, 4)
    return view
