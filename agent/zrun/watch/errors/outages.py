"""Recognizes the exceptions of an outage: storage or a server that is away for now.

It judges each exception of a chain by its types, errno and HTTP status. For example:

    OSError with EIO or ESTALE                        STORAGE
    a refused connection, or HTTP 429 or 503          SERVER
    a bare TimeoutError                               TIMEOUT
    HTTP 404, or a refused certificate                no outage, since waiting would not help
    a connection error inside torch.distributed       no outage, since the peer is one of the job's processes
"""

import errno
from collections.abc import Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Final

from zrun.core.diagnosis.outage import Outage
from zrun.watch.errors import failed_requests
from zrun.watch.errors.exception_facts import STORAGE_ERRNOS, ExceptionFacts, read_facts

FOUND_IN_WORKER: Final = "_zrun_outage"
"""The attribute in which a loader's worker passes on its finding. It sees more than the traceback shows."""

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


_DROPPED_ANSWER: Final = ExceptionFacts(
    frozenset(), None, HTTPStatus.SERVICE_UNAVAILABLE, names_file=False, raised_in=""
)
"""An HTTP 503 that is added to a chain if fsspec has turned a failed request into "no such file" without a cause."""


def find_outage(errors: Sequence[BaseException]) -> Outage | None:
    """Return the outage that a chain of exceptions shows, if any. The chain is ordered root first."""
    try:
        chain: list[ExceptionFacts] = []
        for error in errors:
            for link in _with_hidden_causes(error):
                chain += read_facts(link)
        if _may_be_disguised(errors[0]) and failed_requests.has_just_failed():
            chain.insert(0, _DROPPED_ANSWER)

        worker_findings = (vars(error).get(FOUND_IN_WORKER) for error in errors)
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


def _judge_chain(chain: list[ExceptionFacts]) -> Outage | None:
    """Return the outage that the chain shows. If it has HTTP answers, the last of them decides."""
    if any(_REFUSED_CERTIFICATE in facts.types for facts in chain):
        return None

    answer_indices = [index for index, facts in enumerate(chain) if facts.status is not None]
    if not answer_indices:
        outages = [_judge(facts) for facts in chain]
        # If the chain shows several kinds, the order of the enum decides.
        return next((outage for outage in Outage if outage in outages), None)

    last_answer, *later_errors = chain[answer_indices[-1] :]
    if failed_requests.is_unavailable(last_answer.status or 0):
        return Outage.SERVER
    # The server has refused the request, which s3fs reports as EIO. Only a later try elsewhere can be an outage.
    return Outage.SERVER if Outage.SERVER in map(_judge, later_errors) else None


def _judge(facts: ExceptionFacts) -> Outage | None:
    # A network error that names a file comes from a network file system, such as NFS.
    if facts.errno in STORAGE_ERRNOS or (facts.errno in _NETWORK_ERRNOS and facts.names_file):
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
