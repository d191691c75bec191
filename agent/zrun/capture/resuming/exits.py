"""Ends an attempt in the middle of a resume.

The script's objects may be half restored then, and its `finally` blocks might save them over a good checkpoint. So the
rank reports the error and exits, without unwinding the script.

After a *refusal*, the next attempt leaves the resume to the script. After any other error, it tries zrun's state again.
"""

import errno
import os
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

from zrun.capture import refusal
from zrun.capture.refusal import RefusalError
from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.errors import CheckpointError, UnreadableError, message_of
from zrun.core.guard import summarize
from zrun.core.ipc.heartbeat import Flag
from zrun.core.storage import reads
from zrun.restart.script_saves import hooks
from zrun.watch.errors import report
from zrun.watch.process.file_events import FileEvent
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.sigterm import EndedByAgent
from zrun.watch.steps.training import training_of

_RECURRING_OS_ERRORS: Final = (FileNotFoundError, FileExistsError, IsADirectoryError, NotADirectoryError)
"""These errors would recur in the next attempt, so they are no fault of the storage."""


def refuse_resume(rank: RankContext, declined: RefusalError) -> NoReturn:
    """End the attempt, so that the next one leaves the resume to the script."""
    if _is_interrupted(rank):  # the script's signal handler may be the cause
        _exit(rank, EndedByAgent())
    refusal.record(declined)
    error: BaseException = CheckpointError(
        f"zrun does not resume the loop: {declined.reason}", code=ErrorCode.LOOP_REFUSED
    )
    # A job that tolerates no resume risk gets an error from this report, and ends with that error.
    try:
        refusal.report(rank, "zrun does not resume this loop", declined)
    except ResumeRiskError as strict:
        error = strict
    _exit(rank, error)


def fail_resume(rank: RankContext, error: BaseException) -> NoReturn:
    """End the attempt after an error. It is a refusal unless a fault, which may not recur, has caused it."""
    if isinstance(error, RefusalError):
        refuse_resume(rank, error)

    if _may_not_recur(error) or _is_interrupted(rank):
        _exit(rank, error)

    traceback.print_exception(error)
    summary = summarize(error) if isinstance(error, Exception) else type(error).__name__
    refuse_resume(rank, RefusalError(f"the way back to the saved iteration has raised {summary}"))


def check_or_fail(rank: RankContext, check: Callable[[FileEvent], None], event: FileEvent) -> None:
    """Check a file operation of the script, and end the attempt if the storage fails twice.

    The tracker would only warn of that error, and let the operation go ahead unchecked.
    """
    try:
        reads.retry(lambda: check(event))
    except OSError as error:
        if isinstance(error, (*reads.ABSENT, PermissionError)) or error.errno == errno.ENAMETOOLONG:
            raise  # the storage works, and gives the script the same answer
        _exit(rank, UnreadableError(f"{event.name} could not be read: {error}"))


def end_before_resume(rank: RankContext, error: BaseException | None, *, has_begun: bool) -> None:
    """Handle a script that has ended before it came to the saved iteration.

    `has_begun` tells whether the script had finished its set-up and entered the outermost loop. After an error in the
    set-up, this function just returns, so that the error is reported as the script's own.
    """
    has_succeeded = error is None or (isinstance(error, SystemExit) and not error.code)
    if has_begun and error is not None and not has_succeeded:
        fail_resume(rank, error)
    # A script that exits cleanly before the loop would do so again, so refuse the resume. There are two exceptions. A
    # stop or a SIGTERM may have ended it. Or `hooks.refusal` finds a cause that the restart layer handles, such as an
    # output folder that already exists, or a resume option that zrun has added.
    if has_succeeded and not _is_interrupted(rank) and hooks.refusal(error) is None:
        refuse_resume(rank, RefusalError("the script has ended before it came to the loop"))


def _may_not_recur(error: BaseException) -> bool:
    """Whether the error comes from outside the script's code, as from the storage, another rank or the GPU."""
    if isinstance(error, OSError) and not isinstance(error, _RECURRING_OS_ERRORS):
        return True
    if isinstance(error, (CheckpointError, ResumeRiskError, MemoryError, KeyboardInterrupt)):
        return True
    return _is_lost_peer(error) or device_error_code(message_of(error)) is not None


def _is_interrupted(rank: RankContext) -> bool:
    return training_of(rank).stop_handler.requested() or rank.has_flag(Flag.TERM_SEEN)


def _is_lost_peer(error: BaseException) -> bool:
    """Return whether an exchange among the ranks has raised the error, as happens when another rank dies."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    module = str(frames[-1].f_globals.get("__name__")) if frames else ""
    in_exchange = module.startswith(
        ("zrun.watch.rank.tree", "zrun.watch.rank.consensus", "torch.distributed", "torch.nn.parallel")
    )
    return in_exchange and isinstance(error, RuntimeError)


def _exit(rank: RankContext, error: BaseException) -> NoReturn:
    code = report.exit_code_of(error) or 1
    with suppress(Exception):
        if report.is_failure(error):
            report.send_final(rank, error, sys.stdout.flush)
    # A refusal needs no traceback, because `refuse_resume` has already reported its reason.
    if report.is_failure(error) and getattr(error, "code", None) is not ErrorCode.LOOP_REFUSED:
        traceback.print_exception(error)
    os._exit(code)
