"""Runs diagnostic child processes, which may hang in a driver where not even SIGKILL ends them."""

import asyncio
import contextlib
import os
import signal
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final

from zrun.core.env import snapshot

_REAP_S: Final = 2.0
_MAX_LINE_BYTES: Final = 1 << 20


@contextlib.asynccontextmanager
async def child_process(
    argv: Sequence[str], env: Mapping[str, str] | None = None, cwd: str | None = None, *, stdin: int = DEVNULL
) -> AsyncIterator[Process]:
    """Start a process with its stderr merged into stdout, and kill its process group on exit. Raises OSError."""
    env = snapshot() if env is None else env
    child = await asyncio.create_subprocess_exec(
        *argv, env=env, cwd=cwd, stdin=stdin, stdout=PIPE, stderr=STDOUT, start_new_session=True, limit=_MAX_LINE_BYTES
    )
    try:
        yield child
    finally:
        if child.returncode is None or (child.stdout is not None and not child.stdout.at_eof()):
            with contextlib.suppress(OSError):
                os.killpg(child.pid, signal.SIGKILL)
        if child.stdin is not None:
            child.stdin.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_REAP_S):
                await child.communicate()


async def output_lines(child: Process) -> AsyncIterator[str]:
    """Yield the child's lines, skipping blank and overlong ones."""
    while child.stdout is not None and not child.stdout.at_eof():
        try:
            line = (await child.stdout.readline()).decode(errors="replace").strip()
        except ValueError:
            continue
        if line:
            yield line
