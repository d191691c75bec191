"""Remembers that a framework has raised while it loaded a checkpoint, so that the restart can use the next best source.

The checkpoint may be intact, and the error the script's. So it is passed over only once, and only by a restart that
follows at once: if that fails too, the job ends, and the user's resume begins with the checkpoint again.

The note goes to the ledger, which the next attempt gets as its `entries`.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.errors import message_of
from zrun.core.guard import summarize
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.options.trial import NOT_THE_SCRIPTS_FAULT

_EVENT: Final = "load-failed"


def record(checkpoint: str, error: Exception) -> None:
    """Call on a rank that has raised between the choice of `checkpoint` and the start of its loop."""
    text = summarize(error)
    is_of_machine = isinstance(error, OSError | MemoryError) or device_error_code(message_of(error)) is not None
    if is_of_machine or isinstance(error, ResumeRiskError) or NOT_THE_SCRIPTS_FAULT.search(text):
        return
    if (tracker := hooks.current()) is not None:
        with tracker.guard, tracker.paused():
            tracker.ledger.append(_EVENT, path=checkpoint, error=text)


def of_last_attempt(entries: Sequence[Entry], attempt: int) -> dict[Path, str]:
    """Return the checkpoints that `attempt` should pass over if it has a choice, each with its error."""
    # Only an automatic restart after a fault has such a cause.
    if not env.get(env.RESTART_CAUSE).startswith("incident"):
        return {}
    failures = (entry for entry in entries if entry["event"] == _EVENT and entry["attempt"] == attempt - 1)
    return {Path(entry["path"]): entry["error"] for entry in failures}
