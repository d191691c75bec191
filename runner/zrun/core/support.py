"""The operating systems and versions that zrun supports, and the one-line message for each that it does not.

Must stay importable on unsupported systems and old Pythons.
"""

from __future__ import annotations

import re
import sys
from typing import Final

MIN_PYTHON: Final = "3.11"
"""For the command line, the coordinator and the agent."""
MIN_RANK_PYTHON: Final = "3.10"
MIN_TORCH: Final = "2.6"
BYTECODE_PYTHONS: Final = ("3.11", "3.12", "3.13", "3.14", "3.15")
"""The versions of CPython on which tests/watch/errors/test_unwinding.py passes. Run it before adding one."""
BYTECODE_RANGE: Final = f"{BYTECODE_PYTHONS[0]} to {BYTECODE_PYTHONS[-1]}"


def release_of(version: str) -> tuple[int, ...]:
    """`2.17.0.dev20270101+cu132` -> (2, 17). Empty if the version has another form."""
    match = re.match(r"(\d+)\.(\d+)", version)
    return tuple(map(int, match.groups())) if match else ()


def is_older_version(version: str, minimum: str) -> bool:
    """Compares major and minor, so `2.6.0a0+nv24.12` counts as 2.6. A version without them is not called older."""
    release = release_of(version)
    return bool(release) and release < release_of(minimum)


def own_python() -> str:
    return ".".join(map(str, sys.version_info[:3]))


def os_problem() -> str:
    """Why this operating system cannot run jobs; empty if it can."""
    names = {"linux": "", "darwin": "macOS", "win32": "Windows"}
    unsupported = names.get(sys.platform, sys.platform)
    if not unsupported:
        return ""
    return f"{unsupported} is not supported: run jobs on Linux, for example in a container or WSL 2"


def command_line_problem() -> str:
    """Why no command at all can work here; empty if some can."""
    if is_older_version(own_python(), MIN_PYTHON):
        return (
            f"Python {own_python()} is not supported: install zrun under Python {MIN_PYTHON} or newer "
            f"(ranks can use {MIN_RANK_PYTHON}, with `python:` in the job file)"
        )
    # macOS cannot run jobs either, but the commands that run none are allowed there.
    return os_problem() if sys.platform == "win32" else ""


def rank_problem(python: str, torch: str) -> str:
    """Why ranks cannot run on these versions; empty if they can."""
    if is_older_version(python, MIN_RANK_PYTHON):
        return f"Python {python} is not supported: ranks need Python {MIN_RANK_PYTHON} or newer"
    if is_older_version(torch, MIN_TORCH):
        return f"torch {torch} is not supported: ranks need torch {MIN_TORCH} or newer"
    return ""


def rank_limitation(python: str) -> str:
    """What is switched off for ranks on this supported Python; empty if nothing is."""
    if release_of(python) in map(release_of, BYTECODE_PYTHONS):
        return ""
    return (
        f"early exception detection is off on Python {python} (it needs {BYTECODE_RANGE}): "
        "a rank that raises and then blocks in cleanup code is only caught by the hang watchdog"
    )
