"""Responses of a real coordinator match its OpenAPI document."""

import json
from contextlib import closing

import httpx2
import pytest
from fastapi import APIRouter, FastAPI
from fastapi.testclient import TestClient
from jsonschema import Draft202012Validator
from tests.coordinator.conftest import eventually
from tests.dashboard.stage import Show, raised, spec_of, write_log

from zrun.coordinator.api.openapi import DocumentedRoute
from zrun.coordinator.api.responses import Health
from zrun.spec.job import spec_to_dict

JOB = "/api/jobs/{job}"


class CheckedClient:
    """Validates every response, treating undeclared keys as errors, and records which operations succeeded."""

    def __init__(self, show, http):
        self.show, self.http = show, http
        document = http.get("/api/openapi.json").json()
        self.components = document["components"]
        for model in self.components["schemas"].values():
            model["additionalProperties"] = False
        self.operations = {
            (method, path): operation
            for path, operations in document["paths"].items()
            for method, operation in operations.items()
        }
        self.succeeded = set()

    def validate(self, value, reference):
        Draft202012Validator({"$ref": reference, "components": self.components}).validate(value)

    def call(self, method, path, **options):
        response = self.http.request(method, path.format(job=self.show.job, number=1, node="n0"), **options)
        responses, status = self.operations[method, path]["responses"], str(response.status_code)
        declared = responses[status] if response.is_success else responses.get(status, responses["default"])
        if response.content:
            media_type = response.headers["content-type"].partition(";")[0]
            schema = declared["content"][media_type]["schema"]
            if media_type == "application/json":
                self.validate(response.json(), schema["$ref"])
        if response.is_success:
            self.succeeded.add((method, path))
        return response

    def read_everything(self):
        for method, path in self.operations:
            if method == "get" and not path.startswith("/api/stream"):
                assert self.call(method, path).status_code < 500

    def read_stream(self, path, *models):
        with self.http.stream("get", path, params={"job": self.show.job}) as response:
            events = (line.removeprefix("data:") for line in response.iter_lines() if line.startswith("data:"))
            for model in models:
                event = json.loads(next(events))
                self.validate(event, f"#/components/schemas/{model}")
        self.succeeded.add(("get", path))


@pytest.fixture(scope="module")
def show(tmp_path_factory):
    with closing(Show(tmp_path_factory.mktemp("openapi"), sizes=(2, 2))) as show:
        yield show.begin()


@pytest.fixture
def client(show):
    with show.served.http() as http:
        yield CheckedClient(show, http)


def test_every_operation_returns_its_declared_model(show, client):
    client.read_everything()
    show.fault(raised, 1)
    show.runs_again(2)
    run_dir = show.runs / show.job
    write_log(run_dir, 2, 0, [("info", "step 1")])
    (run_dir / "checkpoints" / "step-000001").mkdir(parents=True)
    facts = {"kind": "samples", "fingerprint": "f", "seed": 0, "global_batch": 4, "drop_last": True, "samples": 64}
    (run_dir / "data.json").write_text(json.dumps(facts))
    asked = client.call("post", f"{JOB}/profile").json()
    assert client.call("get", f"{JOB}/profile", params={"name": asked["name"]}).json() == asked
    client.call("post", f"{JOB}/stacks")
    eventually(lambda: client.call("get", f"{JOB}/stacks").is_success)
    client.read_everything()
    assert client.call("get", f"{JOB}/checkpoints").json()["checkpoints"]
    assert client.call("get", f"{JOB}/logs", params={"follow": True}).json()["cursor"]
    assert client.call("get", f"{JOB}/logs", params={"tail": -1}).status_code == 422
    client.call("get", f"{JOB}/values", params={"metric": "loss", "first": 1, "last": 40})
    client.read_stream("/api/stream", "JobStatus")
    client.read_stream("/api/stream/page", "JobHistory", "LiveUpdate")
    client.call("post", "/api/nodes/check")
    client.call("post", "/api/nodes/examine", json={"within_s": 0.01})
    client.call("post", "/api/nodes/{node}/drain", json={"undo": True})
    for path in ("/api/nodes/join-token", "/api/nodes/{node}/clear", f"{JOB}/save", f"{JOB}/restart"):
        client.call("post", path)
    client.call("get", f"{JOB}/save", params={"mark": client.call("get", f"{JOB}/forecast").json()["save_mark"]})
    client.call("post", f"{JOB}/stop", json={"now": True})
    eventually(lambda: show.now()["state"] == "STOPPED")
    client.read_everything()
    client.call("post", f"{JOB}/resume")
    client.call("post", f"{JOB}/preempt")
    pending = {"spec": spec_to_dict(spec_of("pending", nodes=9)), "run_dir": str(show.runs / "pending-000001")}
    show.job = client.call("post", "/api/jobs", json=pending).json()["job"]
    client.read_everything()
    client.call("post", f"{JOB}/stop", json={"now": True})
    eventually(lambda: show.now()["state"] == "STOPPED")
    client.call("post", f"{JOB}/forget", json={"unless_stored": False})
    client.call("post", "/login", json={"token": show.served.token})
    client.call("post", "/logout")
    assert client.succeeded == set(client.operations)


def test_operations_declare_the_authentication_that_they_enforce(show, client):
    assert client.components["securitySchemes"]["token"]["scheme"] == "bearer"
    with httpx2.Client(base_url=show.served.address) as client.http:
        for (method, path), operation in client.operations.items():
            challenged = client.call(method, path).headers.get("www-authenticate") == "Bearer"
            assert operation["security"] == ([{"token": []}] if challenged else []), path


def test_a_response_that_violates_its_model_is_still_sent_whole():
    app, router = FastAPI(), APIRouter(route_class=DocumentedRoute)

    @router.get("/")
    async def health() -> Health:
        return {"status": 1, "loss": float("nan")}

    app.include_router(router)
    assert TestClient(app).get("/").json() == {"status": 1, "loss": None}
