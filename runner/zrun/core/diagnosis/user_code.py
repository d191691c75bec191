"""Identifies the user's code in tracebacks and stack dumps, by its paths.

Error reports from inside a rank and stack dumps taken from outside use the same rule.
"""

import os
import re
import sysconfig
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import Final

_NEVER_USER_CODE: Final = ("/site-packages/", "/dist-packages/", "/rank-path/zrun/")
"""Installed packages and zrun are never user code, even if the virtual environment or run is inside the project."""
_ANY_STDLIB: Final = re.compile(r"^.*?/lib(?:64)?/python\d+(?:\.\d+)?t?/")
"""The standard library of any python."""
_THIS_STDLIB_DIRS: Final = tuple(f"{sysconfig.get_paths()[name]}/" for name in ("stdlib", "platstdlib"))
_THREAD: Final = re.compile(r"^(?:Current thread|Thread) .*$", re.MULTILINE)
_FAULTHANDLER_FRAME: Final = re.compile(
    r'^ +File "(?P<file>.+)", line (?P<line>\d+)(?:,? in (?P<function>\S+))?', re.MULTILINE
)
"""A frame in a dump of faulthandler."""
_PY_SPY_FRAME: Final = re.compile(r"^ +(?P<function>\S.*) \((?P<file>.+):(?P<line>\d+)\)$", re.MULTILINE)
"""A frame in a dump of py-spy."""
_INSTALLED: Final = re.compile(r".*/(?:site|dist)-packages/(.+)")
_TORCH_FOLDER: Final = re.compile(r"(?<![^/])torch/")
"""Matches a whole path component, so not the end of `pytorch/`."""


@cache
def _is_torch_on_disk(path: str) -> bool:
    return os.path.isfile(f"{path}torch_version.py")  # noqa: PTH113 - unlike pathlib's, it raises no storage error


@dataclass(frozen=True, slots=True)
class UserCode:
    """Tells the user's files from those of libraries and of zrun."""

    user_dirs: tuple[str, ...] = ()
    """The user's directories, the script's first."""
    ours: tuple[str, ...] = ()
    """zrun's directories."""
    is_torch: Callable[[str], bool] = _is_torch_on_disk
    """Tells whether a folder named torch outside site-packages is torch itself, as after a build from source."""

    def is_user_file(self, file: str) -> bool:
        """Whether `file` is user code.

        Between a user directory and the standard library, the longer match wins. Unknown paths count as user code.
        """
        # Code without a file has a name such as <string> or <frozen runpy>.
        if (
            file.startswith(("<", *self.ours))
            or any(part in file for part in _NEVER_USER_CODE)
            or self._path_in_torch(file)
        ):
            return False
        # For example, the user's /project/ may contain /project/conda/lib/python3.12/, whose files are not theirs.
        match = _ANY_STDLIB.match(file)
        stdlib_length = max(len(match[0]) if match else 0, _longest_prefix(file, _THIS_STDLIB_DIRS))
        return stdlib_length == 0 or _longest_prefix(file, self.user_dirs) > stdlib_length

    def innermost(self, frames: Sequence[tuple[str, int]]) -> tuple[str, int] | None:
        """Return the innermost user frame of `frames`, which are ordered outermost first."""
        return next((frame for frame in reversed(frames) if self.is_user_file(frame[0])), None)

    def in_stack(self, text: str) -> tuple[str, int] | None:
        """Return the innermost user frame in a faulthandler or py-spy dump.

        Uses the thread that had a fatal error, if any, or else the main thread.
        """
        return next((frame for frame in frames_in(text) if self.is_user_file(frame[0])), None)

    def library_call(self, frames: Iterable[tuple[str, str]], *, in_torch: bool = False) -> str | None:
        """Return the innermost function of an installed package below the user's code, as `package.module.function`.

        `frames` are files and functions, innermost first. torch counts only with `in_torch`, since the user's own call
        of it usually says enough.
        """
        skipped_packages = {"zrun"} if in_torch else {"zrun", "torch"}
        for file, function in takewhile(lambda frame: not self.is_user_file(frame[0]), frames):
            module = self._installed_module(file)
            # `isidentifier` leaves out frames such as <lambda> and <module>, which name no function.
            if module and module[0] not in skipped_packages and function.isidentifier():
                return ".".join([*module, function])
        return None

    def _installed_module(self, file: str) -> list[str]:
        """Return the parts of the module's name, or nothing if the file is in no installed package."""
        installed = _INSTALLED.fullmatch(file)
        path = installed[1] if installed else self._path_in_torch(file)
        if not path.endswith(".py"):
            return []
        return path.removesuffix(".py").removesuffix("/__init__").split("/")

    def _path_in_torch(self, file: str) -> str:
        """Return `torch/nn/init.py` for that file of torch, and "" for a file outside torch."""
        for match in _TORCH_FOLDER.finditer(file):
            if self.is_torch(file[: match.end()]):
                return file[match.start() :]
        return ""


def frames_in(text: str) -> list[tuple[str, int]]:
    """Return the files and lines of the thread that `UserCode.in_stack` uses, innermost first."""
    return [(frame["file"], int(frame["line"])) for frame in _find_frames(text)]


def functions_in(text: str) -> list[tuple[str, str]]:
    """Return the files and functions of the same frames."""
    return [(frame["file"], frame["function"] or "") for frame in _find_frames(text)]


def _find_frames(text: str) -> list[re.Match[str]]:
    thread_dump = _crashed_or_main_thread(text)
    return list(_FAULTHANDLER_FRAME.finditer(thread_dump)) or list(_PY_SPY_FRAME.finditer(thread_dump))


def _crashed_or_main_thread(text: str) -> str:
    """Return the part of a dump that shows the crashed thread, or else the main thread."""
    starts = [match.start() for match in _THREAD.finditer(text)]
    threads = [text[start:end] for start, end in zip(starts, [*starts[1:], len(text)], strict=False)] or [text]
    wanted_heading = "Current thread" if text.startswith("Fatal Python error") else '"MainThread"'
    # faulthandler does not label the main thread, but prints it last.
    return next((thread for thread in threads if wanted_heading in thread.partition("\n")[0]), threads[-1])


def _longest_prefix(file: str, folders: Iterable[str]) -> int:
    """Return the length of the longest of the `folders` that contains `file`, or 0."""
    return max((len(folder) for folder in folders if file.startswith(folder)), default=0)


def folder(path: str | Path) -> str:
    """Return the path with a trailing slash, as UserCode expects."""
    return f"{str(path).rstrip('/')}/"


def format_call(line: str, call: str | None) -> str:
    """`train.py:32`, or `train.py:32, inside lightning.fabric.utilities.distributed._sync_ddp`."""
    return f"{line}, inside {call}" if call else line


def format_location(place: tuple[str, int], start: Path) -> str:
    """Format a location as `train.py:12`, relative to `start` if it is inside it."""
    file, line = place
    try:
        return f"{Path(file).relative_to(start)}:{line}"
    except ValueError:
        return f"{file}:{line}"
