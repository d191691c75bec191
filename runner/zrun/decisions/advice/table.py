"""Chooses the advice for a failed job."""

from typing import Final

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure
from zrun.core.diagnosis.growth import Resource, advise_on
from zrun.core.states import FaultClass
from zrun.decisions.job.state import Incident
from zrun.decisions.root_cause.classify import short_type
from zrun.decisions.root_cause.formatting import explain_uneven_steps
from zrun.decisions.root_cause.growth import growth_of

_BUGS: Final = frozenset(
    {"AttributeError", "ImportError", "ModuleNotFoundError", "NameError", "SyntaxError", "TypeError"}
)
"""Exceptions that show a bug without a second attempt."""
_DEVICE_MEMORY: Final = (
    "use less GPU memory (a smaller micro-batch, shorter sequences, activation checkpointing), and check for other "
    "processes on the GPU"
)
_STAY_IN_STEP: Final = (
    "give all ranks the same number of batches, and make them call the same collectives in the same order"
)
_HOST_MEMORY: Final = "give the job more memory, or use less (smaller batches, fewer DataLoader workers)"


def _is_outside_training(failure: Failure) -> bool:
    """Return whether a sample has raised in an evaluation, or in a read whose purpose is unknown."""
    read = failure.failed_read
    return failure.sample is not None and (read is None or not read["is_training"])


def advise(incident: Incident, *, recurs: bool) -> str:
    """Return advice that fits the cause, or "". With `recurs`, another attempt is known to fail in the same way."""
    verdict = incident.verdict
    if verdict is None:
        return ""
    if (growth := growth_of(verdict)) is not None:
        return f"{growth.advice()}; if the growth is intended, raise the limit"
    if verdict.failure is not None and verdict.failure.open_files_limit:
        return f"{advise_on(Resource.OPEN_FILES)}, or raise the limit with ulimit -n"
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
        case FaultClass.HANG if recurs and stall is not None and stall.provable:
            advice = _STAY_IN_STEP if stall.kind in {"mismatched", "deadlock"} else f"fix the hang{at}"
        case FaultClass.HANG if recurs:
            advice = f"fix the hang{at}, or raise watchdog.patience or watchdog.collective if it is only a long pause"
        case FaultClass.CRASH if recurs and failure is not None and explain_uneven_steps(failure, incident.failures):
            advice = _STAY_IN_STEP
        case FaultClass.CRASH if recurs and failure is not None and _is_outside_training(failure):
            advice = f"repair the sample, or fix the error{at}; zrun replaces only what it has seen to be training data"
        case FaultClass.CRASH if recurs or (failure is not None and short_type(failure) in _BUGS):
            advice = f"fix the error{at}, which would occur again"
        case _:
            return ""
    return advice
