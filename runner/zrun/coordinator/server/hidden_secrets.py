"""Hides the credentials in jobs' arguments from viewers and browsers, in every response, so that no route can omit it.

Which arguments are credentials is a guess (core/strings/scrubber.py), so programs with the admin token get the
true text.
"""

import json
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zrun.coordinator.server.auth import GRANT
from zrun.core.strings.redact import Redactor

FOR_VIEWER: Final = "zrun-for-viewer"
"""The header of a request that is made on a viewer's behalf."""
_STRING: Final = re.compile(r'(?P<identifies>"(?:job|state)": ?)?"(?:[^"\\]|\\.)*+"(?P<key>:)?')
"""Matches a JSON string. The group `key` marks an object's key, and `identifies` a job's id or state."""
_redactor = lru_cache(4)(Redactor)


def is_for_viewer(scope: Scope) -> bool:
    headers = Headers(scope=scope)
    # `scope` is ASGI's description of the request. Its GRANT has a `scope` in another sense: what the token permits.
    # A cookie shows that the client is a browser.
    return GRANT in scope and (scope[GRANT].scope == "viewer" or FOR_VIEWER in headers or "cookie" in headers)


def hide_secrets(app: ASGIApp, secrets: Callable[[], frozenset[str]]) -> ASGIApp:
    """Wrap `app`, whose API must send each JSON document or event in one piece. Keys, ids and states are kept."""

    async def hiding_app(scope: Scope, receive: Receive, send: Send) -> None:
        async def hiding_send(message: Message) -> None:
            if message["type"] == "http.response.start":
                # Hiding changes the body's length.
                del MutableHeaders(scope=message)["content-length"]
            else:
                redactor = _redactor(secrets())
                text = message.get("body", b"").decode()
                if redactor.finds_secret_in(text):
                    message["body"] = _STRING.sub(lambda string: _hide(string, redactor), text).encode()
            await send(message)

        hides = scope["type"] == "http" and scope["path"].startswith("/api/") and is_for_viewer(scope)
        await app(scope, receive, hiding_send if hides else send)

    return hiding_app


def _hide(string: re.Match[str], redactor: Redactor) -> str:
    # Clients depend on keys, ids and states, so those stay even if a secret happens to be a word such as "running".
    if string["identifies"] or string["key"]:
        return string[0]
    return json.dumps(redactor.text(json.loads(string[0])))
