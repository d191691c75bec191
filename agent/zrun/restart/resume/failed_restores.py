"""Remembers that no step has succeeded after zrun's own restore, so that the restart tries the framework's checkpoint.

The state may be intact, so it is passed over only by the restart that follows at once. A fault does not count if it
says nothing about the state: a kill, an error of the machine, or one that the training also had without a restore.
"""

from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.host.storage_thread import StorageThread
from zrun.core.states import FaultClass
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.handover import NOT_THE_SCRIPTS_FAULT
from zrun.watch.errors.outages import find_outage_of
from zrun.watch.guard import summarize

_RESTORED: Final = "state-restored"
_RAISED: Final = "training-raised"
"""The two names above are events in the *ledger*, the job's log of saves, which later attempts get as `entries`."""
_WITHOUT_EXCEPTION: Final = (FaultClass.HANG, FaultClass.OOM)
_LONGEST_ERROR: Final = 300


def record_restore(step: int) -> None:
    """Call on rank 0 once the state of the framework's `step` is loaded."""
    _record(_RESTORED, step=step, cause=env.get(env.RESTART_CAUSE))


def record_error(step: int, error: Exception, *, follows_restore: bool) -> None:
    """Call on a rank whose training has raised after `step`. `follows_restore`: that step is the restored one."""
    text = summarize(error)
    if device_error_code(text) not in {None, ErrorCode.DEVICE_OOM} or NOT_THE_SCRIPTS_FAULT.search(text):
        return
    if not isinstance(error, OSError) and find_outage_of(error) is None:
        _record(_RAISED, step=step, error=text[:_LONGEST_ERROR], follows_restore=follows_restore)


def find_failure(entries: Sequence[Entry], attempt: int, step: int, cause: str) -> str | None:
    """Return why `attempt` should pass over the state of `step`, if it should. `cause` is its ZRUN_RESTART_CAUSE.

    The previous attempt must have restored that state, and then failed in one of two ways before its first step: with
    an error that the training has never raised otherwise, or with a hang or a lack of memory that is new too.
    """
    fault = _fault_in(cause)
    if fault not in {FaultClass.CRASH, *_WITHOUT_EXCEPTION}:
        return None
    script_errors = [entry for entry in entries if entry["event"] == _RAISED and not entry["follows_restore"]]
    if any(entry["step"] == step for entry in script_errors):
        return None  # the script has raised after this step without any restore too

    previous_attempt = [entry for entry in entries if entry["attempt"] == attempt - 1]
    for entry in previous_attempt:
        if entry["event"] == _RAISED and entry["step"] == step:
            is_known = any(earlier["error"] == entry["error"] for earlier in script_errors)
            return None if is_known else str(entry["error"])

    if fault in _WITHOUT_EXCEPTION and _began_with_restore(fault, step, previous_attempt):
        return cause
    return None


def _began_with_restore(fault: str, step: int, previous_attempt: list[Entry]) -> bool:
    """Whether that attempt restored `step` and took no step, while the one before it had not ended with `fault`."""
    if any(entry["event"] == "stepped" for entry in previous_attempt):
        return False
    restores = (entry for entry in previous_attempt if entry["event"] == _RESTORED and entry["step"] == step)
    return any(_fault_in(restore["cause"]) != fault for restore in restores)


def _fault_in(cause: str) -> str:
    """Return the class of fault, such as `hang`, with which a restart's cause ends, or "" if there was no incident."""
    return cause.partition(": ")[2] if cause.startswith("incident") else ""


def _record(event: str, **fields: Any) -> None:
    """Wait for the write only while the storage answers, because an error may not be reported yet."""
    tracker = hooks.current()
    if tracker is None:
        return

    def write() -> None:
        with tracker.paused():
            tracker.ledger.append(event, **fields)

    with suppress(RuntimeError), closing(StorageThread()) as storage:  # the error may be that no thread can start
        storage.post(write)
