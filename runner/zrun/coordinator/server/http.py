"""The coordinator's listening socket, TLS certificate and token.

They outlast a `Server`, so that a coordinator keeps its address when it turns from a follower into the leader.
"""

import asyncio
import contextlib
import errno
import hashlib
import os
import resource
import secrets
import signal
import socket
import ssl
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import uvicorn
from starlette.types import ASGIApp
from structlog.typing import FilteringBoundLogger

from zrun.coordinator.server.auth import is_loopback
from zrun.coordinator.server.logouts import Logouts
from zrun.coordinator.server.tokens import Keys
from zrun.core.auth.exposed_token import locate_token
from zrun.core.errors import LaunchError, UsageError, ZrunError
from zrun.core.host.atomic_files import create_exclusive
from zrun.core.host.ports import describe_holder
from zrun.core.host.trust import is_own
from zrun.core.run_dir import RunFolder
from zrun.wire.frames import LARGEST_UP

MAX_OPEN_FILES: Final = 1 << 17
DRAIN_POLL_S: Final = 0.01


class Certificate:
    """Holds the server's SSL `context`. Raises UsageError if the files are unusable."""

    def __init__(self, cert: Path, key: Path) -> None:
        self._cert = cert
        self._key = key
        self.context = self._load()

    def reload(self) -> None:
        """Reload the files for new connections. Raises UsageError and changes nothing if they are unusable."""
        self._load()  # validate separately: a mismatched key would break the live context
        self.context.load_cert_chain(self._cert, self._key)

    def _load(self) -> ssl.SSLContext:
        hint = "--tls-cert takes a PEM file with the certificate and its chain, --tls-key one with its key"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            if self._key.stat().st_mode & 0o007:
                raise UsageError(f"{self._key} is world-readable", f"chmod o= {self._key}")
            # The empty password prevents a terminal prompt, which a service cannot answer.
            context.load_cert_chain(self._cert, self._key, password=lambda: b"")
        except ssl.SSLError as error:
            raise UsageError(
                f"{self._cert} and {self._key} are not a matching certificate and key: {error}", hint
            ) from error
        except OSError as error:
            raise UsageError(f"{error.filename or self._cert} cannot be read: {error.strerror}", hint) from error
        return context


class Listener:
    """Listens from construction until `close()`. Clients wait in the backlog until a server runs.

    `tls` has the files of the certificate and its key. Without them, only a loopback `host` is accepted, unless
    `plain_http` is set. `aliases` are other names or addresses under which clients reach this host. `is_of_run` is set
    for a run's own coordinator; see `read_token`.
    """

    def __init__(
        self,
        host: str,
        port: int,
        token_file: Path,
        tls: tuple[Path, Path] | None,
        log: FilteringBoundLogger,
        *,
        plain_http: bool,
        aliases: tuple[str, ...] = (),
        is_of_run: bool = False,
    ) -> None:
        if not is_loopback(host) and not plain_http and tls is None:
            raise UsageError(
                f"binding to {host} would send tokens and secrets over the network in the clear",
                "pass --tls-cert and --tls-key, or --plain-http on a trusted network",
            )

        self.host = host
        self.aliases = aliases
        self._log = log
        self._certificate = Certificate(*tls) if tls else None
        self._read_token = partial(read_token, token_file, is_of_run=is_of_run)
        self.token = self._read_token()
        logouts = Logouts(token_file.with_name("logouts"), lambda why: log.warning("logout not stored", why=why))
        self.keys = Keys(self.token, logouts)
        """Verifies the credentials of requests."""
        self._socket = bind(host, port)

    @property
    def address(self) -> str:
        scheme = "http" if self._certificate is None else "https"
        return f"{scheme}://{_url_host(self.host, self.aliases)}:{self._socket.getsockname()[1]}"

    def create_server(self, app: ASGIApp) -> "Server":
        """Return a server for `app` on this socket. This also raises the process's limit of open files."""
        # No pings from here: agents report every second and ping for themselves, and ten thousand timers cost more
        # than the reports do.
        return Server(
            uvicorn.Config(
                app,
                ws="websockets-sansio",
                http=select_http_protocol(raise_open_file_limit(), self._log),
                loop="uvloop",
                lifespan="off",
                log_config=None,
                access_log=False,
                ws_per_message_deflate=False,
                # The largest frame that an agent may send.
                ws_max_size=LARGEST_UP,
                ws_ping_interval=None,
                server_header=False,
                timeout_graceful_shutdown=2,
                proxy_headers=False,
            ),
            self._socket,
            self._certificate.context if self._certificate else None,
        )

    def install_signal_handlers(self, loop: asyncio.AbstractEventLoop) -> None:
        """Install signal handlers. SIGHUP reloads the token and certificate.

        SIGUSR1 and SIGUSR2 are ignored: schedulers send them to all processes of a job, and the agents act on them.
        """
        loop.add_signal_handler(signal.SIGHUP, self.reload)
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            loop.add_signal_handler(
                number, partial(self._log.info, "signal ignored", why=f"{number.name} is for agents")
            )

    def reload(self) -> None:
        """Reload the token and certificate, keeping the old value of either if it cannot be read."""
        try:
            self.token = self._read_token()
            self.keys.replace(self.token)
            self._log.info("token reloaded", why="SIGHUP")
        except (ZrunError, OSError) as error:
            self._log.warning("token reload failed", why=str(error))

        if self._certificate is None:
            return
        try:
            self._certificate.reload()
            self._log.info("certificate reloaded", why="SIGHUP")
        except UsageError as error:
            self._log.warning("certificate reload failed", why=str(error))

    def close(self) -> None:
        self._socket.close()


class Server(uvicorn.Server):
    """A uvicorn server without signal handling, which would re-raise signals and replace our exit code."""

    def __init__(self, config: uvicorn.Config, listening: socket.socket, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(config)
        self.ready_event = asyncio.Event()
        """Is set once the server accepts connections."""
        self._listening = listening
        self._tls = tls

    async def serve_until_stopped(self) -> None:
        """Serve until `should_exit`. uvicorn gets a duplicate of the socket, so the original keeps listening."""
        await self.serve(sockets=[self._listening.dup()])

    async def drain(self, timeout_s: float) -> None:
        """Leave new clients in the backlog, and serve those that were accepted until they have gone.

        uvicorn's own shutdown hangs up on a client whose request it has not read yet.
        """
        if not self.started:
            return
        for acceptor in self.servers:
            acceptor.close()

        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            # The pause comes first, because a connection is listed only in the loop's turn after it was accepted.
            await asyncio.sleep(DRAIN_POLL_S)
            if not self.server_state.connections:
                return

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        self.config.ssl = self._tls  # older versions of uvicorn have no option for a context
        await super().startup(sockets)
        self.ready_event.set()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


def bind(host: str, port: int) -> socket.socket:
    """Return a listening socket. Raises UsageError if `host` cannot be resolved, LaunchError if binding fails."""
    try:
        family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
        sock = socket.socket(family, socket.SOCK_STREAM)
    except OSError as error:
        raise UsageError(f"{host!r} is not an address of this machine: {error}") from error

    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind(address)
        sock.listen(2048)
    except OSError as error:
        sock.close()
        holder = describe_holder(port) if error.errno == errno.EADDRINUSE else ""
        why = f"{error.strerror} by {holder}" if holder else error.strerror
        raise LaunchError(f"cannot listen on {host}:{port}: {why}", "choose another --port, or 0 for any") from error
    sock.setblocking(False)
    return sock


def read_token(path: Path, *, is_of_run: bool = False) -> str:
    """Read the token file, creating it if needed. Raises ZrunError if it is invalid or not private.

    A run's token is judged as its directory is, so it may have the owner to which the file system maps this user.
    """
    if is_of_run:
        path = locate_token(RunFolder(path.parent))
    with contextlib.suppress(FileExistsError):
        create_exclusive(path, (secrets.token_hex(32) + "\n").encode())
    handle = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    with os.fdopen(handle) as file:
        status = os.fstat(file.fileno())
        token = file.read(4096).strip()

    if not (is_own(path, status) if is_of_run else status.st_uid == os.geteuid()):
        hint = "remove it, or use a directory in which your files belong to you"
        raise ZrunError(f"{path} belongs to another user (uid {status.st_uid})", hint)
    if status.st_mode & 0o077:
        raise ZrunError(f"{path} is readable by other users", f"chmod 600 {path}")
    if len(token) < 16 or not token.isascii() or not token.isprintable():
        raise ZrunError(f"{path} does not contain a valid token", f"remove it to generate a new one: rm {path}")
    return token


def fingerprint_token(token: str) -> str:
    """Return a digest with which two coordinators can check that they share a token."""
    return hashlib.sha256(b"zrun coordinators\0" + token.encode()).hexdigest()[:16]


def _url_host(host: str, aliases: tuple[str, ...]) -> str:
    """Return the host for the server's URL. For 0.0.0.0 or ::, that is an alias that is an IP, or the host's name."""
    ip_aliases = (alias for alias in aliases if ":" in alias or alias.replace(".", "").isdigit())
    name = next(ip_aliases, socket.gethostname()) if host in ("0.0.0.0", "::") else host  # noqa: S104 - shown only
    return f"[{name}]" if ":" in name else name


def select_http_protocol(open_files: int, log: FilteringBoundLogger) -> Any:
    """Return uvicorn's `http` option. The fallback limits header size but not slow clients, so it logs a warning.

    connections.py subclasses uvicorn internals, which any release may move, so it is imported only here.
    """
    try:
        from zrun.coordinator.server.connections import MAX_INCOMPLETE, IncompleteRequests, LimitedHttp
    except ImportError as error:
        log.warning(
            "slow-client limits disabled",
            why=f"{error}; install an older uvicorn or run the coordinator behind a proxy",
        )
        return "h11"
    # Incomplete requests may take a quarter of the descriptors, which leaves the rest for agents and files.
    return partial(LimitedHttp, IncompleteRequests(min(MAX_INCOMPLETE, max(10, open_files // 4))))


def raise_open_file_limit() -> int:
    """Try to raise the soft limit, since every agent needs a connection. Return the target."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    target = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(MAX_OPEN_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < target:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target, hard))
    return target
