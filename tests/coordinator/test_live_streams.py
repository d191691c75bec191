"""The status and dashboard streams as jobs come and go, tested without sockets."""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from tests.support.coordinator.site import TOKEN, Site, site

from zrun.coordinator.commands import submit_job
from zrun.core.auth.tokens import Grant, Scope, derive_scoped_token
from zrun.decisions.events import Submitted
from zrun.spec.job import JobSpec, spec_to_dict

__all__ = ["site"]  # a fixture
PAGE = "/api/stream/page"
STREAMS = ("/api/stream", PAGE)


class Reader:
    """What came over one connection: (event, job), in order."""

    def __init__(self) -> None:
        self.status = 0
        self.heard: list[tuple[str, str]] = []
        self.over = False
        self._text = ""
        self.came = asyncio.Event()

    async def send(self, message: Any) -> None:
        self.status = message.get("status", self.status)
        *whole, self._text = (self._text + message.get("body", b"").decode()).split("\n\n")
        for event in whole:
            told = dict(line.split(": ", 1) for line in event.splitlines() if not line.startswith(":"))
            if "data" in told and told["event"] != "beat":
                self.heard.append((told["event"], json.loads(told["data"])["job"]))
        self.came.set()

    async def until(self, what: Callable[[], Any]) -> None:
        async with asyncio.timeout(30):
            while not what():
                self.came.clear()
                await self.came.wait()


@contextlib.asynccontextmanager
async def reading(site: Site, path: str, query: str = "", token: str = TOKEN) -> AsyncIterator[Reader]:
    reader, asked = Reader(), iter([{"type": "http.request", "body": b"", "more_body": False}])

    async def receive() -> Any:
        return next(asked, None) or await asyncio.Event().wait()

    async def serve() -> None:
        await site.gated(scope, receive, reader.send)
        reader.over = True
        reader.came.set()

    headers = [(b"host", b"127.0.0.1"), (b"authorization", f"Bearer {token}".encode())]
    scope = {
        "type": "http",
        "method": "GET",
        "path": path,
        "raw_path": path.encode(),
        "query_string": query.encode(),
        "headers": headers,
        "scheme": "http",
        "http_version": "1.1",
        "client": ("127.0.0.1", 1),
        "root_path": "",
        "server": ("127.0.0.1", 7777),
        "asgi": {"version": "3.0"},
    }
    serving = asyncio.create_task(serve())
    try:
        await reader.until(lambda: reader.status)
        yield reader
    finally:
        serving.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await serving


def hand_in(site: Site, job: str) -> None:
    submit_job(
        site.cluster, Submitted(job, spec_to_dict(JobSpec(name=job[:3], run=["x.py"])), str(site.folder.parent / job))
    )


@pytest.mark.parametrize("path", STREAMS)
def test_an_evicted_job_ends_no_live_stream(site: Site, path: str) -> None:
    async def scene() -> None:
        site.changes.mark_changed("toy-0001")
        hand_in(site, "old-0002")
        query = "job=toy-0001&job=old-0002" if path == PAGE else ""
        async with reading(site, path, query) as before:
            await before.until(lambda: {job for _, job in before.heard} == {"toy-0001", "old-0002"})
            site.cluster.forget("old-0002")
            site.changes.mark_changed("old-0002")  # a node that still holds it, or a paper that was on its way
            async with reading(site, path, query) as later:
                await later.until(lambda: later.heard)
                site.changes.mark_changed("toy-0001")
                count = len(before.heard)
                await before.until(lambda: len(before.heard) > count)
                assert "old-0002" not in {job for _, job in later.heard}
                assert not before.over
                assert not later.over

    asyncio.run(scene())


@pytest.mark.parametrize("path", STREAMS)
@pytest.mark.parametrize("ends", ["its time is over", "the admin token was replaced"])
def test_a_live_stream_ends_with_its_token(site: Site, path: str, ends: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene() -> None:
        until = int(time.time()) + 3600
        site.changes.mark_changed("toy-0001")
        query = "job=toy-0001" if path == PAGE else ""
        async with reading(
            site, path, query, derive_scoped_token(TOKEN, Grant(Scope.VIEWER, expires_at=until))
        ) as reader:
            await reader.until(lambda: reader.heard)
            if "time" in ends:
                monkeypatch.setattr(site.gated._auth, "_wall", lambda: until + 0.01)
            else:
                site.keys.replace("another-token-of-enough-length")
            hand_in(site, "new-0002")
            await reader.until(lambda: reader.over)
            assert "new-0002" not in {job for _, job in reader.heard}

    asyncio.run(scene())


def test_the_first_job_is_pushed_to_an_empty_dashboard(site: Site) -> None:
    async def scene() -> None:
        site.cluster.forget("toy-0001")
        async with reading(site, PAGE) as page:
            hand_in(site, "new-0002")
            await page.until(lambda: page.heard)
            assert page.heard[0] == ("line", "new-0002")

    asyncio.run(scene())


def test_a_watched_job_also_gets_its_row_for_the_list_in_another_tab(site: Site) -> None:
    async def scene() -> None:
        async with reading(site, PAGE, "job=toy-0001") as page:
            site.changes.mark_changed("toy-0001")
            await page.until(lambda: {("now", "toy-0001"), ("line", "toy-0001")} <= set(page.heard))

    asyncio.run(scene())
