"""Builds and sends a rank's error report: the root of the exception chain and its location in the user's code.

The agent decides whether a report counts, which it does if the rank then dies or stalls.

An exception may take minutes to leave the script, so it is reported in stages:

    record_origin        Whoever sees it first notes the time, step and batch on the exception itself.
    send(final=False)    The watcher thread or cleanup.py sends a preliminary report while it unwinds.
    investigate          Once it is certain to end the script, zrun searches for a bad sample.
    send_final           The bootstrap has caught it, and sends the final report.

The functions up to `record_origin` describe an exception, and the rest send reports. Those include the reports of a
normal end and of an error in another thread, and torchrun's error file.
"""

import _thread
import builtins
import contextlib
import itertools
import json
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, Final

import zrun.core
from zrun.core import env
from zrun.core.diagnosis import user_code
from zrun.core.diagnosis.error_codes import NOT_RESTORABLE
from zrun.core.diagnosis.user_code import UserCode
from zrun.core.errors import CheckpointError, ZrunError, message_of
from zrun.core.hooks.patches import Patches
from zrun.core.host.private_files import write_text
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.strings.text import shorten_strings
from zrun.watch.device.memory_history import GpuMemoryHistory
from zrun.watch.errors import failed_writes, outages, own_exit, remote, samples, worker_deaths
from zrun.watch.errors.step_of_error import describe_step
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext, current_rank
from zrun.watch.rank.sigterm import EndedByAgent
from zrun.watch.rank.step_data import StepData

LONGEST_MESSAGE: Final = 4_000
LONGEST_TRACEBACK: Final = 64 << 10
"""In characters. A longer traceback keeps its beginning, which has the root exception, and its end."""


_MAX_REPORT_TRIES: Final = 20
"""How often a report is tried, if signal handlers keep interrupting it."""

# The attributes that zrun sets on an exception.
_RAISED_IN: Final = "_zrun_raised_in"
"""The result of `record_origin`."""
_HANDLED: Final = "_zrun_handled"
"""Set if the script has trained on after the exception."""
_SERIAL: Final = "_zrun_serial"
_serials: Final = itertools.count(1)


_ZRUN_DIRS: Final = tuple(
    user_code.folder(Path(package).parent) for package in (*zrun.core.__path__, str(Path(__file__).parents[1]))
)


def serial_of(error: BaseException) -> int:
    """Identify an exception without keeping it alive. Its id() would not do: the next one often gets that address."""
    key = f"{_SERIAL}_{id(error)}"  # copies of an exception share its attributes
    serial: int = vars(error).setdefault(key, next(_serials))
    return serial


def chain(error: BaseException) -> list[BaseException]:
    """Return the exception chain, root first and `error` last.

    It omits wrappers that only carry a remote traceback, and exceptions from earlier steps in whose except clause the
    script has continued training.
    """
    errors: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and not any(link is seen for seen in errors):
        if errors and remote.carries_text(link):
            break
        errors.append(link)
        if type_name(link) == "bdb.BdbQuit":  # the user ended the script, whatever it was handling
            break

        if sys.version_info >= (3, 11) and isinstance(link, builtins.BaseExceptionGroup):
            link = link.exceptions[0]
        else:
            context = None if link.__suppress_context__ else link.__context__
            link = link.__cause__ or (None if getattr(context, _HANDLED, False) else context)
    return errors[::-1]


def _frames(trace: TracebackType | None) -> Iterator[tuple[str, int]]:
    while trace is not None:
        yield trace.tb_frame.f_code.co_filename, trace.tb_lineno
        trace = trace.tb_next


def where(errors: list[BaseException]) -> str | None:
    """Return file:line of the innermost user frame of the first exception that has one, or else of a non-zrun frame."""
    for error in errors:
        frames = [*_frames(error.__traceback__), *_remote_frames(error)]
        if isinstance(error, SyntaxError) and error.filename:
            frames.append((error.filename, error.lineno or 0))
        if location := user_line(frames):
            return location
    non_zrun_frames = [frame for frame in _frames(errors[0].__traceback__) if not frame[0].startswith(_ZRUN_DIRS)]
    return _format_location(non_zrun_frames[-1]) if non_zrun_frames else None


def user_line(frames: list[tuple[str, int]]) -> str | None:
    """Return file:line of the innermost user frame. `frames` are ordered outermost first."""
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    users = UserCode((user_code.folder(Path(script).parent),) if script else (), _ZRUN_DIRS)
    frame = users.innermost(frames)
    return None if frame is None else _format_location(frame)


def _from_worker(error: BaseException) -> remote.RemoteFailure | None:
    """Extract the error that torch re-raised from another process.

    Its type may differ from that of `error`, because some types cannot be constructed from a message alone.
    """
    return remote.parse(message_of(error)) if error.args else None


def _remote_frames(error: BaseException) -> list[tuple[str, int]]:
    if error.__cause__ is not None and remote.carries_text(error.__cause__):
        return remote.frames_in(message_of(error.__cause__))
    failure = _from_worker(error)
    return failure.frames if failure else []


def _format_location(place: tuple[str, int]) -> str:
    try:
        return user_code.format_location(place, Path.cwd())
    except OSError:  # the working directory was removed
        return f"{place[0]}:{place[1]}"


def type_name(error: BaseException) -> str:
    kind = type(error)
    return (
        kind.__qualname__ if kind.__module__ in {"builtins", "__main__"} else f"{kind.__module__}.{kind.__qualname__}"
    )


def exit_code_of(error: BaseException) -> int:
    """Return Python's exit code for an uncaught `error`."""
    if isinstance(error, SystemExit):
        if error.code is None:
            return 0
        return error.code & 0xFF if isinstance(error.code, int) else 1
    return 130 if isinstance(error, KeyboardInterrupt) else 1


def describe(error: BaseException) -> dict[str, Any]:
    """Return the fields of an error report. `exception` is None for a plain SystemExit."""
    errors = chain(error)
    root = errors[0]
    trace = "".join(traceback.format_exception(error))

    worker_failure = _from_worker(root)
    name, message = (
        (worker_failure.exception, worker_failure.message) if worker_failure else (type_name(root), message_of(root))
    )
    if isinstance(root, SystemExit) and isinstance(root.code, int):
        message = ""
    if isinstance(root, ZrunError) and root.hint and root.code not in NOT_RESTORABLE:  # the verdict has their hint
        message = f"{message} ({root.hint})"

    return {
        "exception": None if isinstance(root, SystemExit) else name,
        "message": shorten_strings(message.lstrip(), LONGEST_MESSAGE) or None,
        "where": where(errors),
        "traceback": shorten_strings(trace, LONGEST_TRACEBACK),
        "exit_code": exit_code_of(error),
        "outage": outages.find_outage(errors),
        **failed_writes.describe(errors),
        **_error_details(root),
        **samples.describe(errors),
    }


def _error_details(error: BaseException) -> dict[str, Any]:
    if isinstance(error, CheckpointError):
        return {"code": error.code, "failed_ranks": error.failed_ranks, "changed_keys": error.changed_keys}
    return {"code": error.code} if isinstance(error, ZrunError) else {}


def _describe_safely(error: BaseException) -> dict[str, Any]:
    """Like `describe`, with a minimal fallback if memory is exhausted or the exception's own code fails."""
    try:
        fields = describe(error)
    except Exception as second:
        fields = {
            "exception": type_name(error),
            "message": f"<{type_name(second)} while formatting the exception>",
            "where": None,
            "traceback": None,
            "exit_code": exit_code_of(error),
        }
    return fields | _describe_dead_worker(chain(error), fields["traceback"] or "")


def _describe_dead_worker(errors: list[BaseException], trace: str) -> dict[str, Any]:
    """If a loader's worker has died, return the fields that replace those of the place at which the rank noticed it."""
    death = worker_deaths.describe_death(errors)
    if not death:
        return {}

    findings = worker_deaths.findings_of(errors)
    if findings.frames:
        trace = "\n".join(["Traceback (most recent call last):", *findings.frames])
    if death not in trace:
        trace += f"\nRuntimeError: {death}\n"
    fields = {"exception": "RuntimeError", "message": death, "traceback": trace, "where": user_line(findings.places)}
    # These fields describe what the rank was doing, and not the worker. They are reset to None.
    unrelated = ["outage", "step_data", "data", "epoch"]
    if not findings.keeps_batch:
        unrelated.append("batch")
    return {**fields, **dict.fromkeys(unrelated), "in_worker": True}


def is_failure(error: BaseException) -> bool:
    """Return whether `error` is a fault, and not an exit with code 0, a deliberate exit or an end by the agent."""
    return exit_code_of(error) != 0 and not isinstance(chain(error)[0], EndedByAgent) and not is_own_exit(error)


def is_own_exit(error: BaseException) -> bool:
    """Whether this is a deliberate exit of a command such as `zrun python tool.py`, whose status is passed on."""
    rank = current_rank()
    if not rank.passes_status or any(isinstance(link, EndedByAgent) for link in chain(error)):
        return False
    has_stepped = rank.heartbeat is not None and rank.heartbeat.completed() > 0
    return own_exit.is_chosen(chain(error), exit_code_of(error), has_stepped=has_stepped)


def has_origin(error: BaseException) -> bool:
    return hasattr(chain(error)[0], _RAISED_IN)


def record_origin(rank: RankContext, error: BaseException) -> dict[str, Any]:
    """Return the phase, step, batch, collective and time at which `error` was first seen.

    The result is kept on the root of the chain, so the phases that cleanup code enters do not change it.

    A script may also train on inside an `except` clause, so that an old exception is the context of each later one. If
    the root was seen in another step, it is therefore marked as handled, and `chain` ends before it.
    """
    heartbeat = rank.heartbeat
    current_step = heartbeat.step() if heartbeat else None
    root = chain(error)[0]

    cached: dict[str, Any] | None = getattr(root, _RAISED_IN, None)
    if cached is not None and cached["reached"] == current_step:
        return cached
    if cached is not None and root is not error and not getattr(root, _HANDLED, False):
        setattr(root, _HANDLED, True)
        return record_origin(rank, error)

    phase, custom_phase = rank.phase()
    origin = {
        "at": time.time(),
        "phase": custom_phase or phase.label,
        **describe_step(rank),
        "reached": current_step,
        "batch": heartbeat.batch() if heartbeat else None,
        "collective": heartbeat.collective() if heartbeat else None,
        "device_step": rank.device_steps.finished if rank.device_steps else None,
        "boundary": rank.boundary,
        "data": rank.part(StepData).contents(),
        "epoch": rank.part(StepData).epoch_place(),
    }
    try:
        setattr(root, _RAISED_IN, origin)
    except Exception:  # noqa: S110 - a user's exception class may reject attributes
        pass
    return origin


def send(rank: RankContext, error: BaseException, *, final: bool) -> None:
    """Send an error report: `final` once the exception has left the script, and preliminary while it unwinds."""
    rank.reported_error = serial_of(error)
    rank.over = rank.over or final
    if rank.notes is None:
        return
    fields = {**record_origin(rank, error), **_describe_safely(error)}
    rank.note(
        RankEventKind.ERROR_REPORT, **fields, measurements=rank.part(GpuMemoryHistory).measurements(), final=final
    )
    if final:
        rank.raise_flag(Flag.ERROR_REPORT)


def send_finished(rank: RankContext, status: int) -> None:
    """Report that the script has ended as it meant to. Interpreter shutdown has a separate timeout."""
    rank.over = True
    completed_steps = rank.heartbeat.completed() if rank.heartbeat is not None else 0
    if rank.heartbeat is not None and completed_steps and not rank.has_flag(Flag.USES_SESSION):
        rank.heartbeat.begin_step(completed_steps, None)  # the step announced as next never started
    rank.enter_phase(Phase.DONE)
    rank.raise_flag(Flag.FINISHED)
    # Withdraw a preliminary report. The watcher may have seen the exception that an argument parser was handling.
    if status and rank.reported_error:
        rank.note(RankEventKind.HANDLED)
    rank.note(RankEventKind.FINISHED, exit_code=status)


def investigate(rank: RankContext, error: BaseException) -> None:
    """Search for the bad sample behind an error that is known to end the script, and add it to the report."""
    if samples.has_postponed(errors := chain(error)):
        send(rank, error, final=False)  # the search may be slow, or may crash
        samples.investigate(errors)
        send(rank, error, final=False)


def retry_if_interrupted(callback: Callable[[], None]) -> None:
    """Run the reporting callback, and retry if a signal handler raises."""
    for earlier_tries in range(_MAX_REPORT_TRIES):
        with contextlib.suppress(Exception):
            if earlier_tries:  # cancel the script's timer, whose handler may keep raising
                signal.setitimer(signal.ITIMER_REAL, 0)
            callback()
            return


def send_final(rank: RankContext, error: BaseException, before: Callable[[], None]) -> None:
    """Run `before`, then send the final error report, both on a separate thread.

    A signal handler can raise anywhere in the main thread: torch's for a dead DataLoader worker, an alarm or Ctrl-C.
    """
    rank.over = True
    retry_if_interrupted(lambda: investigate(rank, error))  # on this thread, to which the dataset may be bound

    # The lock is never released, so only the first call of `write_once` writes.
    begun = threading.Lock()
    done = threading.Event()

    def write_once() -> None:
        if begun.acquire(blocking=False):
            try:
                before()
                send(rank, error, final=True)
            finally:
                done.set()

    def write_on_thread() -> None:
        try:
            if not begun.locked():  # a Thread whose start() is interrupted may end without having run
                _thread.start_new_thread(write_once, ())
            done.wait()
        except Exception as second:
            if "start new thread" not in message_of(second):
                raise

    retry_if_interrupted(write_on_thread)
    write_once()  # in case no thread could be started


def write_error_file(error: BaseException) -> None:
    """Write the error file of torch's `@record`, unless the script has already written it."""
    path = env.get("TORCHELASTIC_ERROR_FILE")
    if not path or isinstance(error, SystemExit) or Path(path).exists():
        return
    callstack = "".join(traceback.format_exception(error))
    extra = {"py_callstack": callstack, "timestamp": str(int(time.time()))}
    try:
        write_text(
            Path(path),
            json.dumps({"message": {"message": f"{type(error).__name__}: {error}", "extraInfo": extra}}),
        )
    except Exception:  # noqa: S110 - a full disk or a broken __str__ must not hide the error itself, printed next
        pass


def install_thread_hook(patches: Patches, rank: RankContext) -> None:
    """Report an uncaught exception in one of the script's threads, which is the root cause if the process then dies."""

    @Guard("thread error reporting", rank.warn).wrap
    def report(error: BaseException, name: str) -> None:
        fields = record_origin(rank, error) | _describe_safely(error)
        rank.note(RankEventKind.THREAD_ENDED, **fields, thread=name)

    def excepthook(original: Callable[[threading.ExceptHookArgs], object], ended: threading.ExceptHookArgs) -> None:
        if ended.exc_value is not None and not isinstance(ended.exc_value, SystemExit) and not rank.child:
            report(ended.exc_value, ended.thread.name if ended.thread is not None else "")
        original(ended)

    patches.around("excepthook", excepthook)
