"""Selects the HTTP implementation that uvicorn uses.

connections.py subclasses uvicorn internals, which any release may move. It is imported only here, with a fallback to
uvicorn's own implementation, so that the coordinator still starts.
"""

import contextlib
import resource
from functools import partial
from typing import Any, Final

from structlog.typing import FilteringBoundLogger

MAX_OPEN_FILES: Final = 1 << 17


def select_http_protocol(open_files: int, log: FilteringBoundLogger) -> Any:
    """Return uvicorn's `http` option. The fallback limits header size but not slow clients, so it logs a warning."""
    try:
        from zrun.coordinator.server.connections import MAX_INCOMPLETE, IncompleteRequests, LimitedHttp
    except ImportError as error:
        log.warning(
            "slow-client limits disabled",
            why=f"{error}; install an older uvicorn or run the coordinator behind a proxy",
        )
        return "h11"
    return partial(LimitedHttp, IncompleteRequests(min(MAX_INCOMPLETE, max(10, open_files // 4))))


def raise_open_file_limit() -> int:
    """Try to raise the soft limit, since every agent needs a connection. Return the target."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(MAX_OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < target:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
    return target
