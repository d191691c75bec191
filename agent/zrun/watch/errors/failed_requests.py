"""Remembers the servers whose latest answer to fsspec was a failure.

If a server is down, fsspec's `exists`, `isfile` and `glob` drop the exception and answer that there is no such file.
The script then raises something like FileNotFoundError, which looks like a bug. To recognize the outage behind it, the
error report asks `has_just_failed`.

fsspec makes its requests with aiohttp, so the hooks here observe aiohttp's responses and its connection errors.
"""

import threading
import time
from http import HTTPStatus
from typing import Any, Final

from zrun.core.hooks.patches import Patches

_RECENT_S: Final = 30.0
_FSSPEC_THREAD: Final = "fsspecIO"
_failed_at: Final[dict[tuple[str, int], float]] = {}
"""The monotonic time of each server's failure, by host and port."""


def is_unavailable(status: int) -> bool:
    """Return whether an HTTP status asks the client to try again later."""
    return status == HTTPStatus.TOO_MANY_REQUESTS or status >= HTTPStatus.INTERNAL_SERVER_ERROR


def has_just_failed() -> bool:
    """Return whether a server has just failed this process, and has not answered properly since."""
    return any(time.monotonic() - at < _RECENT_S for at in list(_failed_at.values()))


def _note_response(response: Any, /, *_: Any, **__: Any) -> None:
    server = (response.url.host, response.url.port)
    if response.status and is_unavailable(response.status):
        _note_failure(server)
    else:
        _failed_at.pop(server, None)


def _note_unreachable(_error: BaseException, connection_key: Any = None, /, *_: Any, **__: Any) -> None:
    """Observe the creation of aiohttp's ClientConnectorError, whose first argument names the server."""
    if connection_key is not None:
        _note_failure((connection_key.host, connection_key.port))


def _note_failure(server: tuple[str, int]) -> None:
    # fsspec makes all its requests on one thread. Other requests may go to servers that the script can do without.
    if threading.current_thread().name != _FSSPEC_THREAD:
        return

    # Drop the entries once all have expired, so that they do not pile up in a script that reads from many servers.
    if not has_just_failed():
        _failed_at.clear()
    _failed_at[server] = time.monotonic()


def install(patches: Patches, _rank: object = None) -> None:
    patches.observe("ClientResponse.release", _note_response)
    patches.observe("ClientConnectorError.__init__", _note_unreachable)
