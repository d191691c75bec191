"""Credentials in a job's arguments reach no viewer, through any route of either server."""

import asyncio
import json
from types import SimpleNamespace

import pytest
from fastapi.testclient import TestClient
from tests.simulation.loggers import make_log
from tests.support.coordinator.site import HERE, TOKEN, line, site  # noqa: F401 - a fixture

from zrun.cli.dashboard.catalog import RunCatalog
from zrun.cli.dashboard.server import create_app
from zrun.client.lookup import Target
from zrun.client.transport import Response
from zrun.coordinator.server.auth import GRANT
from zrun.coordinator.server.hidden_secrets import hide_secrets
from zrun.core.auth.tokens import Grant, Scope, derive_scoped_token
from zrun.core.run_dir import RunFolder
from zrun.core.strings.scrubber import scrub_words
from zrun.decisions.events import Command
from zrun.spec.job import JobSpec, Restart, spec_to_dict

HUB = "hf_" + "a1" * 17
SECRETS = ("private-value", "pw1", HUB, "user:phrase", "in-the-env", "at-restart", "in-the-setup")
SPEC = JobSpec(
    name="toy",
    run=["x.py", "--hub_token", "private-value", "--password", "pw1", HUB, "--data=https://user:phrase@host/a"],
    env={"WANDB_API_KEY": "in-the-env"},
    setup="login --token in-the-setup",
    restart=Restart(args=["--api-key=at-restart"]),
)
VIEWER = {"Authorization": f"Bearer {derive_scoped_token(TOKEN, Grant(Scope.VIEWER))}"}


@pytest.fixture
def job(site):  # noqa: F811
    for command in (Command("stop", who="private-value"), Command("resume", options={"spec": spec_to_dict(SPEC)})):
        site.cluster.handle_commit(site.cluster.emit("toy-0001", command))
    site.write_log(0, [line(1, msg=f"Namespace('private-value', '{HUB}')")])
    (site.folder / "spec.json").write_text(json.dumps(spec_to_dict(SPEC)))
    return site


def read_all(job, client, headers):
    paths = [path for path, methods in job.app.openapi()["paths"].items() if "get" in methods and "stream" not in path]
    return {path: client.get(path.format(job="toy-0001", number=1), headers=headers).text for path in paths}


def assert_hidden(texts):
    assert [(path, secret) for path, text in texts.items() for secret in SECRETS if secret in text] == []
    for path in ("/api/jobs", "/api/jobs/{job}/settings", "/api/jobs/{job}/describe", "/api/jobs/{job}/logs"):
        assert "[secret]" in json.dumps(json.loads(texts[path])), path


def test_a_coordinator_hides_them_from_viewers_and_browsers_but_not_from_programs(job):
    assert_hidden(read_all(job, job.client, VIEWER))
    assert job.get("/api/jobs", q="private").json()["total"] == 0
    assert job.get("/api/jobs/toy/describe").json()["spec"]["run"] == SPEC.run
    assert "private-value" in job.get("/api/jobs/toy/logs").text
    job.client.post("/login", json={"token": TOKEN})
    assert_hidden(read_all(job, job.client, {}))


def test_the_filter_finds_a_reason_but_no_credential_in_it(job):
    job.cluster.handle_commit(job.cluster.emit("toy-0001", Command("stop", who="alice private-value")))
    assert job.get("/api/jobs", q="alice").json()["total"] == 1
    assert job.get("/api/jobs", q="private").json()["total"] == 0


def test_the_read_only_server_hides_them_although_it_asks_with_the_admin_token(job, monkeypatch):
    def request(method, target, headers, body):
        answer = job.client.request(method, target, headers=headers, content=body)
        return Response(answer.status_code, answer.reason_phrase, answer.headers, answer.text)

    def connect(_target):
        client = real(Target("toy-0001", "toy", None, HERE))
        client._http = SimpleNamespace(request=request, close=lambda: None)
        return client

    real = Target.client
    monkeypatch.setattr(Target, "client", connect)
    job.client.headers.update(job.bearer)
    catalog = RunCatalog(Target("toy-0001", "toy", RunFolder(job.folder), HERE), make_log())
    with TestClient(create_app(catalog, job.keys, asyncio.Event(), make_log()), base_url=HERE) as client:
        assert_hidden(read_all(job, client, VIEWER))


def test_events_of_a_stream_are_covered_and_keys_and_ids_are_kept():
    async def stream(_scope, _receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": f"event: now\ndata: {json.dumps(event)}\n\n".encode()})

    async def collect(message):
        sent.append(message)

    event, sent = {"job": "last_step-01", "last_step": 3, "reason": 'a "last_step"\\'}, []
    scope = {"type": "http", "path": "/api/stream", "headers": [], GRANT: Grant(Scope.VIEWER)}
    asyncio.run(hide_secrets(stream, lambda: frozenset({"last_step"}))(scope, None, collect))
    assert json.loads(sent[1]["body"].partition(b"data: ")[2]) == event | {"reason": 'a "[secret]"\\'}


def test_ordinary_arguments_are_kept():
    words = ("x.py", "--tokenizer", "gpt2", "--max_tokens=512", "--use_auth", "--lr", "1", "--token=abc", "next")
    assert scrub_words(words) == (*words[:-2], "--token=[secret]", "next")
