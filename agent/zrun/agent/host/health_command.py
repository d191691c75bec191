"""Runs the site's own health command, periodically and after a rank has failed."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from zrun.agent.host.children import child_process, output_lines

INTERVAL_S: Final = 60.0
TIMEOUT_S: Final = 60.0


async def run_health_command(command: str) -> str:
    """Return the problem that the shell command reports by failing, or an empty string. Raises OSError."""
    last_line_suffix = ""
    try:
        async with child_process(["sh", "-c", command]) as child, asyncio.timeout(TIMEOUT_S):
            async for line in output_lines(child):
                last_line_suffix = f": {line[:200]}"
            code = await child.wait()
    except TimeoutError:
        return f"the health command did not finish within {TIMEOUT_S:g} s"
    return f"the health command exited with code {code}{last_line_suffix}" if code else ""


class HealthCommand:
    """Runs the command in a loop, and keeps its result in `problem`.

    `changed` is called when the node becomes healthy or unhealthy.
    """

    def __init__(self, command: str, changed: Callable[[], None]) -> None:
        self.problem = ""
        self._command = command
        self._changed = changed
        self._due = asyncio.Event()

    def run_soon(self) -> None:
        self._due.set()

    async def run(self) -> None:
        """Run until cancelled, or return at once if the site has no command."""
        while self._command:
            self._due.clear()
            with contextlib.suppress(OSError):  # a failed fork says nothing about the hardware
                problem = await run_health_command(self._command)
                # While the node stays unhealthy, keep the first message, because every change would be journaled.
                if bool(problem) != bool(self.problem):
                    self.problem = problem
                    self._changed()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(INTERVAL_S):
                    await self._due.wait()
