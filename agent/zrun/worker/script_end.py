"""Reports how the script has ended, and prints an uncaught exception as Python would.

    the script                                          the agent is told
    returns, exits with 0, or chooses its own status    that the rank has finished
    raises, or exits in any other way                   the error
    is ended by the agent                               nothing

Only a command such as `zrun python tool.py` may choose its status, which zrun then passes on. In the first two cases,
zrun may have an error of its own to report instead; see `_find_zruns_error`.
"""

import contextlib
import signal
import sys
import threading
import traceback
from functools import partial
from typing import Final

from zrun.core.guard import Guard
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.errors import hook_frames
from zrun.watch.errors import report as errors_report
from zrun.watch.errors.interruptions import retry_if_interrupted
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.metrics import recorder_of
from zrun.watch.rank.script_handlers import scripts_handler
from zrun.watch.rank.script_kinds import script_kinds_of
from zrun.watch.script_hooks import script_hooks_of
from zrun.worker.command.host import Host
from zrun.worker.script import without_our_frames
from zrun.worker.startup import (
    open_files,
)

_QUICK_FLUSH_S: Final = 0.1
_SLOW_FLUSH_S: Final = 1.0


class ExitFlags:
    """An exit handler that tells the agent how far the exit has come. Register it when the script has ended."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        # zrun's own exit handler ignores the signal, so look now.
        is_ignored = signal.getsignal(signal.SIGTERM) is signal.SIG_IGN
        self._survives_sigterm = is_ignored or scripts_handler(signal.SIGTERM) is not None

    def __call__(self) -> None:
        # Python joins the script's threads, and then runs the newest exit handler first.
        self._rank.raise_flag(Flag.THREADS_JOINED)

    def __del__(self) -> None:
        # Python releases the handlers once all have run, also those that a standby's imports registered before zrun's.
        if not self._rank.is_forked_child and not self._survives_sigterm and not open_files.may_be_incomplete():
            self._rank.raise_flag(Flag.EXIT_HANDLERS_DONE)
            if self._rank.event_writer is not None:
                self._rank.event_writer.wake_agent()  # a restart may be waiting for nothing but this flag


def report_finished(rank: RankContext, error: BaseException | None = None) -> None:
    """`error` is the exception of `sys.exit`, if the script has ended that way."""
    status = 0 if error is None else errors_report.exit_code_of(error)
    rank.has_script_ended = True  # later exceptions, as in exit handlers, are not reported
    script_kinds_of(rank).warn()  # of job fields that have no effect on this kind of script
    errors_report.send_finished(rank, status)
    if not status:
        script_hooks_of(rank).report_success(error)


def handle_uncaught(rank: RankContext, host: Host, error: BaseException) -> BaseException | None:
    """Report `error` and print it as Python would. Return the exception that ends the process.

    `error` may also be the SystemExit of `sys.exit`. `host` knows whether the script has run a launcher, like torchrun.
    """
    zruns_error = _find_zruns_error(rank, host, error)
    if zruns_error:
        # `_report_exit` removes zrun's frames only from the error that it gets, but the script's is the one printed.
        error.__traceback__ = without_our_frames(error)
    retry_if_interrupted(partial(_report_exit, rank, zruns_error or error))

    if isinstance(error, SystemExit):
        # If zrun has reported an error, the process must fail even after `sys.exit(0)`.
        return SystemExit(error.code or 1) if zruns_error else error

    try:
        sys.excepthook(type(error), error, error.__traceback__)
        if sys.version_info < (3, 11):  # its tracebacks omit notes, which hold the hints of zrun's errors
            sys.stderr.writelines(f"{note}\n" for note in getattr(error, "__notes__", ()))
    except Exception:  # the user's excepthook failed: print both errors, as Python does
        traceback.print_exc()
        traceback.print_exception(error)

    if isinstance(error, KeyboardInterrupt):
        sys.excepthook = lambda *_: None  # it has been printed
        return KeyboardInterrupt()
    return SystemExit(1)


def _has_finished(error: BaseException) -> bool:
    return errors_report.exit_code_of(error) == 0 or errors_report.is_own_exit(error)


def _find_zruns_error(rank: RankContext, host: Host, error: BaseException) -> BaseException | None:
    """Return the error to report in place of the script's outcome, if any.

    A restarted script may decline to train, for example because its output folder exists. `replace_error` then returns
    an error that has zrun remove the obstacle and start the script again.
    """
    if _has_finished(error):
        return script_hooks_of(rank).find_replacement(error)
    if errors_report.is_failure(error):
        # The host has an error for a command that has failed after it ran a launcher, and so must not be restarted.
        return host.failure() or script_hooks_of(rank).find_replacement(error)
    return None  # the agent has ended the rank


def _report_exit(rank: RankContext, error: BaseException) -> None:
    # Hide zrun's frames from the tracebacks: those that started the script, and those of its hooks in libraries.
    error.__traceback__ = without_our_frames(error)
    for chained_error in errors_report.exception_chain(error):
        hook_frames.remove_from(chained_error)
    if _has_finished(error):
        errors_report.send_evidence(rank, error)
        report_finished(rank, error)
    elif errors_report.is_failure(error) and not rank.is_forked_child:  # a fork's failure is not the rank's
        script_hooks_of(rank).report_error(error)
        errors_report.send_final(rank, error, partial(_flush_files, rank, error))
        errors_report.write_error_file(error)


def _flush_files(rank: RankContext, error: BaseException) -> None:
    """Flush the script's files before the final error report, which makes the agent end the attempt.

    If flushing is slow, send a preliminary report and mark it as fatal, so that other ranks do not wait for the disk.
    """
    if rank.heartbeat is None:
        return  # there is no agent, and Python flushes them at exit
    rank.has_script_ended = True
    with Guard("recording metrics", rank.warn):
        recorder_of(rank).flush()
    # Memory may have run out, or the script's signal handler may raise. The report must still be sent.
    with contextlib.suppress(Exception):
        flush = _start_flush()
        flush.join(_QUICK_FLUSH_S)
        if flush.is_alive():
            errors_report.send(rank, error, final=False)
            rank.note(RankEventKind.LEAVING)  # marks that report as fatal
            flush.join(_SLOW_FLUSH_S)


def _start_flush() -> threading.Thread:
    """Flush on a new thread, because a file system may not respond. Raises RuntimeError at the thread limit."""
    thread = threading.Thread(target=open_files.flush_all, name="zrun-open-files", daemon=True)
    thread.start()
    return thread
