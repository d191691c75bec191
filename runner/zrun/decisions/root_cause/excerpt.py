"""Extracts the user's frames from a faulthandler dump or from the first exception in a traceback chain.

A traceback is mostly library code, while a report should point to the user's own lines. The coordinator has only the
traceback's text, so the frames are parsed from that. `where` is the user's line, as in `train.py:52`.
"""

import re
from itertools import groupby
from typing import Final, NamedTuple

import zrun
from zrun.core.diagnosis.user_code import UserCode, folder
from zrun.core.lazy_imports import FAILURE_NOTE

FRAMES: Final = 4
_MAX_LINE_LENGTH: Final = 160
_NEXT_IN_CHAIN: Final = re.compile(
    r"^[\s|+-]*(?:The above exception was the direct cause|During handling of the above exception)", re.MULTILINE
)
"""Separates chained exceptions. The text before the first match is the exception that started the chain."""
_FRAME: Final = re.compile(r'^[ |]*File "(.+)", line (\d+), in (.+)\n(?:[ |]* {4}(?!File ")(\S.*))?', re.MULTILINE)
"""Matches `File "train.py", line 52, in main` and the code below it. Exception groups indent with `|`."""
_PLACE: Final = re.compile(r'^[ |]*File "(.+)", line (\d+)(?:,|$)', re.MULTILINE)
"""A frame of a traceback, or the place of a SyntaxError."""
_DUMPED: Final = re.compile(r'^ +File "(.+)", line (\d+) in (.+)$', re.MULTILINE)
"""A frame of a faulthandler dump, which has no code, and no comma before `in`."""
_IMPORT: Final = re.compile(r"(?:lazy )?(?:from \S+ )?import \S")
_ZRUN_DIRS: Final = tuple(folder(root) for root in zrun.__path__)
"""zrun's own directories are listed because, in a source checkout, they are outside site-packages."""


class _Frame(NamedTuple):
    file: str
    line: str
    function: str
    code: str


def _user_code(traceback: str | None, where: str | None) -> UserCode:
    """Return the object that tells the user's files from those of libraries in this traceback.

    A folder such as /src/torch/ may be a source build of torch, or a part of the user's project. The coordinator cannot
    look into it, but the rank's node could when it chose `where`. So the folder is the user's if it contains `where`,
    or if no frame matches `where`. Otherwise it is torch.
    """
    places = [*_PLACE.findall(traceback or ""), *_DUMPED.findall(traceback or "")]
    # `where` may have a shortened path: `train.py:52` matches /project/train.py, but not /project/pretrain.py.
    user_files = [file for file, line, *_ in places if f"/{file}:{line}".endswith(f"/{where}")]

    def is_torch(path: str) -> bool:
        return bool(user_files) and not any(file.startswith(path) for file in user_files)

    return UserCode(ours=_ZRUN_DIRS, is_torch=is_torch)


def excerpt(traceback: str | None, most: int = FRAMES, *, where: str | None = None) -> list[str]:
    """Return the innermost `most` user frames, outermost first, as `train.py:52 in main: loss = model(x)`."""
    frames = _root_frames(traceback or "")
    user_code = _user_code(traceback, where)
    # pdb and recursion repeat a frame, and `groupby` drops those repeats.
    user_frames = [frame for frame, _ in groupby(frames) if user_code.is_user_file(frame.file)]
    return [_format_frame(*frame) for frame in user_frames[-most:]]


def excerpt_of_own_error(traceback: str | None, where: str | None) -> list[str]:
    """Return the user's innermost frame, and then the last frames of all, which for an error of zrun's are its own."""
    user_frames = excerpt(traceback, most=1, where=where)
    last_frames = _root_frames(traceback or "")[len(user_frames) - FRAMES :]
    lines = [_format_frame(_in_package(frame.file), *frame[1:]) for frame in last_frames]
    return [line for line in user_frames if line not in lines] + lines


def _in_package(file: str) -> str:
    """Shorten the path of one of zrun's files to its part from `zrun/` on."""
    _, separator, rest = file.rpartition("/zrun/")
    is_ours = file.startswith(_ZRUN_DIRS) or "-packages/zrun/" in file
    return f"zrun/{rest}" if separator and is_ours else file


def library_call(traceback: str | None, where: str | None) -> str | None:
    """Return the function of a framework or another library in which the error arose, below the user's line."""
    frames = [(frame.file, frame.function) for frame in reversed(_root_frames(traceback or ""))]
    return _user_code(traceback, where).library_call(frames)


def _root_frames(traceback: str) -> list[_Frame]:
    """Return the frames of the first exception, or of a dump's crashed thread, outermost first."""
    if traceback.startswith("Fatal Python error"):
        # Unlike a traceback, faulthandler prints the innermost frame first.
        dumped = reversed(_DUMPED.findall(_fatal_thread(traceback)))
        return [_Frame(file, line, function, code="") for file, line, function in dumped]
    return [_Frame(*fields) for fields in _FRAME.findall(_first_exception(traceback))]


def _first_exception(traceback: str) -> str:
    first, *later = _NEXT_IN_CHAIN.split(traceback, maxsplit=2)
    return later[0] if later and FAILURE_NOTE.search(first) else first


def raised_by_user_code(traceback: str | None, where: str | None = None) -> bool:
    """Return whether a `raise` in user code started the chain, so that its message is not from torch."""
    frames = _FRAME.findall(_first_exception(traceback or ""))
    if not frames:
        return False
    file, _, _, code = frames[-1]
    return _user_code(traceback, where).is_user_file(file) and code.startswith("raise")


def raising_file(traceback: str | None) -> str:
    """Return the file of the frame that started the chain, or ""."""
    frames = _root_frames(traceback or "")
    return frames[-1].file if frames else ""


def raised_at(traceback: str, where: str) -> bool:
    """Return whether the line `where` started the chain, by itself or through the standard library.

    An error from inside torch or another package does not count, because the calling line may be innocent. The package
    may have rejected one of its settings, or have raised from a signal handler, which can interrupt any line.
    """
    places = _PLACE.findall(_first_exception(traceback))
    user_code = _user_code(traceback, where)
    # This is the (file, line) of the innermost frame in the user's code.
    place = user_code.innermost(places)
    if place is None or not f"/{place[0]}:{place[1]}".endswith(f"/{where}"):
        return False

    functions = [(frame.file, frame.function) for frame in reversed(_root_frames(traceback))]
    return user_code.library_call(functions, in_torch=True) is None


def raised_by_import(traceback: str | None) -> bool:
    """Return whether the exception came out of an import statement, whatever its type."""
    return any(_IMPORT.match(code) for *_, code in _FRAME.findall(traceback or ""))


def _fatal_thread(dump: str) -> str:
    """Return the part of a faulthandler dump for the thread that crashed."""
    start = dump.find("Current thread")
    return dump if start < 0 else dump[start:].partition("\n\n")[0]


def _format_frame(file: str, line: str, name: str, code: str) -> str:
    text = f"{file}:{line} in {name}" + (f": {code.strip()}" if code else "")
    return text if len(text) <= _MAX_LINE_LENGTH else text[: _MAX_LINE_LENGTH - 1] + "…"
