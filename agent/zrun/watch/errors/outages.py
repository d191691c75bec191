"""Recognizes the exceptions of an outage: storage or a server that is away for now.

Each exception of a chain is reduced to its types, errno and HTTP status, so no client library is imported. Of an
exception in another process, only the printed traceback may arrive. The same three facts are then read from that.

`_read` gathers these facts, and `_judge_chain` draws the conclusion. For example:

    OSError with EIO or ESTALE                        STORAGE
    a refused connection, or HTTP 429 or 503          SERVER
    a bare TimeoutError                               TIMEOUT
    HTTP 404, or a refused certificate                no outage, since waiting would not help
    a connection error inside torch.distributed       no outage, since the peer is one of the job's processes
"""

import builtins
import errno
import os
import re
import sys
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from zrun.core.diagnosis.device_errors import device_error_code
from zrun.core.diagnosis.outage import Outage
from zrun.core.errors import message_of
from zrun.watch.errors import failed_requests, remote

FOUND_IN_WORKER: Final = "_zrun_outage"
"""The attribute in which a forked loader worker passes on its finding. It sees more than the traceback shows."""

_STORAGE_ERRNOS: Final = frozenset({errno.EIO, errno.ESTALE, errno.EREMOTEIO, errno.ENOTCONN, errno.ESHUTDOWN})
"""The last two are what a FUSE mount without its daemon and an evicted Lustre client return."""
_NETWORK_ERRNOS: Final = frozenset(
    {
        errno.ECONNABORTED,
        errno.ECONNREFUSED,
        errno.ECONNRESET,
        errno.EHOSTDOWN,
        errno.EHOSTUNREACH,
        errno.ENETDOWN,
        errno.ENETRESET,
        errno.ENETUNREACH,
        errno.ETIMEDOUT,
    }
)
_SERVER_TYPES: Final = frozenset(
    {
        "builtins.ConnectionError",
        "socket.gaierror",
        "ssl.SSLEOFError",
        "http.IncompleteRead",
        "urllib.ContentTooShortError",
        "urllib3.ProtocolError",
        "urllib3.TimeoutError",
        "requests.ConnectionError",
        "requests.Timeout",
        "httpx.NetworkError",
        "httpx.RemoteProtocolError",
        "httpx.TimeoutException",
        "aiohttp.ClientConnectionError",
        "aiohttp.ClientPayloadError",
        "botocore.ConnectionClosedError",
        "botocore.ConnectionError",
        "botocore.IncompleteReadError",
    }
)
"""Base classes, each with its top-level package."""
_TIMEOUT_TYPES: Final = frozenset({"builtins.TimeoutError", "asyncio.TimeoutError"})
"""These differ before Python 3.11."""
_REFUSED_CERTIFICATE: Final = "ssl.SSLCertVerificationError"
"""Clients wrap it in their connection errors, but waiting does not fix it."""
_PIPE: Final = "builtins.BrokenPipeError"
"""A ConnectionError too, but alone it more often means that a child process has died."""
_PEER_CODE: Final = ("/multiprocessing/", "/torch/distributed/", f"{Path(__file__).parents[2]}/")
"""Connections that this code makes lead to the job's own processes."""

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
class _Facts:
    """One exception. `raised_in` is the file of its innermost frame."""

    types: frozenset[str]
    errno: int | None
    status: int | None
    """The HTTP status."""
    names_file: bool
    """Whether the error has a file name. A network errno then comes from a network file system."""
    raised_in: str


_DROPPED_ANSWER: Final = _Facts(frozenset(), None, HTTPStatus.SERVICE_UNAVAILABLE, names_file=False, raised_in="")
"""fsspec turns some failed requests into "no such file" (failed_requests.py). This stands for the lost cause."""


def find_outage(errors: Sequence[BaseException]) -> Outage | None:
    """Return the outage that a chain of exceptions shows, if any. The chain is ordered root first."""
    try:
        worker_findings = (vars(error).get(FOUND_IN_WORKER) for error in errors)
        links = (link for error in errors for link in _with_hidden_causes(error))
        chain = [facts for link in links for facts in _read(link)]
        if _may_be_disguised(errors[0]) and failed_requests.has_just_failed():
            chain.insert(0, _DROPPED_ANSWER)
        return next(filter(None, worker_findings), None) or _judge_chain(chain)
    except Exception:  # an exception's own code may fail, and must not cost the report
        return None


def find_outage_of(error: BaseException) -> Outage | None:
    """Return the outage behind `error`, following all of its causes."""
    return find_outage(with_causes(error))


def _may_be_disguised(error: BaseException) -> bool:
    """Return whether the error may stand for a failed request whose exception fsspec has dropped.

    The errors of torch's collectives and devices are RuntimeErrors, and have causes of their own.
    """
    return isinstance(error, Exception) and not isinstance(error, RuntimeError)


def _judge_chain(chain: list[_Facts]) -> Outage | None:
    """Return the outage that the chain shows. If it has HTTP answers, the last of them decides."""
    if any(_REFUSED_CERTIFICATE in facts.types for facts in chain):
        return None

    answer_indices = [index for index, facts in enumerate(chain) if facts.status is not None]
    if not answer_indices:
        outages = [_judge(facts) for facts in chain]
        # If the chain shows several kinds, the order of the enum decides.
        return next((outage for outage in Outage if outage in outages), None)

    if failed_requests.is_unavailable(chain[answer_indices[-1]].status or 0):
        return Outage.SERVER
    # The server has refused the request, which s3fs reports as EIO. Only a later try elsewhere can be an outage.
    return Outage.SERVER if Outage.SERVER in map(_judge, chain[answer_indices[-1] + 1 :]) else None


def _judge(facts: _Facts) -> Outage | None:
    if facts.errno in _STORAGE_ERRNOS or (facts.errno in _NETWORK_ERRNOS and facts.names_file):
        return Outage.STORAGE
    if _PIPE in facts.types or any(part in facts.raised_in for part in _PEER_CODE):
        return None
    if facts.errno in _NETWORK_ERRNOS or facts.types & _SERVER_TYPES:
        return Outage.SERVER
    return Outage.TIMEOUT if facts.types & _TIMEOUT_TYPES else None


def _with_hidden_causes(error: BaseException) -> list[BaseException]:
    """Return `error` after the exceptions that `raise … from None` has hidden behind it."""
    return with_causes(error) if error.__suppress_context__ and error.__cause__ is None else [error]


def with_causes(error: BaseException) -> list[BaseException]:
    """Return `error` after all of its causes, also the hidden ones."""
    chain: list[BaseException] = []
    cause: BaseException | None = error
    while cause is not None and not any(cause is seen for seen in chain):
        chain.insert(0, cause)
        cause = cause.__cause__ or cause.__context__
    return chain


def _read(error: BaseException) -> Iterator[_Facts]:
    """Yield the facts of an exception, or those of the chain in another process for which it stands."""
    if printed := remote.printed_chain(error):
        yield from map(_read_printed, printed)
        return

    message = message_of(error)
    frames = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    types = _name_types(type(error))
    error_number = error.errno if isinstance(error, OSError) else None
    yield _Facts(
        types,
        _system_errno(types, error_number, message),
        _status_of(error) or _printed_status(message),
        names_file=isinstance(error, OSError) and error.filename is not None,
        raised_in=frames[-1] if frames else "",
    )


def _read_printed(failure: remote.RemoteFailure) -> _Facts:
    module, _, name = failure.exception.rpartition(".")
    kind = vars(sys.modules.get(module, builtins)).get(name)
    types = _name_types(kind) if isinstance(kind, type) else frozenset({_name_type(module, name)})
    errno_match = _PRINTED_ERRNO.match(failure.message)
    return _Facts(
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
    return f"{'httpx' if package == 'httpx2' else package}.{name}"


def _system_errno(types: frozenset[str], number: object, message: str) -> int | None:
    """Return the errno of a failed system call. Native code, as in torch or safetensors, passes on only its text."""
    if "ssl.SSLError" in types or "socket.gaierror" in types:  # they number their errors themselves
        return None
    if isinstance(number, int):
        return number
    if device_error_code(message) is not None:  # a network adapter returns EIO too
        return None

    # A socket between ranks may also be "not connected" or shut down.
    is_of_peer = any(name.startswith("torch.Dist") for name in types) or "gloo" in message.lower()
    numbers = {errno.EIO, errno.ESTALE} if is_of_peer else _STORAGE_ERRNOS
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
