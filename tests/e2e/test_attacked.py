"""A real job is trained while strangers, signals and hands in its folder do what they can: it goes on, and tells of it."""

import contextlib
import json
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest
from tests.support.coordinator.webhooks import Channel

pytestmark = pytest.mark.e2e
TOY = Path(__file__).resolve().parent / "scripts" / "toy.py"


@pytest.fixture
def chat() -> Iterator[Channel]:
    one = Channel(503)
    yield one
    one.close()


def reached(job: Any, step: int, attempt: int = 1) -> int:
    """Wait until all ranks are there; gives the step they are in."""

    def there() -> int:
        with contextlib.suppress(OSError, ValueError, httpx2.TransportError):  # its coordinator may be away just now
            address = json.loads((job.run_dir / "coordinator.json").read_text())["address"]
            headers = {"Authorization": f"Bearer {(job.run_dir / 'token').read_text().strip()}"}
            told = httpx2.get(f"{address}/api/jobs/toy", headers=headers, timeout=10).json()
            if told["attempt"] == attempt and told["step"] >= step:
                return int(told["step"])
        time.sleep(0.2)  # between two looks
        return 0

    found: int = job.until(f"step {step} of attempt {attempt}", there, 600)
    return found


def orphans(address: str) -> None:
    """Without a token: every route, nonsense, and connections that are left open."""
    port = int(address.rpartition(":")[2])
    with httpx2.Client(base_url=address, timeout=60) as client:
        for path in ("/api/jobs", "/metrics", "/api/stream", "/api/openapi.json", "/", "/api/nodes"):
            assert client.get(path).status_code == 401, path
        assert client.post("/api/jobs", content=b"\x80\x04" * 1000).status_code == 401
        assert client.get("/healthz", headers={"Host": "evil.example"}).status_code == 421
    with contextlib.ExitStack() as held:
        for _ in range(500):
            one = held.enter_context(socket.create_connection(("127.0.0.1", port), timeout=60))
            one.sendall(b"POST /login HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\n{")


@pytest.mark.long
def test_a_job_continues_whatever_is_done_to_its_coordinator_and_its_folder(
    make_job: Callable[..., Any], chat: Channel
) -> None:
    extra = "notify: [{on: [restarted, stopped], url_secret: CHAT_URL}]\n"
    job = make_job(f"{TOY} --steps 100000 --pause 0.02", extra=extra, env={"CHAT_URL": chat.url})
    job.start()
    at = reached(job, 20)
    folder = job.run_dir

    orphans(json.loads((folder / "coordinator.json").read_text())["address"])
    at = reached(job, at + 20)

    coordinator = job.pid_of("coordinator")
    (folder / "token").chmod(0o644)  # others could read it: it is not taken again
    os.kill(coordinator, signal.SIGHUP)
    (folder / "token").chmod(0o600)
    os.kill(coordinator, signal.SIGUSR1)
    at = reached(job, at + 20)
    os.kill(job.pid_of("coordinator"), signal.SIGKILL)
    at = reached(job, at + 20)

    for name in ("events.jsonl", "verdict.json", "coordinator.json"):
        (folder / name).unlink()
    (folder / "messages.jsonl").mkdir()
    (folder / "events.jsonl").symlink_to("/nonexistent/x")
    os.kill(job.pid_of("coordinator"), signal.SIGKILL)
    at = reached(job, at + 20)  # in the first attempt still: no rank has noticed anything

    os.kill(job.ranks()[1]["pid"], signal.SIGKILL)
    reached(job, at, attempt=2)
    (told,) = chat.wait(1)
    assert " restarted " in told["text"]
    assert job.zrun("stop").returncode == 0, job.story()
    assert job.finish() == 103, job.story()
    assert [message["text"].split(":")[0].rpartition(" ")[2] for message in chat.wait(2)][1] == "STOPPED"
    assert job.processes() == []
