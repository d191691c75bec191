"""Parses an exception from another process, whose traceback arrives in the message of a local exception.

Such a message looks like this:

    Caught KeyError in DataLoader worker process 0.
    Original Traceback (most recent call last):
      File "train.py", line 12, in __getitem__
    KeyError: 'label'
"""

import re
from dataclasses import dataclass
from typing import Final

from zrun.core.errors import message_of

_REMOTE_TRACEBACK: Final = re.compile(
    r"(?:Caught \w+ in [^\n]*\.\nOriginal |\s*-- Process \d+ terminated with the following error:\n)(.+)",
    re.DOTALL,
)
"""torch's formats for errors in a DataLoader worker and in an mp.spawn process."""
_HEADER: Final = "Traceback (most recent call last):\n"
"""The first line of a traceback. Python omits it for a cause that was created but never raised."""
_FRAME: Final = re.compile(r'^ +File "(.+)", line (\d+)', re.MULTILINE)
_CHAIN_SEPARATOR: Final = re.compile(r"\n(?:The above|During handling of the above) exception[^\n]+:\n\n(?=Traceback )")
"""Separates chained tracebacks. A traceback quoted in a message is not part of the chain."""
_ERROR: Final = re.compile(r"^([^\s:]+)(?:: (.*))?\Z", re.DOTALL | re.MULTILINE)
"""The first line that is not indented, to the end: a message may have any number of lines."""


@dataclass(frozen=True, slots=True)
class RemoteFailure:
    exception: str
    message: str
    frames: list[tuple[str, int]]


def parse(text: str) -> RemoteFailure | None:
    """Parse an exception message. Return None if it holds no remote traceback."""
    match = _REMOTE_TRACEBACK.match(text)
    if match is None:
        return None
    return _parse_last(match[1].rstrip())


def reraised_failure(error: BaseException) -> RemoteFailure | None:
    """Extract the error that torch re-raised from another process.

    Its type may differ from that of `error`, because some types cannot be constructed from a message alone.
    """
    return parse(message_of(error)) if error.args else None


def printed_chain(error: BaseException) -> list[RemoteFailure]:
    """Return the chain, root first, whose traceback torch or a process pool has put into `error` or its cause."""
    if error.__cause__ is not None and carries_text(error.__cause__):
        trace = str(error.__cause__).strip('"\n')
    elif match := _REMOTE_TRACEBACK.search(message_of(error)):  # some types put words of their own before it
        trace = match[1]
    else:
        return []
    return [failure for part in _CHAIN_SEPARATOR.split(trace) if (failure := _parse_last(part.rstrip()))]


def carries_text(error: BaseException) -> bool:
    """Detect the `__cause__` in which a process pool stores its worker's traceback."""
    return type(error).__name__ in {"RemoteTraceback", "_RemoteTraceback"}


def _parse_last(trace: str) -> RemoteFailure | None:
    """Return the last exception of a traceback, with the frames of its whole chain."""
    error = _ERROR.search(_CHAIN_SEPARATOR.split(trace)[-1].removeprefix(_HEADER))
    if error is None:
        return None
    # A spawned process imports the script as __mp_main__.
    return RemoteFailure(error[1].removeprefix("__mp_main__."), error[2] or "", frames_in(trace.removesuffix(error[0])))


def frames_in(trace: str) -> list[tuple[str, int]]:
    """Return the file and line of each frame, outermost first."""
    return [(file, int(line)) for file, line in _FRAME.findall(trace)]
