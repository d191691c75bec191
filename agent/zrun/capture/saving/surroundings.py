"""Describes the state of the process that no variable holds, such as torch's global settings.

This state is never restored. It is only compared, so that zrun can refuse to resume a loop which changes it.

`own` is the script's own code, as opposed to the libraries that it uses.
"""

import sys
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final
from zlib import crc32

import torch

from zrun.capture.refusal import RefusalError
from zrun.capture.script import frames, syntax
from zrun.capture.script.own_code import OwnCode
from zrun.core import env
from zrun.core.ipc.rank_secrets import hide_in_state

_THREADING: Final = ("threading", "concurrent.")
"""The modules whose frames lie between the start of a thread and the function that it was given."""
_SECRET: Final = "secret"  # noqa: S105 - no value
"""Stands in for the digest of a variable that holds a declared secret. Such a variable is never compared."""
_SETTINGS: Final[dict[str, Callable[[], Any]]] = {
    "torch's gradient mode": torch.is_grad_enabled,
    "torch's default dtype": torch.get_default_dtype,
    "torch's deterministic mode": torch.are_deterministic_algorithms_enabled,
    "torch's float32 precision": torch.get_float32_matmul_precision,
    "torch's autocast on the CPU": lambda: torch.is_autocast_enabled("cpu"),
    "torch's autocast on CUDA": lambda: torch.is_autocast_enabled("cuda"),
    "cuDNN's modes": lambda: (torch.backends.cudnn.benchmark, torch.backends.cudnn.deterministic),
}


def describe(own: OwnCode, inherited: Mapping[str, str]) -> dict[str, Any]:
    """Return torch's global settings, and a digest of each environment variable that the script has changed.

    `inherited` is the environment from before the script ran. The keys of the result are worded for messages.
    """
    description: dict[str, Any] = {name: _read(read) for name, read in _SETTINGS.items()}
    environment = env.snapshot()
    # `^` finds what was added, changed or removed. MASTER_ADDR and MASTER_PORT may differ in every attempt.
    changed = {name for name, _ in environment.items() ^ inherited.items() if not name.startswith("MASTER_")}
    source_texts = own.texts().values()
    for name in sorted(changed):
        # Libraries set variables too. One counts as the script's if its name is a string in the script's source.
        if any(f'"{name}"' in text or f"'{name}'" in text for text in source_texts):
            # `hide_in_state` replaces the declared secrets in a text, and leaves any other text as it is.
            holds_secret = hide_in_state(environment.get(name, "")) != environment.get(name, "")
            digest = _SECRET if holds_secret else crc32(repr(environment.get(name)).encode())
            description[f"the environment variable {name}"] = digest
    return description


def _read(read: Callable[[], Any]) -> str:
    try:
        return str(read())
    except RuntimeError:  # the precision has no single value once it was set through the newer API
        return ""


def first_difference(before: Mapping[str, Any], now: Mapping[str, Any]) -> str | None:
    """Return the first key in which two results of `describe` differ, apart from secrets."""
    differing = (name for name in {**before, **now} if before.get(name) != now.get(name))
    return next((name for name in differing if now.get(name) != _SECRET), None)


def check_threads(own: OwnCode) -> None:
    """Raise RefusalError if another thread runs the script's code, because its variables cannot be saved."""
    for thread, innermost in sys._current_frames().items():  # noqa: SLF001 - documented
        stack = [frame for frame in frames.callers(innermost) if not frames.module_of(frame).startswith(_THREADING)]
        if thread == threading.get_ident() or not stack:
            continue
        # The last frame is the function with which the thread was started. Only that one counts, because a library's
        # thread may briefly call the script's code, for example to format a log line.
        if own.includes_module(frames.module_of(stack[-1])):
            place = syntax.describe_line(stack[-1].f_code.co_filename, stack[-1].f_code.co_firstlineno)
            raise RefusalError(f"another thread runs {place}")
