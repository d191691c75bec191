"""Tells the exceptions that zrun must pass on to the script from those of its own work.

zrun catches its own errors, so that they do not end a healthy job. But Python runs a signal handler inside whatever
code is executing, so an exception from the script's handler can also surface in zrun's code. It is recognized by the
handler's frame in the traceback.
"""

import functools
import signal
import traceback
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, Final, TypeVar

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.errors import UnreadableError

_F = TypeVar("_F", bound=Callable[..., Any])
_calling_script: Final[set[CodeType]] = set()


def is_for_script(error: Exception) -> bool:
    """Return whether the error must end a resume that would be wrong, or comes from a signal handler of the script."""
    if isinstance(error, ResumeRiskError | UnreadableError):
        return True

    handler_codes = set()
    for number in signal.valid_signals():
        handler = signal.getsignal(number)
        while isinstance(handler, functools.partial):
            handler = handler.func
        if callable(handler):
            handler_codes.add(getattr(handler, "__code__", None) or getattr(type(handler).__call__, "__code__", None))
    return any(frame.f_code in handler_codes for frame, _ in traceback.walk_tb(error.__traceback__))


def calls_script(function: _F) -> _F:
    """Mark a function whose exceptions are the script's, even if they have no frame of the script's below it.

    Such a function passes a call on to native code, or raises on purpose as Python or torch would.
    """
    codes = [function.__code__]
    for code in codes:  # grows by the code of its comprehensions and inner functions
        codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    _calling_script.update(codes)
    return function


def is_calling_script(frame: FrameType) -> bool:
    return frame.f_code in _calling_script
