"""Tells the exceptions that zrun must pass on to the script from those of its own work.

zrun catches its own errors, so that they do not end a healthy job. But Python runs a signal handler inside whatever
code is executing, so an exception from the script's handler can also surface in zrun's code. It is recognized by the
handler's frame in the traceback.
"""

import functools
import signal
import traceback

from zrun.core.diagnosis.risks import ResumeRiskError
from zrun.core.errors import UnreadableError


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
