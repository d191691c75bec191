"""Lets a restart fall back on the framework's checkpoint if the training fails right after zrun's own restore.

Say that attempt 2 restores zrun's state of step 40, and raises before it has completed step 41. That state may be the
cause, and restoring it again would fail again. So attempt 2 calls `record_restore` and `record_error`, and in attempt 3
`find_failure` advises to skip the state. Only that one attempt skips it, because it may be intact after all.

A fault does not count if it says nothing about the state: a kill, an error of the machine, or an error that the
training has also had without a restore.
"""

from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.guard import summarize
from zrun.core.host.storage_thread import StorageThread
from zrun.core.states import FaultClass
from zrun.formats.script_saves.ledger import Entry
from zrun.restart.script_saves import hooks
from zrun.restart.script_saves.options.trial import NOT_THE_SCRIPTS_FAULT
from zrun.watch.errors.outages import find_outage_of

_RESTORED: Final = "state-restored"
_RAISED: Final = "training-raised"
"""The two names above are events in the ledger, which later attempts get as `entries`."""
_WITHOUT_EXCEPTION: Final = (FaultClass.HANG, FaultClass.OOM)
_LONGEST_ERROR: Final = 300


def record_restore(step: int) -> None:
    """Call on rank 0 once the state of the framework's `step` is loaded."""
    _record(_RESTORED, step=step, cause=env.get(env.RESTART_CAUSE))


def record_error(step: int, error: Exception, *, follows_restore: bool) -> None:
    """Call on a rank whose training has raised, with its last completed `step`.

    `follows_restore` says that zrun has restored that step, so that no step has succeeded since.
    """
    text = summarize(error)
    # A device's error says nothing about the state, except for a lack of memory, which a restore can cause.
    if device_error_code(text) not in {None, ErrorCode.DEVICE_OOM}:
        return
    # Neither does an error of the network, the storage or an outside service.
    if NOT_THE_SCRIPTS_FAULT.search(text) or isinstance(error, OSError) or find_outage_of(error) is not None:
        return
    _record(_RAISED, step=step, error=text[:_LONGEST_ERROR], follows_restore=follows_restore)


def find_failure(entries: Sequence[Entry], attempt: int, step: int, cause: str) -> str | None:
    """Return why `attempt` should pass over the state of `step`, if it should. `cause` is its ZRUN_RESTART_CAUSE.

    The previous attempt must have restored that state, and then failed in one of two ways before its first step: with
    an error that the training has never raised otherwise, or with a hang or a lack of memory that is new too.
    """
    fault = _fault_in(cause)
    if fault not in {FaultClass.CRASH, *_WITHOUT_EXCEPTION}:
        return None  # such as a lost node or a preemption, which no state can cause
    # These errors did not directly follow a restore, so they are the script's own.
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
    """Whether this hang or lack of memory first appeared right after the previous attempt had restored `step`."""
    if any(entry["event"] == "stepped" for entry in previous_attempt):
        return False  # the training got under way after the restore
    restores = (entry for entry in previous_attempt if entry["event"] == _RESTORED and entry["step"] == step)
    # A restore's `cause` says how the attempt before it had ended. The same fault there predates the restore.
    return any(_fault_in(restore["cause"]) != fault for restore in restores)


def _fault_in(cause: str) -> str:
    """Return the class of fault in a restart's cause: `hang` for `incident 3: hang`, or "" without an incident."""
    return cause.partition(": ")[2] if cause.startswith("incident") else ""


def _record(event: str, **fields: Any) -> None:
    """Append an event to the ledger.

    A thread does the write, and `post` waits for it only briefly. Otherwise stalled storage would keep a failing rank
    from reporting its error.
    """
    tracker = hooks.current()
    if tracker is None:
        return

    def write() -> None:
        with tracker.paused():  # so that this write does not count as one of the script's
            tracker.ledger.append(event, **fields)

    # RuntimeError means that no thread can be started, which may be the very reason why the training has failed.
    with suppress(RuntimeError), closing(StorageThread()) as storage:
        storage.post(write)
