"""Reduces an exception to its types, errno and HTTP status, without importing any client library.

zrun recognizes an outage of storage or of a server from these facts. Of an exception in another process, such as a
loader's worker, only the printed traceback may arrive. The same facts are then read from that text.
"""

import builtins
import errno
import os
import re
import sys
import traceback
from collections.abc import Iterator
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.errors import message_of
from zrun.watch.errors import remote

STORAGE_ERRNOS: Final = frozenset({errno.EIO, errno.ESTALE, errno.EREMOTEIO, errno.ENOTCONN, errno.ESHUTDOWN})
"""The last two are what a FUSE mount without its daemon and an evicted Lustre client return."""
_PRINTED_ERRNO: Final = re.compile(r"\[Errno (\d+)\]")
_PRINTED_STATUS: Final = re.compile(
    r"(\d{3}) (?:Client|Server) Error"  # requests
    r"|(?:Client|Server) error '(\d{3}) "  # httpx
    r"|(\d{3}), message="  # aiohttp
    r"|HTTP Error (\d{3}):"  # urllib
    r"|too many (\d{3}) error responses"  # urllib3, which keeps the status nowhere else
    r"|An error occurred \((\w+)\)"  # botocore
)
_S3_STATUS: Final = {"InternalError": 500, "ServiceUnavailable": 503, "SlowDown": 503}
"""botocore prints a code in place of the status. Any other code is taken for a client error."""


@dataclass(frozen=True, slots=True)
class ExceptionFacts:
    """One exception. `raised_in` is the file of its innermost frame."""

    types: frozenset[str]
    """Its class and all base classes, each with its top-level package, as in `requests.Timeout`."""
    errno: int | None
    status: int | None
    """The HTTP status."""
    names_file: bool
    """Whether the error has a file name. A network errno then comes from a network file system."""
    raised_in: str


def read_facts(error: BaseException) -> Iterator[ExceptionFacts]:
    """Yield the facts of an exception, or those of the chain in another process for which it stands."""
    if printed := remote.printed_chain(error):
        yield from map(_read_printed, printed)
        return

    message = message_of(error)
    frames = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    types = _name_types(type(error))
    error_number = error.errno if isinstance(error, OSError) else None
    yield ExceptionFacts(
        types,
        _system_errno(types, error_number, message),
        _status_of(error) or _printed_status(message),
        names_file=isinstance(error, OSError) and error.filename is not None,
        raised_in=frames[-1] if frames else "",
    )


def _read_printed(failure: remote.RemoteFailure) -> ExceptionFacts:
    module, _, name = failure.exception.rpartition(".")
    # The base classes are known only if this process has imported the exception's module too.
    error_class = vars(sys.modules.get(module, builtins)).get(name)
    types = _name_types(error_class) if isinstance(error_class, type) else frozenset({_name_type(module, name)})
    errno_match = _PRINTED_ERRNO.match(failure.message)
    return ExceptionFacts(
        types,
        _system_errno(types, int(errno_match[1]) if errno_match else None, failure.message),
        _printed_status(failure.message),
        # An OSError prints its file last, in quotes: [Errno 5] Input/output error: '/data/a'
        names_file=failure.message.endswith("'"),
        raised_in=failure.frames[-1][0] if failure.frames else "",
    )


def _name_types(kind: type) -> frozenset[str]:
    return frozenset(_name_type(base.__module__, base.__name__) for base in kind.__mro__)


def _name_type(module: str, name: str) -> str:
    package = module.partition(".")[0]
    # The errors of the package httpx2 get the same names as those of httpx, so that one rule covers both.
    return f"{'httpx' if package == 'httpx2' else package}.{name}"


def _system_errno(types: frozenset[str], number: object, message: str) -> int | None:
    """Return the errno of a failed system call. Native code, as in torch or safetensors, passes on only its text."""
    if "ssl.SSLError" in types or "socket.gaierror" in types:  # they number their errors themselves
        return None
    if isinstance(number, int):
        return number
    if device_error_code(message) is not None:  # a network adapter returns EIO too
        return None

    # "Not connected" and "shut down" may also describe a socket between ranks, and are then no sign of storage.
    is_of_peer = any(name.startswith("torch.Dist") for name in types) or "gloo" in message.lower()
    numbers = {errno.EIO, errno.ESTALE} if is_of_peer else STORAGE_ERRNOS
    return next((number for number in sorted(numbers) if os.strerror(number) in message), None)


def _status_of(error: BaseException) -> int | None:
    """Return the status of the HTTP response for which the error was raised."""
    response: Any = getattr(error, "response", None)
    if isinstance(response, dict):  # botocore
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    else:
        holders = (error,) if response is None else (response, error)
        statuses = (getattr(holder, name, None) for holder in holders for name in ("status_code", "status"))
        status = next(filter(None, statuses), None)
    return status if isinstance(status, int) and 400 <= status < 600 else None


def _printed_status(message: str) -> int | None:
    match = _PRINTED_STATUS.match(message)
    if match is None:
        return None
    code = next(filter(None, match.groups()))
    return int(code) if code.isdecimal() else _S3_STATUS.get(code, HTTPStatus.BAD_REQUEST)
