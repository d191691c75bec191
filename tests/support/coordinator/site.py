"""The coordinator's HTTP application in this process."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from fastapi.testclient import TestClient
from tests.simulation.loggers import make_log

from zrun.coordinator.api.app import create_api
from zrun.coordinator.api.gateway import Gateway
from zrun.coordinator.api.stream import ChangeFeed
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.commands import Commands, submit_job
from zrun.coordinator.jobs.clock import MachineClock, SilenceClock
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Entry
from zrun.coordinator.server.tokens import Keys
from zrun.decisions.events import Event, Submitted
from zrun.spec.job import JobSpec, spec_to_dict

TOKEN = "0123456789abcdef0123456789abcdef"
HERE = "http://127.0.0.1:7777"
AGENTS = "ws://127.0.0.1:7777/api/agents"


class AtOnce:
    """A journal that is on the disk as soon as it is told."""

    shared = False

    def __init__(self) -> None:
        self.n = 0
        self.cluster: Any = None

    def append(self, job: str | None, at: float, event: Event) -> Entry:
        self.n += 1
        n = self.n
        try:
            asyncio.get_running_loop().call_soon(lambda: self.cluster.handle_commit(n))
        except RuntimeError:
            pass  # before the server runs: the test commits by hand
        return Entry(n, job, at, "2026-01-01T00:00:00.000Z", event)


class Site:
    """The application in this process, with one job and its log on disk."""

    def __init__(self, folder: Path) -> None:
        self.journal = AtOnce()
        self.file_writer = FileWriter(make_log())
        self.cluster = Cluster(self.journal, self.file_writer, MachineClock(), SilenceClock(), make_log())
        self.journal.cluster = self.cluster
        self.folder = folder / "toy-0001"
        self.folder.mkdir()
        spec = spec_to_dict(JobSpec(name="toy", run=["x.py"]))
        submit_job(self.cluster, Submitted("toy-0001", spec, str(self.folder)))
        self.cluster.handle_commit(1)
        self.changes = ChangeFeed()
        self.cluster.on_job_changed = self.changes.mark_changed
        self.keys = Keys(TOKEN)
        self.commands = Commands(self.cluster, embedded=False)
        self.gated = Gateway(self.commands, self.keys, "127.0.0.1", {"/login.js"})
        self.app = create_api(self.gated, self.commands, self.changes)
        self.gated.mount(self.app)
        self.client = TestClient(self.gated, base_url=HERE, raise_server_exceptions=False)
        self.bearer = {"Authorization": f"Bearer {TOKEN}"}

    def get(self, path: str, **params: Any) -> Any:
        return self.client.get(path, params=params, headers=self.bearer)

    def write_log(self, rank: int, lines: list[dict[str, Any]], attempt: int = 1) -> None:
        place = self.folder / "logs" / f"attempt-{attempt}"
        place.mkdir(parents=True, exist_ok=True)
        text = "".join(json.dumps(line) + "\n" for line in lines)
        (place / f"rank-{rank}.jsonl").write_text(text)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    one = Site(tmp_path)
    with one.client:
        yield one
    one.file_writer.close()


def line(n: int, **more: Any) -> dict[str, Any]:
    return {
        "ts": f"2026-01-01T00:00:{n:02d}.000Z",
        "rank": 0,
        "stream": "stdout",
        "level": "info",
        "msg": f"line {n}",
        **more,
    }


def routes(site: Site) -> list[tuple[str, str]]:
    """(method, path) of every HTTP route, with something harmless in place of its parameters."""
    found = [("POST", "/api/agents")]  # not in the document, and newer FastAPI lists no nested routes
    for path, operations in site.app.openapi()["paths"].items():
        found += [(method.upper(), path.format(job="toy", number=1, node="n1")) for method in operations]
    hidden = [(m, str(getattr(r, "path", ""))) for r in site.app.routes for m in getattr(r, "methods", None) or ()]
    return found + [(m, p.replace("{rest:path}", "x")) for m, p in hidden]
