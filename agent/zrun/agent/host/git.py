"""Asks git about the repository of a job's code, without writing to it or contacting a remote."""

import asyncio
import contextlib
import re
from pathlib import Path
from typing import Final

from zrun.agent.host.children import child_process, output_lines
from zrun.core import env
from zrun.wire.versions import GitState

TIMEOUT_S: Final = 30.0
_GIT: Final = ("git", "--no-optional-locks", "--literal-pathspecs", "-c", "core.fsmonitor=false")
"""Without the first option, `git status` takes the index's lock. A file system monitor would start a daemon."""
_COMMIT: Final = re.compile(r"[0-9a-f]{40,64}")
_CHANGE: Final = re.compile(r"[12u] \S\S ")
"""The start of a changed file's line in `--porcelain=v2`. Warnings arrive among those lines."""


async def find_commit(workdir: Path, script: Path | None) -> GitState | None:
    """Return the commit of the repository that tracks the script, or else of the one around `workdir`."""
    folder = workdir
    if script is not None and await _run(script.parent, "ls-files", "--error-unmatch", "--", script.name) is not None:
        folder = script.parent
    match await _run(folder, "rev-parse", "--show-toplevel", "HEAD"):
        case [*_, root, commit] if _COMMIT.fullmatch(commit):
            return GitState(root, commit)
    return None


async def is_modified(root: Path) -> bool | None:
    """Return whether tracked files differ from the commit, or None if git does not tell."""
    lines = await _run(root, "status", "--porcelain=v2", "--untracked-files=no", "--no-renames")
    return None if lines is None else any(map(_CHANGE.match, lines))


async def _run(folder: Path, *arguments: str) -> list[str] | None:
    """Return git's output, or None if it is missing, fails or takes too long."""
    # With -C it is git that enters the folder, whose storage may stall. A partial clone would fetch missing objects.
    command = [*_GIT, "-C", str(folder), *arguments]
    with contextlib.suppress(OSError, TimeoutError):
        async with child_process(command, env.snapshot() | {"GIT_NO_LAZY_FETCH": "1"}) as child:
            async with asyncio.timeout(TIMEOUT_S):
                lines = [line async for line in output_lines(child)]
                return lines if await child.wait() == 0 else None
    return None
