"""Determines, from another thread, whether an exception that is still unwinding is certain to end the script.

The outermost frame of its traceback is the one whose handler is running. Each frame from there to the script's caller
is analyzed by bytecode.py. An `except` that may match, an `__exit__` that may suppress the exception, or anything not
understood makes the outcome uncertain, and zrun then does not act on it.

A rank that raises may spend minutes in `finally`, and ending the attempt early is right only if nothing will catch the
exception. Reading bytecode costs nothing per step, whereas `sys.monitoring` would slow every call and needs Python
3.12. In return, the analysis must follow each CPython release.

These leave the outcome uncertain: a computed `except` class, an unknown context manager, `suppress`, `ExitStack`,
`except*`, coroutines, destructors, `hasattr` and iteration. The answer can be wrong if a cleanup of more than 0.4 s
replaces the exception, or if C code between two frames swallows it.
"""

import contextlib
import inspect
import sys
from enum import Enum
from types import CodeType, FrameType
from typing import Any, Final

from zrun.core import support
from zrun.watch.errors.bytecode import FlowAnalysis, Names, Propagation, always_returns_false, disassemble

LIMITATION: Final = support.rank_limitation(support.own_python())
"""Set on a Python whose bytecode the analysis was not tested on. Every outcome is then uncertain."""
FOR_CONTROL: Final = (StopIteration, StopAsyncIteration, GeneratorExit)
"""The exceptions that steer iterators and generators, and are no errors."""
_ASYNC: Final = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR | inspect.CO_ITERABLE_COROUTINE
_MANAGER_EXIT: Final = contextlib._GeneratorContextManager.__exit__.__code__  # noqa: SLF001 - identifies its frame
"""The code of the `__exit__` of every `@contextmanager`, which throws the exception into the generator."""


def in_flight(thread: int) -> BaseException | None:
    """The exception that `thread` is handling or unwinding; the value's form differs between Python versions."""
    exception_info: Any = sys._current_exceptions().get(thread)  # noqa: SLF001 - documented, though underscored
    value = exception_info[1] if isinstance(exception_info, tuple) else exception_info
    return value if isinstance(value, BaseException) else None


def position_of(error: BaseException) -> tuple[int, int]:
    """Return a position that changes whenever the exception propagates or its handler advances."""
    trace = error.__traceback__
    return (id(trace.tb_frame), trace.tb_frame.f_lasti) if trace is not None else (0, 0)


class Outcome(Enum):
    """The predicted outcome of an exception in flight."""

    OPEN = "nothing"
    """The outcome is uncertain."""
    CAUGHT = "it is in an except clause, or in what swallows it, and the script may go on from there"
    LEAVES = "it leaves the script"


def predict_outcome(error: BaseException, thread: int, script: CodeType) -> Outcome:
    """Predict the outcome of `error` in `thread`. `script` is the code of the function that called the script."""
    if LIMITATION or isinstance(error, FOR_CONTROL):
        return Outcome.OPEN
    before = position_of(error)
    outcome = _analyze_stack(error, sys._current_frames().get(thread), script)  # noqa: SLF001 - documented
    # If the thread has advanced meanwhile, the frames that were read are inconsistent.
    return outcome if in_flight(thread) is error and position_of(error) == before else Outcome.OPEN


def predict_safely(error: BaseException, thread: int, script: CodeType) -> Outcome:
    try:
        return predict_outcome(error, thread, script)
    except Exception:  # unknown bytecode or unusual user objects
        return Outcome.OPEN


def _analyze_stack(error: BaseException, innermost: FrameType | None, script: CodeType) -> Outcome:
    """Find the frame whose handler is running, and follow the exception from there out to the script's caller.

    `called` is always the frame that `frame` has called. `how` says whether the exception certainly leaves the frames
    so far, and whether another may have replaced it.
    """
    trace = error.__traceback__
    frame = innermost
    called = None
    while trace is not None and frame is not None and frame is not trace.tb_frame:
        frame, called = frame.f_back, frame
    if trace is None or frame is None:
        return Outcome.OPEN

    how = _analyze_handler(frame, called, error)
    if how is Propagation.MAY_NOT:
        return Outcome.CAUGHT

    while frame.f_code is not script:
        if frame.f_code.co_flags & _ASYNC or frame.f_code.co_name == "__del__" or frame.f_back is None:
            return Outcome.OPEN
        frame, called = frame.f_back, frame
        if frame.f_code is not script:
            how = _analyze_caller(frame, called, error, how)
        if how is Propagation.MAY_NOT:
            return Outcome.OPEN
    return Outcome.LEAVES


def _analysis(frame: FrameType, error: BaseException) -> FlowAnalysis:
    return FlowAnalysis(frame.f_code, Names.of_frame(frame), error)


def _analyze_handler(frame: FrameType, called: FrameType | None, error: BaseException) -> Propagation:
    """Analyze the frame whose handler is running."""
    if frame.f_code is _MANAGER_EXIT:
        return Propagation.MAY_NOT
    # If a `with` statement is running an `__exit__` that cannot suppress the exception, go on from its return.
    exit_method = called.f_code if called is not None and called.f_code.co_name == "__exit__" else None
    if (
        exit_method is not None
        and exit_method is not _MANAGER_EXIT
        and _in_exit(frame)
        and always_returns_false(exit_method)
    ):
        return _analysis(frame, error).after_exit_at(frame.f_lasti, Propagation.ITSELF)
    return _analysis(frame, error).handled_at(frame.f_lasti, Propagation.ITSELF)


def _analyze_caller(frame: FrameType, called: FrameType, error: BaseException, how: Propagation) -> Propagation:
    """Analyze `frame` for an exception that propagates from its callee `called`."""
    if frame.f_code is _MANAGER_EXIT:
        return how  # the @contextmanager generator propagated it, so its __exit__ does too
    if how is Propagation.ITSELF and called.f_code is _MANAGER_EXIT and _in_exit(frame):
        return _analysis(frame, error).after_exit_at(frame.f_lasti, how)
    analysis = _analysis(frame, error)
    if analysis.taken_by_c(frame.f_lasti, called.f_code, how):
        return Propagation.MAY_NOT
    return analysis.raised_at(frame.f_lasti, how)


def _in_exit(frame: FrameType) -> bool:
    """Return whether the frame is calling the `__exit__` of a `with` statement, because of an exception."""
    function = disassemble(frame.f_code)
    return function.code[function.number_at(frame.f_lasti)].opname == "WITH_EXCEPT_START"
