"""A launch's own requests are answered without the full API, and exactly as it would answer them."""

import pytest
from starlette.testclient import TestClient
from tests.support.coordinator.site import HERE, Site

from zrun.coordinator.api.errors import error_response

NO_API = error_response(500, "the full API was needed")
JOB = "/api/jobs/toy-0001"
OWN_COMMANDS = [
    ("stop", {}),
    ("stop", {"now": True}),
    ("stop", {"signal": "INT"}),
    ("stop", {"signal": "INT", "at_terminal": True}),
    ("preempt", {}),
    ("preempt", {"signal": "USR1"}),
    ("save", {}),
]
OTHER_COMMANDS = [
    ("stop", {"now": "yes"}),
    ("stop", {"signal": "KILL"}),
    ("stop", []),
    ("preempt", {"now": False}),
    ("preempt", {"within_s": 5}),
    ("restart", {}),
]


def ask(folder, requests, *, through):
    """Return the responses and the journaled events. `through` is "gateway", "api" or "gateway alone"."""
    folder.mkdir()
    site = Site(folder)
    events = []
    append = site.journal.append
    site.journal.append = lambda job, at, event: events.append(event) or append(job, at, event)
    headers = site.bearer | {"Zrun-Requested-By": "me"}
    with TestClient(site.app if through == "api" else site.gated, base_url=HERE, headers=headers) as client:
        if through == "gateway alone":
            site.gated.mount(NO_API)
        answers = [client.request(method, path, json=body) for method, path, body in requests]
    site.file_writer.close()
    return [(answer.status_code, answer.json()) for answer in answers], events


@pytest.mark.parametrize(("what", "body"), OWN_COMMANDS + OTHER_COMMANDS)
def test_a_command_has_the_effect_that_it_has_in_the_full_api(tmp_path, what, body):
    requests = [("POST", f"{JOB}/{what}", body)] * 2  # the second may conflict with the job's end
    through = "gateway alone" if (what, body) in OWN_COMMANDS else "gateway"
    assert ask(tmp_path / "a", requests, through=through) == ask(tmp_path / "b", requests, through="api")


def test_the_status_is_that_of_the_full_api(tmp_path, monkeypatch):
    site = Site(tmp_path)
    views = site.cluster.jobs["toy-0001"].views
    status = views.status() | {"steps_per_s": float("nan")}
    monkeypatch.setattr(type(views), "status", lambda _: status)
    with site.client, TestClient(site.app, base_url=HERE) as api:
        site.gated.mount(NO_API)
        site.gated.api_requested.clear()  # the test client's lifespan request has set it
        assert site.get(JOB).json() == api.get(JOB).json()
        assert not site.gated.api_requested.is_set()
        assert site.get("/api/jobs/unknown").status_code == 500
        assert site.gated.api_requested.is_set()
    site.file_writer.close()
