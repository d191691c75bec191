"""A real shim that a test starts and gives orders to."""

import asyncio
import os
import secrets
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from zrun.agent.shim.client import KeepaliveThread, ShimClient
from zrun.agent.shim.lock import ShimLock
from zrun.core.host import procfs
from zrun.core.host.private_files import open_append
from zrun.core.host.procfs import Proc


@dataclass
class Bench:
    """One shim at a time, of one job."""

    folder: Path
    job: str
    boot: str = field(default_factory=lambda: secrets.token_hex(8))
    heard: list[dict[str, Any]] = field(default_factory=list)
    beats: KeepaliveThread = field(default_factory=KeepaliveThread)
    link: ShimClient | None = None
    more: list[str] = field(default_factory=list)

    async def start(self, boot: str | None = None) -> ShimClient:
        """Until it is ready."""
        self.boot = boot or self.boot
        self.heard = []
        self.link = ShimClient(self.beats, self.heard.append, self.more)
        await self.link.start(self.job, self.boot, self.folder / "lock", open_append(self.folder / "keeper.log"))
        await self.until(lambda: self.message("ready"))
        return self.link

    async def start_again(self) -> None:
        assert self.link is not None
        await self.link.close()
        await self.start(secrets.token_hex(8))

    def message(self, what: str) -> dict[str, Any]:
        return next((line for line in self.heard if line["said"] == what), {})

    async def until(self, check: Callable[[], Any], within_s: float = 120.0) -> Any:
        deadline = time.monotonic() + within_s
        while not (found := check()):
            assert time.monotonic() < deadline, f"not within {within_s} s; heard: {self.heard}"
            self.beats.tick()  # as the agent's loop does, or the lease would expire in a long wait
            await asyncio.sleep(0.01)
        return found

    async def run(self, script: str, **env: str) -> None:
        """As a process of the job, until it says that it has begun."""
        assert self.link is not None
        log = self.folder / f"{secrets.token_hex(4)}.log"
        given = {**os.environ, "ZRUN_MARK": f"{self.job}/1/{self.boot}", **env}
        self.link.spawn("toy", [sys.executable, "-c", script], given, str(self.folder), log, None)
        await self.until(lambda: log.exists() and b"begun" in log.read_bytes())

    async def kill(self) -> dict[str, Any]:
        assert self.link is not None
        self.heard.clear()
        self.link.kill(1)
        swept: dict[str, Any] = await self.until(lambda: self.message("swept"), 20)
        return swept

    def shim(self) -> int:
        assert self.link is not None
        assert self.link.pid is not None
        return self.link.pid

    def unmarked(self) -> set[Proc]:
        """Those that a successor would find in the lock file, which the shim rewrites in place."""
        with closing(ShimLock(self.folder / "lock")) as lock:
            return lock.read().unmarked_processes

    def family(self) -> set[Proc]:
        """All below the shim."""
        pids = procfs.descendants(self.shim())
        return {found.proc for pid in pids if (found := procfs.read_stat(pid)) is not None and found.alive}


@asynccontextmanager
async def bench(folder: Path) -> AsyncIterator[Bench]:
    one = Bench(folder, f"toy-{secrets.token_hex(4)}")
    try:
        yield one
    finally:
        if one.link is not None:
            await one.link.close()
        one.beats.close()


def play(folder: Path, story: Callable[[Bench], Coroutine[Any, Any, None]]) -> None:
    async def whole() -> None:
        async with bench(folder) as one:
            await story(one)

    asyncio.run(whole())


def living(family: set[Proc]) -> set[Proc]:
    return {proc for proc in family if procfs.is_alive(proc)}
