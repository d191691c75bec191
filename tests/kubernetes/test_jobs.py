"""Jobs from `zrun render --to job` on a real cluster."""

import json
import re

import pytest
from tests.e2e.conftest import make_job  # noqa: F401 - a fixture
from tests.kubernetes.image import ROOT

from zrun.cli.commands.job_files.render import render_job

pytestmark = pytest.mark.timeout(1800)
JOB = """
run: gated.py POD_NAME MINE SETTING
nproc_per_node: 1
standby: {enabled: false}
resources: {shm: 256MiB}
"""
TEMPLATE = "spec: {containers: [{resources: {requests: {cpu: 100m}}, env: [{name: MINE, value: from the template}]}]}"


class Workload:
    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, name

    def apply(self, *settings):
        file, template = self.cluster.home / "job.yaml", self.cluster.home / "pod.yaml"
        file.write_text(JOB)
        template.write_text(TEMPLATE)
        made = render_job(
            "job", file, (), (f"name={self.name}", "restart.lease=3s", *settings), (f"--pod-template={template}",)
        )
        self.cluster.kubectl("apply", "-f", "-", text=made.text)
        return self

    def read(self, name):
        return "".join(path.read_text() for path in self.cluster.home.glob(f"runs/{self.name}-*/{name}"))

    @property
    def verdict(self):
        return json.loads(self.read("verdict.json") or "{}")  # invalid JSON if there is a second run

    def printed(self, word, attempt, rank=0):
        lines = self.read(f"logs/attempt-{attempt}/rank-{rank}.jsonl").split("\n")[:-1]
        messages = [json.loads(line)["msg"] for line in lines]
        return [text.removeprefix(word) for text in messages if text.startswith(word)]

    def wait_for_training(self, attempt):
        before = len(self.printed("step ", attempt))
        self.cluster.until(f"steps in attempt {attempt}", lambda: len(self.printed("step ", attempt)) > before + 2)

    def wait_for_state(self, state):
        self.cluster.until(state, lambda: self.verdict.get("state") == state)

    def pod(self, index):
        labels = f"job-name={self.name},batch.kubernetes.io/job-completion-index={index}"
        (pod,) = self.cluster.get("pods", "-l", labels, "--field-selector=status.phase=Running")["items"]
        return pod["metadata"]["name"]

    def finish(self):
        """Return the Job's final condition, which Kubernetes sets once all pods have ended."""

        def final():
            conditions = self.cluster.get("job", self.name)["status"].get("conditions", [])
            return {one["type"] for one in conditions} & {"Complete", "Failed"}

        for run in self.cluster.home.glob(f"runs/{self.name}-*"):
            (run / "hurry").touch()
        return self.cluster.until("the Job's end", final).pop()


def test_job_survives_deletion_eviction_and_coordinator_restart(kubernetes, make_job):  # noqa: F811
    job = Workload(kubernetes, "survivor").apply("nodes=2")
    job.wait_for_training(1)
    for rank in (0, 1):
        (seen,) = job.printed("environment ", 1, rank)
        assert json.loads(seen) == {"POD_NAME": job.pod(rank), "MINE": "from the template", "SETTING": None}

    kubernetes.kubectl("delete", "pod", job.pod(0), "--wait=false")
    job.wait_for_training(2)

    kubernetes.kubectl("delete", "pod", "-l", "app.kubernetes.io/name=zrun-coordinator")
    kubernetes.until(
        "both agents at the new coordinator",
        lambda: len(set(re.findall(r"survivor-\w{5}-\d", coordinator_log(kubernetes, "agent connected")))) == 2,
    )
    job.wait_for_training(2)

    pod = job.pod(1)
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    kubernetes.kubectl("create", "--raw", f"/api/v1/namespaces/default/pods/{pod}/eviction", "-f", "-", text=eviction)
    reference = make_job(str(ROOT / "tests/clusters/gated.py"), every=1000, env={"HURRY": "1"})
    reference.start()
    job.wait_for_training(3)

    assert job.finish() == "Complete"
    assert [one["class"] for one in job.verdict["incidents"] if not one["suspicion"]] == ["preemption"] * 2
    assert [int(step) for attempt in (1, 2, 3) for step in job.printed("step ", attempt)] == list(range(1, 401))
    assert reference.finish() == 0, reference.story()
    assert job.printed("weights sha256=", 3) == [reference.weights()]


def coordinator_log(cluster, event):
    """Lines of the newest coordinator pod. Unlike `kubectl logs`, this also works while the pod is starting."""
    pods = cluster.get("pods", "-l", "app.kubernetes.io/name=zrun-coordinator")["items"]
    paths = " ".join(f"/var/log/pods/*_{pod['metadata']['uid']}/*/*.log" for pod in pods)
    return cluster.run("sh", "-c", f"grep -hs '{event}' {paths} || true")


def test_jobs_keep_to_their_pods_and_end_with_their_workload(kubernetes):
    # Its agents stay idle and sort first, so they would be chosen if jobs shared pods.
    idle = Workload(kubernetes, "idle").apply("nodes=2", "placement.interface=missing0")
    idle.wait_for_state("PENDING")
    job = Workload(kubernetes, "mine").apply("nodes=2", "env.SETTING=old")
    job.wait_for_training(1)
    assert [name.partition("-")[0] for name in job.verdict["attempts"][0]["nodes"]] == ["mine", "mine"]
    with pytest.raises(AssertionError, match="immutable"):
        job.apply("nodes=2", "env.SETTING=new")

    kubernetes.kubectl("delete", "job", "mine", "idle")
    job.apply("nodes=2", "env.SETTING=new")  # while the old pods are still saving
    job.wait_for_training(2)
    assert json.loads(job.printed("environment ", 2)[0])["SETTING"] == "new"
    assert int(job.printed("step ", 2)[0]) == int(job.printed("step ", 1)[-1]) + 1

    kubernetes.kubectl("delete", "job", "mine", "--cascade=foreground")
    job.wait_for_state("PREEMPTED")
    assert f"step {job.printed('step ', 2)[-1]}" in job.verdict["reason"]
    idle.wait_for_state("PREEMPTED")


def test_failed_job_fails_its_workload(kubernetes):
    job = Workload(kubernetes, "broken").apply("setup=exit 1", "restart.policy=never")
    assert (job.finish(), job.verdict["state"]) == ("Failed", "FAILED")


def test_a_training_container_has_only_its_own_token(kubernetes):
    job = Workload(kubernetes, "curious").apply("nodes=2", "placement.interface=missing0")
    job.wait_for_state("PENDING")
    kubernetes.kubectl("wait", "--for=condition=Ready", "pod", "-l", "job-name=curious", "--timeout=90s")
    tokens = kubernetes.kubectl("exec", job.pod(1), "--", "sh", "-c", "cat /run/zrun/token /etc/zrun/token/* || true")
    assert re.fullmatch(r"workload\.curious_\S+\n", tokens)
    kubernetes.kubectl("delete", "job", "curious", "--cascade=foreground")
