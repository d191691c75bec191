"""Turns a signal to the command into a request to the coordinator, and says what that request will do."""

import signal
from collections.abc import Iterable
from typing import Any

from zrun.core.errors import Exit
from zrun.decisions.final_save import SaveTimes
from zrun.decisions.views.schema import JobStatus

Request = tuple[str, dict[str, Any]]
"""The action and the request's body, such as `("stop", {"signal": "INT"})`."""


def to_numbers(names: Iterable[str]) -> frozenset[int]:
    return frozenset(signal.Signals[f"SIG{name}"] for name in names)


def passing_on(number: int) -> Request:
    """Return the request that ends the job, and gives this signal to a script that zrun does not save for."""
    action = "stop" if number in {signal.SIGINT, signal.SIGQUIT} else "preempt"
    return action, {"signal": signal.Signals(number).name.removeprefix("SIG")}


def can_save(status: JobStatus) -> bool:
    """Whether zrun saves for the job's script when it stops."""
    return any(rank["can_save"] for node in status["nodes"] for rank in node["ranks"])


def read_save_times(status: JobStatus) -> SaveTimes | None:
    """Return the measured times of a save, or None if zrun does not save for the job's script when it stops."""
    if not can_save(status):
        return None
    on_disk = [checkpoint for checkpoint in status["checkpoints"] if checkpoint["tier"] != "memory"]
    save_s = on_disk[-1]["seconds"] if on_disk else None
    return SaveTimes(status["step_s"] or 0.0, save_s or 0.0)


def describe(request: Request, times: SaveTimes | None, grace_s: float, *, has_script_saved: bool = False) -> str:
    """Say what the request will do. `times` is None if zrun does not save for the script.

    Promise no save that does not fit. If a scheduler cuts the grace period short, promise only a measured one.
    """
    action, body = request
    exiting = f"exiting with code {int(Exit.PREEMPTED)}"
    if times is None:
        sending = f"sending SIG{body.get('signal', 'TERM')} to the script"
        # A request that names no signal sends SIGTERM, which alone may be held back for the script's next save.
        if action == "preempt" and has_script_saved and "signal" not in body:
            sending = f"waiting for a save if one is due soon, {sending}"
        return f"preempting: {sending}, then {exiting}" if action == "preempt" else f"stopping: {sending}"

    # Under Slurm, `killed_in_s` is the time until SIGKILL, which may come before the job's own grace period ends.
    left_s = min(grace_s, body.get("killed_in_s", grace_s))
    is_cut_short = left_s < grace_s
    is_save_unmeasured = not times.save_s
    if not times.fits(left_s) or (is_cut_short and is_save_unmeasured):
        doing = "preempting" if action == "preempt" else "stopping"
        return f"{doing}: the {left_s:.0f} s left may not be enough for a save"
    return f"preempting: saving, then {exiting}" if action == "preempt" else "stopping after a save"
