"""Lets a command's coordinator or agent serve the launches below that command, as its *guests*.

A launch then needs no coordinator and agent of its own. This is the server's side of the protocol in guests.py.

The *command* is a job such as `zrun python sweep.py`, whose script starts launchers. For each launch, a takeover
process connects (`_accept`) and sends an *offer* with its run directory and environment (`_receive`). The server then
acts as that launch's coordinator or agent (`_host`), and finally sends the exit code that such a process would have
had.
"""

import asyncio
import os
import socket
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TextIO

from zrun.core import env
from zrun.core.compat import Self
from zrun.core.ipc import console, guests
from zrun.core.run_dir import RunFolder

_CRASHED: Final = 1
"""The exit code that a guest gets if serving it has raised an exception."""


@dataclass(eq=False, slots=True)
class Guest:
    """A launch that is being served. It is *dismissed* when its takeover process hangs up, or the server closes."""

    folder: RunFolder
    port: int
    """The port on which the launch's coordinator listened before, or 0."""
    log: TextIO
    connection: socket.socket
    _is_dismissed: bool = False
    _end: Callable[[], object] | None = None

    def on_dismissal(self, end: Callable[[], object]) -> None:
        """Call `end` when the guest is dismissed, or at once if that has already happened."""
        self._end = end
        if self._is_dismissed:
            end()

    def dismiss(self) -> None:
        if not self._is_dismissed and self._end is not None:
            self._end()
        self._is_dismissed = True


class GuestServer:
    """Runs `serve` in a task of its own for each guest that connects during the block.

    Within that task, `zrun.core.env` shows the launcher's variables. An exception ends only that task, and its takeover
    process then connects again. At the end of the block, all guests are dismissed and awaited.
    """

    def __init__(self, command: RunFolder, program: str, serve: Callable[[Guest], Awaitable[int]]) -> None:
        self._address = guests.address(command, program)
        self._serve = serve
        self._listener = socket.socket(socket.AF_UNIX)
        self._tasks: set[asyncio.Task[None]] = set()
        self._guests: set[Guest] = set()
        self._is_closing = False

    async def __aenter__(self) -> Self:
        with suppress(OSError):  # without this socket, each launch starts a coordinator and an agent of its own
            self._listener.bind(self._address)
            self._listener.listen()
            self._listener.setblocking(False)
            asyncio.get_running_loop().add_reader(self._listener.fileno(), self._accept)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_closing = True
        asyncio.get_running_loop().remove_reader(self._listener.fileno())
        self._listener.close()
        for guest in self._guests:
            guest.dismiss()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(self) -> None:
        with suppress(OSError):  # the caller has gone
            connection, _ = self._listener.accept()
            task = asyncio.create_task(self._receive(connection))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _receive(self, connection: socket.socket) -> None:
        """Handle one connection: read the guest's offer, serve it, and send the exit code."""
        with connection, suppress(OSError):  # the takeover process has gone
            if not console.is_same_user(connection):
                return

            connection.settimeout(guests.TIMEOUT_S)
            message, (log_descriptor,) = await asyncio.to_thread(guests.receive, connection)
            offer = guests.Offer(**message)

            stream = os.fdopen(log_descriptor, "a", encoding="utf-8", errors="backslashreplace")
            try:
                guest = Guest(RunFolder(Path(offer.run_dir)), offer.port, stream, connection)
                with env.viewed_as(offer.variables):
                    # A guest that arrives while the server closes is not served, and gets no exit code.
                    code = None if self._is_closing else await self._host(guest)
            finally:
                await asyncio.to_thread(_close, stream)
            guests.send(connection, {"do": guests.EXIT, "code": code})

    async def _host(self, guest: Guest) -> int:
        """Run `serve` for the guest and return its exit code. The guest is dismissed if its connection ends."""
        loop = asyncio.get_running_loop()
        descriptor = guest.connection.fileno()

        def hung_up() -> None:
            loop.remove_reader(descriptor)
            guest.dismiss()

        # Nothing is sent after the offer, so the socket becomes readable only when the other side shuts it down.
        loop.add_reader(descriptor, hung_up)
        self._guests.add(guest)
        try:
            return await self._serve(guest)
        except Exception:  # the command and its other launches go on
            await asyncio.to_thread(guest.log.write, traceback.format_exc())
            return _CRASHED
        finally:
            self._guests.discard(guest)
            loop.remove_reader(descriptor)


def _close(stream: TextIO) -> None:
    with suppress(OSError):  # a full disk
        stream.close()
