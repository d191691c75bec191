"""Turns a signal to the command into a request to the coordinator, and says what that request will do."""

import signal
from collections.abc import Iterable
from typing import Any

from zrun.core.errors import Exit
from zrun.decisions.views.schema import JobStatus

Request = tuple[str, dict[str, Any]]
"""The command and its body."""


def to_numbers(names: Iterable[str]) -> frozenset[int]:
    return frozenset(signal.Signals[f"SIG{name}"] for name in names)


def passing_on(number: int) -> Request:
    """Return the request that ends the job, and gives this signal to a script that zrun does not save for."""
    what = "stop" if number in {signal.SIGINT, signal.SIGQUIT} else "preempt"
    return what, {"signal": signal.Signals(number).name.removeprefix("SIG")}


def can_save(status: JobStatus) -> bool:
    """Whether zrun saves for the job's script when it stops."""
    return any(rank["can_save"] for node in status["nodes"] for rank in node["ranks"])


def describe(request: Request, *, saves: bool) -> str:
    what, body = request
    sending = f"sending SIG{body.get('signal', 'TERM')} to the script"
    if what == "preempt":
        return f"preempting: {'saving' if saves else sending}, then exiting with code {int(Exit.PREEMPTED)}"
    return "stopping after a save" if saves else f"stopping: {sending}"
