"""Remembers the servers whose latest answer to fsspec was a failure.

fsspec's `exists`, `isfile` and `glob` turn such a failure into "no such file" and drop the exception. What the script
then raises has no cause that shows the outage. fsspec makes its requests with aiohttp, on a thread of its own.
"""

import threading
import time
from http import HTTPStatus
from typing import Any, Final

from zrun.core.hooks.patches import Patches
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext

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


def _note_unreachable(_error: BaseException, key: Any = None, /, *_: Any, **__: Any) -> None:
    if key is not None:
        _note_failure((key.host, key.port))


def _note_failure(server: tuple[str, int]) -> None:
    if threading.current_thread().name != _FSSPEC_THREAD:  # the script may well do without another server
        return
    if not has_just_failed():
        _failed_at.clear()  # a crawler meets many dead servers
    _failed_at[server] = time.monotonic()


def install(patches: Patches, rank: RankContext) -> None:
    guard = Guard(patches.feature.name, rank.warn)
    patches.observe("ClientResponse.release", _note_response, guard)
    patches.observe("ClientConnectorError.__init__", _note_unreachable, guard)
