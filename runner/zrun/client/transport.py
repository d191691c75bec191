"""Sends one HTTP request to a coordinator.

Plain HTTP uses the standard library, because importing httpx2 would add 0.1 s and 8 MiB to every launch. HTTPS uses
httpx2, which knows the kinds of proxy.
"""

import select
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from ipaddress import ip_address
from typing import Final, Protocol
from urllib.parse import quote, urlsplit

from zrun.client.address import parse_address

_UNESCAPED_IN_URL: Final = "%/?:@!$&'()*+,;="


class TransportError(Exception):
    """A request has failed without a response."""


class NotSentError(TransportError):
    """The request has not reached a coordinator, so it is safe to repeat."""


@dataclass(frozen=True, slots=True)
class Response:
    """The names of the `headers` are in lower case."""

    status: int
    reason: str
    headers: Mapping[str, str]
    text: str


class Transport(Protocol):
    def request(self, method: str, target: str, headers: Mapping[str, str], body: str | None) -> Response:
        """Send a request for a path with its query. Raises NotSentError, or else TransportError or TimeoutError."""

    def close(self) -> None: ...


def open_transport(address: str, timeout_s: float) -> Transport:
    """Return the transport for a URL, which connects at its first request. Raises UsageError if it is invalid."""
    scheme, host = parse_address(address)
    return _Https(address, host, timeout_s) if scheme == "https" else _PlainHttp(address, host, timeout_s)


class _PlainHttp:
    """Keeps its connections open between requests. It uses no proxy, which could read the token."""

    def __init__(self, address: str, host: str, timeout_s: float) -> None:
        self._url = urlsplit(address)
        self._host = host
        self._timeout_s = timeout_s
        self._idle: list[HTTPConnection] = []

    def request(self, method: str, target: str, headers: Mapping[str, str], body: str | None) -> Response:
        connection = self._take_connection()
        try:
            connection.request(method, quote(self._url.path + target, safe=_UNESCAPED_IN_URL), body, dict(headers))
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        except BaseException as error:
            connection.close()
            if isinstance(error, ValueError):  # as for a newline in the token, which the original message would show
                raise TransportError("a header has an invalid character") from None
            if isinstance(error, OSError | HTTPException) and not isinstance(error, TimeoutError):
                raise TransportError(str(error)) from error
            raise

        self._idle.append(connection)
        return Response(
            response.status, response.reason, {name.lower(): value for name, value in response.getheaders()}, text
        )

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()

    def _take_connection(self) -> HTTPConnection:
        """Return an idle connection that is still open, or a new one. Raises NotSentError."""
        try:
            connection = self._idle.pop()
        except IndexError:
            pass
        else:
            # `sock` is None if the last response has ended the connection, as with `Connection: close`.
            if connection.sock is not None and not _is_closed_by_peer(connection.sock):
                return connection
            connection.close()

        try:
            connection = HTTPConnection(self._host, self._url.port or 80, timeout=self._timeout_s)
            connection.connect()
        except (OSError, HTTPException, UnicodeError) as error:
            raise NotSentError(str(error)) from error
        return connection


def _is_closed_by_peer(idle: socket.socket) -> bool:
    """Return whether an idle socket is readable. No response is due, so that can only mean that it was closed."""
    poll = select.poll()
    poll.register(idle, select.POLLIN)
    return bool(poll.poll(0))


class _Https:
    def __init__(self, address: str, host: str, timeout_s: float) -> None:
        import httpx2

        from zrun.core.auth.tls import client_context

        uses_proxy = not _is_private_host(host)
        self._client = httpx2.Client(base_url=address, timeout=timeout_s, verify=client_context(), trust_env=uses_proxy)

    def request(self, method: str, target: str, headers: Mapping[str, str], body: str | None) -> Response:
        import httpx2

        try:
            response = self._client.request(method, target, headers=headers, content=body)
        except (httpx2.ConnectError, httpx2.ConnectTimeout) as error:
            raise NotSentError(str(error)) from error
        except httpx2.TimeoutException as error:
            raise TimeoutError(str(error)) from error
        except httpx2.TransportError as error:
            raise TransportError(str(error)) from error
        return Response(response.status_code, response.reason_phrase, dict(response.headers), response.text)

    def close(self) -> None:
        self._client.close()


def _is_private_host(host: str) -> bool:
    """Whether the host is local or on a private network, where an HTTP proxy could not reach it."""
    try:
        return ip_address(host).is_private
    except ValueError:
        return host == "localhost"
