"""Says what to do about a failed job when a plain `zrun resume` would not help."""

from typing import Final

from zrun.core.error_codes import ErrorCode
from zrun.core.states import FaultClass
from zrun.machine.job.state import Incident, Job
from zrun.machine.root_cause.classify import short_type

_BUGS: Final = frozenset(
    {"AttributeError", "ImportError", "ModuleNotFoundError", "NameError", "SyntaxError", "TypeError"}
)
"""Exceptions that show a bug without a second attempt."""
_DEVICE_MEMORY: Final = (
    "use less GPU memory (a smaller micro-batch, shorter sequences, activation checkpointing), and check for other "
    "processes on the GPU"
)
_HOST_MEMORY: Final = "give the job more memory, or use less (smaller batches, fewer DataLoader workers)"


def advise(job: Job, incident: Incident, *, recurs: bool) -> str:
    """Return advice that fits the cause, or "". With `recurs`, another attempt is known to fail in the same way."""
    verdict = incident.verdict
    if verdict is None:
        return ""
    failure, stall = verdict.failure, incident.suspected
    where = (failure.where if failure else None) or (stall.where if stall else None)
    at = f" at {where}" if where else ""
    match verdict.fault:
        case FaultClass.OOM:
            advice = _DEVICE_MEMORY if failure is not None and failure.code == ErrorCode.DEVICE_OOM else _HOST_MEMORY
        case FaultClass.DISK:
            return "free some disk space, then run `zrun resume`"
        case FaultClass.SETUP:
            advice = "fix the set-up, which would fail again"
        case FaultClass.HANG if recurs:
            advice = f"fix the hang{at}, or raise watchdog.patience or watchdog.collective if it is only a long pause"
        case FaultClass.CRASH if recurs or (failure is not None and short_type(failure) in _BUGS):
            advice = f"fix the error{at}, which would occur again"
        case _:
            return ""
    newest = max((checkpoint.step for checkpoint in job.checkpoints), default=0)
    return advice + (f"; the checkpoint of step {newest} is kept" if newest else "")
