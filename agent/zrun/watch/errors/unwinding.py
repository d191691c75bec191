"""Determines, from another thread, whether an exception that is still unwinding is certain to end the script.

A rank that raises may spend minutes in `finally`, and failing the attempt early is right only if nothing will catch the
exception. Say that `main` calls `train`, whose `finally` block is now running `upload`:

    upload    is skipped, because the exception does not pass through it
    train     `_analyze_handler`: will the running handler raise the exception again at its end?
    main      `_analyze_caller`: will the exception then pass every `try` and `with` around the call?

FlowAnalysis answers each question from the frame's bytecode, with a Propagation: the exception LEAVES the frame,
MAY_BE_CAUGHT there, or MAY_BE_REPLACED by another one that leaves. zrun does not act on an uncertain outcome.

Reading bytecode costs nothing per step, whereas `sys.monitoring` would slow every call and needs Python 3.12. In
return, the analysis must follow each CPython release.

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
from zrun.watch.errors.bytecode.context_managers import always_returns_false
from zrun.watch.errors.bytecode.disassembly import disassemble
from zrun.watch.errors.bytecode.evaluation import Names
from zrun.watch.errors.bytecode.flow import FlowAnalysis, Propagation

LIMITATION: Final = support.rank_limitation(support.own_python())
"""Set on a Python whose bytecode the analysis was not tested on. Every outcome is then uncertain."""
FOR_CONTROL: Final = (StopIteration, StopAsyncIteration, GeneratorExit)
"""The exceptions that steer iterators and generators, and are no errors."""
_ASYNC: Final = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR | inspect.CO_ITERABLE_COROUTINE
_CONTEXTMANAGER_EXIT: Final = contextlib._GeneratorContextManager.__exit__.__code__  # noqa: SLF001 - identifies its frame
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
    """Find the frame whose handler is running, and follow the exception from there."""
    trace = error.__traceback__
    if trace is None:
        return Outcome.OPEN

    # A traceback begins at the outermost frame that the exception has reached, whose handler is the running one.
    frame = innermost
    called = None
    while frame is not None and frame is not trace.tb_frame:
        called = frame
        frame = frame.f_back
    if frame is None:
        return Outcome.OPEN

    propagation = _analyze_handler(frame, called, error)
    if propagation is Propagation.MAY_BE_CAUGHT:
        # A `finally` block stays cleanup code, even if a `try` or `with` around it may catch the exception later.
        is_cleanup = frame.f_code is not _CONTEXTMANAGER_EXIT and _analysis(frame, error).raises_again(frame.f_lasti)
        return Outcome.OPEN if is_cleanup else Outcome.CAUGHT
    return _follow_through_callers(frame, error, propagation, script)


def _analyze_handler(frame: FrameType, called: FrameType | None, error: BaseException) -> Propagation:
    """Analyze the frame whose handler is running. `called` is the frame that this handler has called, if any."""
    if frame.f_code is _CONTEXTMANAGER_EXIT:
        # The generator has finished with the exception, and this `__exit__` may be about to suppress it.
        return Propagation.MAY_BE_CAUGHT
    if called is not None and _calls_harmless_exit(frame, called.f_code):
        # Go on from the instruction after that `__exit__`.
        return _analysis(frame, error).after_exit_at(frame.f_lasti, Propagation.LEAVES)
    return _analysis(frame, error).handled_at(frame.f_lasti, Propagation.LEAVES)


def _calls_harmless_exit(frame: FrameType, called: CodeType) -> bool:
    """Return whether a `with` statement is running an `__exit__` that cannot suppress the exception."""
    if called.co_name != "__exit__" or called is _CONTEXTMANAGER_EXIT:
        return False
    return _in_exit(frame) and always_returns_false(called)


def _follow_through_callers(
    frame: FrameType, error: BaseException, propagation: Propagation, script: CodeType
) -> Outcome:
    """Follow an exception that is certain to leave `frame`, out to the script's caller."""
    while frame.f_code is not script:
        caller = frame.f_back
        # An event loop may keep a coroutine's exception, and Python ignores a destructor's.
        if frame.f_code.co_flags & _ASYNC or frame.f_code.co_name == "__del__" or caller is None:
            return Outcome.OPEN
        if caller.f_code is script:
            break

        propagation = _analyze_caller(caller, frame, error, propagation)
        if propagation is Propagation.MAY_BE_CAUGHT:
            # The exception has not reached that handler yet, so it is not CAUGHT so far.
            return Outcome.OPEN
        frame = caller
    return Outcome.LEAVES


def _analyze_caller(frame: FrameType, called: FrameType, error: BaseException, propagation: Propagation) -> Propagation:
    """Analyze `frame` for an exception that propagates from its callee `called`."""
    if frame.f_code is _CONTEXTMANAGER_EXIT:
        # `called` is the generator of a @contextmanager. It lets the exception out, so this `__exit__` does too.
        return propagation
    if propagation is Propagation.LEAVES and called.f_code is _CONTEXTMANAGER_EXIT and _in_exit(frame):
        # One frame further out is the `with` statement. Its `__exit__` returns False, instead of raising.
        return _analysis(frame, error).after_exit_at(frame.f_lasti, propagation)

    analysis = _analysis(frame, error)
    # Python itself swallows some exceptions, such as an AttributeError inside `hasattr`.
    if analysis.interpreter_may_consume(frame.f_lasti, called.f_code, propagation):
        return Propagation.MAY_BE_CAUGHT
    return analysis.raised_at(frame.f_lasti, propagation)


def _in_exit(frame: FrameType) -> bool:
    """Return whether the frame is calling the `__exit__` of a `with` statement, because of an exception."""
    function = disassemble(frame.f_code)
    return function.instructions[function.index_at(frame.f_lasti)].opname == "WITH_EXCEPT_START"


def _analysis(frame: FrameType, error: BaseException) -> FlowAnalysis:
    return FlowAnalysis(frame.f_code, Names.of_frame(frame), error)
