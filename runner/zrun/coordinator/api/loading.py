"""Loads the FastAPI application, which is slow to import, while the coordinator already serves its agents.

The gateway receives all requests, and answers the agents by itself. Once the application is *mounted* behind it, the
full API is available too.
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from starlette.types import ASGIApp
from structlog.typing import FilteringBoundLogger

from zrun.coordinator.api.errors import error_response
from zrun.coordinator.api.gateway import Gateway
from zrun.coordinator.api.stream import ChangeFeed
from zrun.coordinator.commands import Commands
from zrun.core.garbage import long_lived_objects

if TYPE_CHECKING:
    from fastapi import APIRouter

_IMPORT_SWITCH_INTERVAL_S: Final = 0.0002
"""Python's thread switch interval while a thread imports the API.

With the default, the event loop would wait 5 ms for the GIL after each system call.
"""

RouterFactories = Sequence[Callable[[], "APIRouter"]]


class ApiLoader:
    """A standalone coordinator calls `mount` at its start, and an embedded one calls `mount_when_wanted`."""

    def __init__(
        self, gateway: Gateway, commands: Commands, changes: ChangeFeed, log: FilteringBoundLogger, *, is_guest: bool
    ) -> None:
        self._gateway = gateway
        self._commands = commands
        self._changes = changes
        self._log = log
        self._is_guest = is_guest
        """A *guest* coordinator serves one launch, such as a torchrun line in a script, inside another's process."""

    async def mount(self, routers: RouterFactories) -> None:
        """Import and build the HTTP routes in a thread. They take as long as the rest of the start-up."""

        def build() -> ASGIApp:
            from zrun.coordinator.api.app import create_api

            return create_api(self._gateway, self._commands, self._changes, [make() for make in routers])

        interval_s = sys.getswitchinterval()
        sys.setswitchinterval(_IMPORT_SWITCH_INTERVAL_S)
        try:
            # `long_lived_objects` exempts objects from garbage collection, which saves scanning them. A guest ends
            # before its process does, so its objects must stay collectable.
            with contextlib.nullcontext() if self._is_guest else long_lived_objects():
                self._gateway.mount(await asyncio.to_thread(build))
        finally:
            sys.setswitchinterval(interval_s)

    async def mount_when_wanted(self, routers: RouterFactories) -> None:
        """Load the full API at the first request for it, which most embedded jobs never make.

        By then, someone may have changed the installed packages. If the import fails, every such request gets an error.
        """
        await self._gateway.api_requested.wait()
        try:
            await self.mount(routers)
        except Exception as error:  # the job goes on without it
            why = f"{type(error).__name__}: {error}"
            self._log.exception("the API cannot be loaded", why=why)
            hint = f"repair zrun's installation, then `kill -KILL {os.getpid()}` on its host; the job keeps running"
            self._gateway.mount(error_response(500, f"the coordinator cannot load its API ({why})", hint))
