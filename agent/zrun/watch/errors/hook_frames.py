"""Removes zrun's hooks from a traceback where they only passed a call on, so that it reads as it does without zrun.

The frames of a hook stay if the exception came from the hook's own work, because they then explain it.
"""

import inspect
import traceback
from itertools import pairwise
from types import CodeType, TracebackType
from typing import Final

from zrun.core.guard import Guard
from zrun.core.hooks import dynamo

_HOOK_ENTRIES: Final = (
    dynamo.wrap(print, print).__code__,
    dynamo.wrap_with_observer(print, print, Guard("", print)).__code__,
)
"""The code of zrun's two kinds of wrapper, taken from dummy wrappers around `print`.

All wrappers share this code, and have the function that they wrap in the variable `original`.
"""


def remove_from(error: BaseException) -> None:
    """Change the traceback of `error` in place."""
    kept: list[TracebackType] = []
    entry = error.__traceback__
    while entry is not None:
        if wrapped := _wrapped_call(entry):
            entry = wrapped
        else:
            kept.append(entry)
            entry = entry.tb_next
    for outer, inner in pairwise(kept):
        outer.tb_next = inner
    error.with_traceback(kept[0] if kept else None)


def _wrapped_call(entry: TracebackType) -> TracebackType | None:
    """If `entry` enters a hook that led straight to the function that it wraps, return that function's entry."""
    if entry.tb_frame.f_code not in _HOOK_ENTRIES:
        return None
    wrapped: CodeType | None = getattr(entry.tb_frame.f_locals.get("original"), "__code__", None)
    inner = entry.tb_next
    while inner is not None and inner.tb_frame.f_code is not wrapped:
        is_ours = str(inner.tb_frame.f_globals.get("__name__")).startswith("zrun.")
        if not is_ours:
            return None
        inner = inner.tb_next
    return inner


def may_be_of_hooked_call(error: BaseException) -> bool:
    """Return whether the function behind the innermost hook may have raised `error`, and not the hook's own work."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    entries = [index for index, frame in enumerate(frames) if frame.f_code in _HOOK_ENTRIES]
    if not entries:
        return False
    hook, *inner_frames = frames[entries[-1] :]
    variables = hook.f_locals
    original = variables["original"]
    code = getattr(original, "__code__", None)

    # A native function leaves no frame, so nothing shows whether it has been called.
    if code is None or not inner_frames:
        return True
    # A wrapped function of the standard library has raised, unless it has called zrun again.
    inner_codes = [frame.f_code for frame in inner_frames]
    if code in inner_codes:
        below = inner_frames[inner_codes.index(code) + 1 :]
        return not any(str(frame.f_globals.get("__name__")).startswith("zrun.") for frame in below)
    # A function leaves no frame either if it refuses the script's arguments.
    try:
        inspect.signature(original, follow_wrapped=False).bind(*variables["args"], **variables["kwargs"])
    except TypeError:
        return True
    return False
