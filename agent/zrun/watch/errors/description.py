"""Turns an exception into the fields of an error report: its type, message, location and probable cause.

`errors` is always a chain of exceptions. Its first is the *root*, from which the others were raised, and which the
report names.
"""

import traceback
from typing import Any, Final

from zrun.core.diagnosis.error_codes import NOT_RESTORABLE
from zrun.core.errors import CheckpointError, ZrunError, message_of
from zrun.core.strings.text import shorten_strings
from zrun.watch.errors import failed_writes, outages, own_errors, remote, samples, worker_deaths
from zrun.watch.errors.locations import user_line, where

LONGEST_MESSAGE: Final = 4_000
LONGEST_TRACEBACK: Final = 64 << 10
"""In characters. A longer traceback keeps its beginning, which has the root exception, and its end."""


def describe_chain(errors: list[BaseException], exit_code: int) -> dict[str, Any]:
    """Return the fields of an error report. `exception` is None for a plain SystemExit."""
    root = errors[0]
    trace = "".join(traceback.format_exception(errors[-1]))

    # torch raises a loader worker's error again in the rank, perhaps as another type. Name the original.
    if worker_failure := remote.reraised_failure(root):
        name = worker_failure.exception
        message = worker_failure.message
    else:
        name = type_name(root)
        message = message_of(root)
    if isinstance(root, SystemExit) and isinstance(root.code, int):
        message = ""  # for `sys.exit(3)`, it would only repeat the exit code
    # Append zrun's hint, except for a checkpoint that cannot be restored: there the job's verdict gives it.
    if isinstance(root, ZrunError) and root.hint and root.code not in NOT_RESTORABLE:
        message = f"{message} ({root.hint})"

    return {
        "exception": None if isinstance(root, SystemExit) else name,
        "message": shorten_strings(message.lstrip(), LONGEST_MESSAGE) or None,
        "where": where(errors),
        "traceback": shorten_strings(trace, LONGEST_TRACEBACK),
        "exit_code": exit_code,
        "outage": outages.find_outage(errors),
        "own_error": own_errors.describe(errors),
        **failed_writes.describe(errors),
        **_error_details(root),
        **samples.describe(errors),
    }


def _error_details(error: BaseException) -> dict[str, Any]:
    if isinstance(error, CheckpointError):
        return {"code": error.code, "failed_ranks": error.failed_ranks, "changed_keys": error.changed_keys}
    return {"code": error.code, "conflict": error.conflict} if isinstance(error, ZrunError) else {}


def describe_dead_worker(errors: list[BaseException], trace: str) -> dict[str, Any]:
    """If a loader's worker has died, return the fields that replace those of the place at which the rank noticed it."""
    death = worker_deaths.describe_death(errors)
    if not death:
        return {}

    findings = worker_deaths.findings_of(errors)
    if findings.frames:
        trace = "\n".join(["Traceback (most recent call last):", *findings.frames])
    if death not in trace:
        trace += f"\nRuntimeError: {death}\n"
    fields = {
        "exception": "RuntimeError",
        "message": death,
        "traceback": trace,
        "where": user_line(findings.frame_locations),
    }
    # These fields describe what the rank was doing, and not the worker. They are reset to None.
    unrelated = ["outage", "own_error", "step_data", "data", "epoch"]
    if not findings.keeps_batch:  # the worker may have been reading ahead, in another batch than the rank's
        unrelated.append("batch")
    return {**fields, **dict.fromkeys(unrelated), "in_worker": True}


def type_name(error: BaseException) -> str:
    kind = type(error)
    return (
        kind.__qualname__ if kind.__module__ in {"builtins", "__main__"} else f"{kind.__module__}.{kind.__qualname__}"
    )
