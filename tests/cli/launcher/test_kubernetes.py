"""Which run pod 0 chooses, with a fake coordinator. tests/kubernetes has the real one."""

import pytest

from zrun.cli.launcher import kubernetes
from zrun.core import env
from zrun.core.errors import NotFoundError, UsageError
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.render.job import FINAL_CODES
from zrun.spec.job import JobSpec, Placement


class Coordinator:
    """Knows one job, whose pods are all gone."""

    address = "the test's"

    def __init__(self, state):
        self.state, self.requests = state, []

    def status(self, job):
        if not self.state:
            raise NotFoundError(job)
        return {"state": self.state}

    def call(self, *_):
        return {"nodes": []}

    def send_command(self, _job, what, _body):
        self.requests.append(what)
        self.state = {"stop": "STOPPED", "resume": "PENDING"}[what]

    def submit(self, _body):
        self.requests.append("submit")


def start(coordinator, run, *, fresh=False):
    spec = JobSpec(name="gpt2", run=["x.py"], placement=Placement(labels={WORKLOAD: "own"}))
    return kubernetes.Submitter(coordinator, spec, run.root.parent, fresh).start()[0]


@pytest.mark.parametrize(
    ("workload", "state", "fresh", "requests", "same_run"),
    [
        ("own", "RUNNING", True, [], True),
        ("own", "SUCCEEDED", False, [], True),
        ("own", "PREEMPTED", True, ["resume"], True),
        ("own", "", False, ["submit"], True),
        ("other", "PREEMPTED", False, ["resume"], True),
        ("other", "RUNNING", False, ["stop", "resume"], True),
        ("other", "PREEMPTED", True, ["submit"], False),
        ("other", "STOPPED", False, ["submit"], False),
    ],
)
def test_which_run_a_pod_resumes(make_run, monkeypatch, workload, state, fresh, requests, same_run):
    monkeypatch.setattr(kubernetes, "ABANDONED_S", 0.0)
    monkeypatch.setattr(kubernetes, "POLL_S", 0.0)
    run = make_run("gpt2-0000aa", state=state, spec={"placement": {"labels": {WORKLOAD: workload}}})
    coordinator = Coordinator(state)
    assert (start(coordinator, run, fresh=fresh) == run, coordinator.requests) == (same_run, requests)


def test_run_that_the_coordinator_lost_is_not_silently_restarted(make_run):
    with pytest.raises(UsageError, match="does not know it"):
        start(Coordinator(""), make_run("gpt2-0000aa", state="PREEMPTED"))


def test_any_pod_fails_its_workload_once_the_wait_for_a_pod_has_expired(make_run, monkeypatch):
    """An end that it finds on arrival, or an ordinary preemption, is followed by a resume."""
    monkeypatch.setattr(kubernetes, "WATCH_S", 0.0)
    run = make_run("gpt2-0000aa", spec={"placement": {"labels": {WORKLOAD: "own"}}})
    expired = {"state": "PREEMPTED", "reason": "a node has stayed away", "reason_code": "wait-expired"}
    statuses = [expired, {"state": "RUNNING"}, {"state": "PREEMPTED", "reason": "all nodes are leaving"}, expired]
    coordinator = Coordinator("")
    coordinator.status = lambda _: statuses.pop(0)
    spec = JobSpec(name="gpt2", run=["x.py"], placement=Placement(labels={WORKLOAD: "own"}))
    assert kubernetes.Submitter(coordinator, spec, run.root.parent, fresh=False).watch() in FINAL_CODES
    assert statuses == []


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_pod_stores_no_credential(make_run, monkeypatch, tmp_path, is_resumed):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(env, "set_or_unset", lambda _: None)
    workload = "own" if is_resumed else "other"
    state = "PREEMPTED" if is_resumed else "STOPPED"
    run = make_run("gpt2-0000aa", state=state, spec={"placement": {"labels": {WORKLOAD: workload}}})
    spec = JobSpec("gpt2", ["x.py", "--hub_token", "made-up"], placement=Placement(labels={WORKLOAD: "own"}))
    folder, _ = kubernetes.Submitter(Coordinator(state), spec, run.root.parent, fresh=False).start()
    stored = "".join(path.read_text() for path in folder.root.iterdir() if path.is_file())
    assert "ZRUN_CREDENTIAL_HUB_TOKEN" in stored
    assert "made-up" not in stored
