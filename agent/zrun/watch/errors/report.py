"""Tells the agent how a rank's script has ended, above all by which exception.

The agent decides whether a report counts, which it does if the rank then dies or stalls.

An exception may take minutes to leave the script, so it is reported in stages:

    record_origin        Whoever sees it first notes the time, step and batch on the exception itself.
    send(final=False)    The watcher thread or cleanup.py sends a preliminary report while it unwinds.
    search_bad_sample    Once it is certain to end the script, zrun looks for a sample that has caused it.
    send_final           The bootstrap has caught it, and sends the final report.
"""

import builtins
import itertools
import json
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.diagnosis.measurements import Measurements, Updates
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.host.private_files import write_text
from zrun.core.host.warning_signals import WARNINGS
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.lazy_imports import FAILURE_NOTE
from zrun.watch.device.gpu_count import count_after_error
from zrun.watch.device.memory_history import GpuMemoryHistory
from zrun.watch.errors import exit_condition, own_exit, remote, samples
from zrun.watch.errors.description import describe_chain, describe_dead_worker, type_name
from zrun.watch.errors.interruptions import UninterruptedCall, retry_if_interrupted
from zrun.watch.errors.script_imports import ScriptImports
from zrun.watch.errors.step_of_error import describe_step
from zrun.watch.rank.context import RankContext, current_rank
from zrun.watch.rank.loader_passes import LoaderPasses
from zrun.watch.rank.script_handlers import scripts_handler
from zrun.watch.rank.sigterm import EndedByAgent
from zrun.watch.rank.since_save import SinceSave
from zrun.watch.rank.step_data import StepData

# The attributes that zrun sets on an exception.
_RAISED_IN: Final = "_zrun_raised_in"
"""The result of `record_origin`."""
_HANDLED: Final = "_zrun_handled"
"""Set if the script has trained on after the exception."""
_SERIAL: Final = "_zrun_serial"
_serials: Final = itertools.count(1)


# Reading an exception


def exception_chain(error: BaseException) -> list[BaseException]:
    """Return the exception chain, root first and `error` last.

    It omits wrappers that only carry a remote traceback, and exceptions from earlier steps in whose except clause the
    script has continued training.
    """
    errors: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and not any(link is seen for seen in errors):  # a chain may have a cycle
        if errors and remote.carries_text(link):
            break
        errors.append(link)
        if type_name(link) == "bdb.BdbQuit":  # the user ended the script, whatever it was handling
            break
        link = _cause_of(link)
    return errors[::-1]


def _cause_of(error: BaseException) -> BaseException | None:
    if sys.version_info >= (3, 11) and isinstance(error, builtins.BaseExceptionGroup):
        return error.exceptions[0]  # a chain cannot branch, so the first exception stands for the group
    if error.__cause__:
        return None if _only_shows_lazy_import(error.__cause__) else error.__cause__
    if error.__suppress_context__ or getattr(error.__context__, _HANDLED, False):
        return None
    return error.__context__


def _only_shows_lazy_import(cause: BaseException) -> bool:
    return type(cause) is ImportError and isinstance(cause.msg, str) and bool(FAILURE_NOTE.fullmatch(cause.msg))


def serial_of(error: BaseException) -> int:
    """Identify an exception without keeping it alive. Its id() would not do: the next one often gets that address."""
    key = f"{_SERIAL}_{id(error)}"  # copies of an exception share its attributes
    serial: int = vars(error).setdefault(key, next(_serials))
    return serial


def exit_code_of(error: BaseException) -> int:
    """Return Python's exit code for an uncaught `error`."""
    if isinstance(error, SystemExit):
        if error.code is None:
            return 0
        return error.code & 0xFF if isinstance(error.code, int) else 1
    return 130 if isinstance(error, KeyboardInterrupt) else 1  # 130 is 128 + SIGINT


def is_failure(error: BaseException) -> bool:
    """Return whether `error` is a fault, and not an exit with code 0, a deliberate exit or an end by the agent."""
    return (
        exit_code_of(error) != 0 and not isinstance(exception_chain(error)[0], EndedByAgent) and not is_own_exit(error)
    )


def is_own_exit(error: BaseException) -> bool:
    """Whether this is a deliberate exit of a command such as `zrun python tool.py`, whose status is passed on."""
    rank = current_rank()
    if not rank.passes_status or any(isinstance(link, EndedByAgent) for link in exception_chain(error)):
        return False
    has_stepped = rank.heartbeat is not None and rank.heartbeat.completed_step() > 0
    return own_exit.is_chosen(exception_chain(error), exit_code_of(error), has_stepped=has_stepped)


def describe(error: BaseException) -> dict[str, Any]:
    """Return the fields of an error report."""
    return describe_chain(exception_chain(error), exit_code_of(error))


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
    return fields | describe_dead_worker(exception_chain(error), fields["traceback"] or "")


# The stages of its report


def record_origin(rank: RankContext, error: BaseException) -> dict[str, Any]:
    """Return the phase, step, batch, collective and time at which `error` was first seen.

    The result is kept on the root of the chain, so the phases that cleanup code enters do not change it.
    """
    heartbeat = rank.heartbeat
    current_step = heartbeat.step() if heartbeat else None
    root = exception_chain(error)[0]

    recorded: dict[str, Any] | None = getattr(root, _RAISED_IN, None)
    if recorded is not None:
        if recorded["reached"] == current_step:
            return recorded
        # The root is from another step. So the script has trained on inside its `except` clause, which makes it the
        # context of every later exception. Cut it off the chain, and begin again.
        if root is not error and not getattr(root, _HANDLED, False):
            setattr(root, _HANDLED, True)
            return record_origin(rank, error)

    phase, custom_phase = rank.phase()
    origin: dict[str, Any] = {
        "at": time.time(),
        "phase": custom_phase or phase.label,
        "reached": current_step,
        "batch": heartbeat.batch() if heartbeat else None,
        "collective": heartbeat.current_collective_name() if heartbeat else None,
        "device_step": rank.device_steps.last_finished_step if rank.device_steps else None,
        "boundary": rank.last_savable_step,  # the last step after which zrun could have saved
    }
    # The error must be reported even if it lies in the code that knows these details.
    with Guard("the description of an error's step", rank.warn):
        origin |= describe_step(rank)
        origin["is_after_update"] = rank.part(StepData).is_after_update(current_step)
        origin["data"] = rank.part(StepData).describe_batch()
        origin["epoch"] = rank.part(StepData).epoch_place()
        origin["idle_after_step"] = rank.part(SinceSave).idle_after_step(root)
    try:
        setattr(root, _RAISED_IN, origin)
    except Exception:  # noqa: S110 - a user's exception class may reject attributes
        pass
    return origin


def has_origin(error: BaseException) -> bool:
    return hasattr(exception_chain(error)[0], _RAISED_IN)


def collective_at_origin(error: BaseException) -> str | None:
    collective: str | None = getattr(exception_chain(error)[0], _RAISED_IN, {}).get("collective")
    return collective


def send(rank: RankContext, error: BaseException, *, final: bool) -> None:
    """Send an error report: `final` once the exception has left the script, and preliminary while it unwinds."""
    rank.reported_error_serial = serial_of(error)
    rank.has_script_ended = rank.has_script_ended or final
    if rank.event_writer is None:
        return
    fields = {**record_origin(rank, error), **_describe_safely(error)}
    measurements = _gather_evidence(rank, exception_chain(error)[0])
    with Guard("the measurement of the GPU after an error", rank.warn):
        measurements |= rank.part(GpuMemoryHistory).measurements()
        measurements |= count_after_error(fields["message"] or "")
    rank.note(RankEventKind.ERROR_REPORT, **fields, measurements=measurements, final=final)
    if final:
        rank.raise_flag(Flag.ERROR_REPORT)


def search_bad_sample(rank: RankContext, error: BaseException) -> None:
    """Search for the bad sample behind an error that is known to end the script, and add it to the report."""
    # A failed read only attaches the search to its exception, because the script might yet have handled that.
    if samples.has_postponed(errors := exception_chain(error)):
        send(rank, error, final=False)  # the search may be slow, or may crash
        samples.run_deferred_tasks(errors)
        send(rank, error, final=False)


def send_final(rank: RankContext, error: BaseException, before: Callable[[], None]) -> None:
    """Run `before`, then send the final error report, both out of the reach of signal handlers."""
    rank.has_script_ended = True
    retry_if_interrupted(lambda: search_bad_sample(rank, error))  # on this thread, to which the dataset may be bound

    def write() -> None:
        before()
        send(rank, error, final=True)

    UninterruptedCall(write).run()


# Other reports


def send_evidence(rank: RankContext, ending: BaseException | None = None) -> None:
    """Report what may explain why this rank stalls or ends early. `ending` is its SystemExit, if any."""
    needs_explanation = rank.world_size > 1 or (ending is not None and exit_code_of(ending) != 0)
    if not needs_explanation or rank.is_forked_child:
        return
    evidence = _gather_evidence(rank, ending)
    if rank.heartbeat is not None and not rank.has_script_ended and rank.world_size > 1:
        evidence["updates"] = Updates(step=rank.heartbeat.step(), count=rank.update_count)
    if evidence:
        rank.note(RankEventKind.EVIDENCE, measurements=evidence)


def _gather_evidence(rank: RankContext, error: BaseException | None) -> Measurements:
    evidence = Measurements()
    with Guard("the evidence for a verdict", rank.warn):
        if rank.world_size > 1 and (passes := rank.part(LoaderPasses).describe()):
            evidence["loader_passes"] = passes
        if condition := exit_condition.describe(error):
            evidence["exit_condition"] = condition
        if failed_import := rank.part(ScriptImports).find_death(error):
            evidence["failed_import"] = failed_import
    return evidence


def send_finished(rank: RankContext, status: int) -> None:
    """Report that the script has ended as it meant to. Interpreter shutdown has a separate timeout."""
    rank.has_script_ended = True
    send_evidence(rank)
    completed_steps = rank.heartbeat.completed_step() if rank.heartbeat is not None else 0
    if rank.heartbeat is not None and completed_steps and not rank.has_flag(Flag.USES_SESSION):
        rank.heartbeat.begin_step(completed_steps, None)  # the step announced as next never started
    rank.enter_phase(Phase.DONE)
    rank.raise_flag(Flag.FINISHED)
    # Withdraw a preliminary report. The watcher may have seen the exception that an argument parser was handling.
    if status and rank.reported_error_serial:
        rank.note(RankEventKind.HANDLED)
    handles_signals = any(map(scripts_handler, (signal.SIGTERM, *WARNINGS)))
    rank.note(RankEventKind.FINISHED, exit_code=status, handles_signals=handles_signals)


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
        if ended.exc_value is not None and not isinstance(ended.exc_value, SystemExit) and not rank.is_forked_child:
            report(ended.exc_value, ended.thread.name if ended.thread is not None else "")
        original(ended)

    patches.around("excepthook", excepthook)
