"""Lends `--master-port` to the coordinator while no attempt needs it.

In a torchrun command for several nodes, that port is all that the nodes know of each other, and the script expects
torch's store on it. The coordinator therefore listens elsewhere. Between attempts, which is when nodes join, the first
node's agent answers on the port with a *referral*: an HTTP 503 whose header names the coordinator's address.
"""

import contextlib
import socket
import time
from typing import Final
from urllib.parse import urlsplit

from zrun.agent.host.networks import choose_address, networks
from zrun.core import env
from zrun.core.auth.leader import LEADER_HEADER

_REQUEST_TIMEOUT_S: Final = 5.0
_MAX_CLIENTS: Final = 512


class Referral:
    """A minimal HTTP server that `poll` drives. It never blocks, and a client that is dropped simply asks again."""

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        self._listener: socket.socket | None = None
        self._clients: dict[socket.socket, float] = {}
        """The connections whose request has yet to arrive, each with the time at which it is dropped."""

    def poll(self, coordinator: str) -> None:
        """Listen if the port is free, and refer waiting clients to the port in the URL `coordinator`."""
        # Two errors are expected. `create_server` fails while the last attempt's store still holds the port, and the
        # next poll tries again. `accept` fails once no more clients are waiting, which ends the loop.
        with contextlib.suppress(OSError):
            if self._listener is None:
                family = socket.AF_INET6 if ":" in self._host else socket.AF_INET
                self._listener = socket.create_server((self._host, self._port), family=family, backlog=_MAX_CLIENTS)
                self._listener.setblocking(False)
            while len(self._clients) < _MAX_CLIENTS:
                client, _ = self._listener.accept()
                client.setblocking(False)
                self._clients[client] = time.monotonic() + _REQUEST_TIMEOUT_S

        for client, deadline in list(self._clients.items()):
            if _answer(client, urlsplit(coordinator).port) or time.monotonic() >= deadline:
                del self._clients[client]
                client.close()

    def close(self) -> None:
        """Free the port at once."""
        for client in self._clients:
            client.close()
        if self._listener is not None:
            self._listener.close()
        self._listener = None
        self._clients = {}


def _answer(client: socket.socket, port: int | None) -> bool:
    """Send the referral if the client's request has arrived, and return whether the connection can be closed.

    The referral normally names the local address of this connection. If the user has chosen another network for the
    ranks, it names this node's address on that network.
    """
    try:
        client.recv(1 << 16)  # closing with unread data would reset the connection
        host = choose_address(client.getsockname()[0], networks(), env.snapshot())
        url = f"http://{f'[{host}]' if ':' in host else host}:{port}"
        lines = (
            "HTTP/1.1 503 Service Unavailable",
            f"{LEADER_HEADER}: {url}",
            "Content-Length: 0",
            "Connection: close",
        )
        client.send("\r\n".join((*lines, "", "")).encode())
    except BlockingIOError:
        return False
    except OSError:
        pass  # for example, the client has hung up
    return True
