"""A Kubernetes workload's token does what its pods need, and nothing to other jobs or nodes."""

import pytest
from starlette.websockets import WebSocketDisconnect
from tests.support.coordinator.site import AGENTS, TOKEN, site

from zrun.core.auth.tokens import LOCKED_OUT_PATH, derive_scoped_token
from zrun.core.auth.workload import Workload
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.spec.job import JobSpec, Placement, spec_to_dict
from zrun.wire.frames import PROTOCOL, encode
from zrun.wire.report import Doing, Hello, JobReport, NodeReport, Vitals

__all__ = ["site"]  # a fixture

OWN = Workload("My_Job", "0123-4567")
BEARER = {"Authorization": f"Bearer {derive_scoped_token(TOKEN, OWN.grant())}"}


def spec(name=OWN.name, uid=None):
    return spec_to_dict(JobSpec(name, ["x.py"], placement=Placement(labels={WORKLOAD: uid} if uid else {})))


def test_it_submits_reads_and_resumes_only_its_own_job_on_its_own_pods(site, tmp_path):
    def ask(method, path, body=None):
        return site.client.request(method, path, json=body, headers=BEARER).status_code

    own, run_dir, job = spec(uid=OWN.uid), str(tmp_path / "my-job-0000aa"), "/api/jobs/my-job-0000aa"
    elsewhere = [spec(), spec(uid="other"), spec("toy", uid=OWN.uid), {}]
    assert {ask("POST", "/api/jobs", {"spec": one, "run_dir": run_dir}) for one in elsewhere} == {403}
    assert ask("POST", "/api/jobs", {"spec": own, "run_dir": str(tmp_path / "toy-0000aa")}) == 403
    assert ask("POST", "/api/jobs", {"spec": own, "run_dir": run_dir}) == 201
    assert (ask("GET", job), ask("GET", "/api/jobs/my-job-0000bb"), ask("POST", f"{job}/stop")) == (200, 404, 202)
    assert {ask("POST", f"{job}/resume", {"options": {"spec": one}}) for one in elsewhere} == {403}
    assert ask("POST", f"{job}/resume", {"options": {"spec": own}}) == 202
    assert (ask("GET", "/api/nodes"), ask("POST", f"/api/nodes/{OWN.node('1')}/clear")) == (200, 404)
    for request in (
        "GET /api/jobs",
        "GET /api/jobs/toy-0001",
        "GET /api/jobs/toy/logs",
        "POST /api/jobs/toy-0001/stop",
        "GET /api/stream",
        "GET /metrics",
        "POST /api/nodes/join-token",
        "POST /api/nodes/gpu-7/clear",
        "POST /api/agents?job=my-job-0000aa&node=gpu-7&boot=b",
    ):
        assert ask(*request.split()) == 403, request


@pytest.mark.parametrize(
    ("node", "labels", "jobs", "accepted"),
    [
        (OWN.node("0"), {WORKLOAD: OWN.uid}, [], True),
        ("gpu-7", {WORKLOAD: OWN.uid}, [], False),
        (OWN.node("0"), {}, [], False),
        (OWN.node("0"), {WORKLOAD: OWN.uid}, ["toy-0001"], False),
    ],
)
def test_its_agents_serve_only_their_workload(site, node, labels, jobs, accepted):
    reports = {job: JobReport(Doing.IDLE, 0, 0) for job in jobs}
    with site.client.websocket_connect(AGENTS, headers=dict(BEARER)) as agent:
        agent.send_bytes(encode(Hello(PROTOCOL, node, "boot", "test")))
        agent.send_bytes(encode(NodeReport(node, "boot", 1, 0, reports, Vitals(), 0.0, labels=labels)))
        agent.send_text("ends the connection")
        with pytest.raises(WebSocketDisconnect) as closed:
            list(iter(agent.receive_bytes, None))
    assert ("got a text frame" in closed.value.reason) == accepted


def test_a_node_without_a_token_is_refused_and_remembered_for_its_job(site):
    assert site.client.get(f"{LOCKED_OUT_PATH}/toy/1-b").status_code == 401
    assert site.client.get(LOCKED_OUT_PATH).status_code == 401
    assert [site.get(LOCKED_OUT_PATH, name=name).json()["nodes"] for name in ("toy", "other")] == [["1-b"], []]
