"""Identifies the user's code in tracebacks and stack dumps, by file path alone.

Error reports from inside a rank and stack dumps taken from outside use the same rule.
"""

import re
import sysconfig
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_NEVER: Final = ("/site-packages/", "/dist-packages/", "/rank-path/zrun/")
"""Installed packages and zrun are never user code, even if the virtual environment or run is inside the project."""
_LIBRARY: Final = re.compile(r"^.*?/lib(?:64)?/python\d+(?:\.\d+)?t?/")
"""The standard library of any python."""
_STDLIB: Final = tuple(f"{sysconfig.get_paths()[name]}/" for name in ("stdlib", "platstdlib"))
_THREAD: Final = re.compile(r"^(?:Current thread|Thread) .*$", re.MULTILINE)
_DUMPED: Final = re.compile(r'^ +File "(.+)", line (\d+)', re.MULTILINE)
_SPIED: Final = re.compile(r"^ +\S.* \((.+):(\d+)\)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class UserCode:
    """Classifies paths. `own` has the user's directories, the script's first, and `ours` has zrun's."""

    own: tuple[str, ...] = ()
    ours: tuple[str, ...] = ()

    def has(self, file: str) -> bool:
        """Whether `file` is user code.

        Between a user directory and the standard library, the longer match wins. Unknown paths count as user code.
        """
        if file.startswith(("<", *self.ours)) or any(part in file for part in _NEVER):
            return False
        found = _LIBRARY.match(file)
        library = max(len(found[0]) if found else 0, _longest(file, _STDLIB))
        return library == 0 or _longest(file, self.own) > library

    def innermost(self, frames: Sequence[tuple[str, int]]) -> tuple[str, int] | None:
        """Return the innermost user frame of `frames`, which are ordered outermost first."""
        return next((frame for frame in reversed(frames) if self.has(frame[0])), None)

    def in_stack(self, text: str) -> tuple[str, int] | None:
        """Return the innermost user frame in a faulthandler or py-spy dump.

        Uses the thread that had a fatal error, if any, or else the main thread.
        """
        return next((frame for frame in frames_in(text) if self.has(frame[0])), None)


def frames_in(text: str) -> list[tuple[str, int]]:
    """Return the files and lines of the thread that `UserCode.in_stack` uses, innermost first."""
    main = _main_thread(text)
    return [(file, int(line)) for file, line in _DUMPED.findall(main) or _SPIED.findall(main)]


def _main_thread(text: str) -> str:
    starts = [match.start() for match in _THREAD.finditer(text)]
    threads = [text[a:b] for a, b in zip(starts, [*starts[1:], len(text)], strict=False)] or [text]
    mark = "Current thread" if text.startswith("Fatal Python error") else '"MainThread"'
    return next((thread for thread in threads if mark in thread.partition("\n")[0]), threads[-1])


def _longest(file: str, folders: Iterable[str]) -> int:
    return max((len(folder) for folder in folders if file.startswith(folder)), default=0)


def folder(path: str | Path) -> str:
    """Return the path with a trailing slash, as UserCode expects."""
    return f"{str(path).rstrip('/')}/"


def format_location(place: tuple[str, int], start: Path) -> str:
    """Format a location as `train.py:12`, relative to `start` if it is inside it."""
    file, line = place
    try:
        return f"{Path(file).relative_to(start)}:{line}"
    except ValueError:
        return f"{file}:{line}"
