"""The manifests and commands of docs/reference/kubernetes.md, with an unedited Trainer."""

import json
import os
import re
import subprocess
import sys

import pytest
from ruamel.yaml import YAML
from tests.kubernetes.image import ROOT

pytestmark = pytest.mark.timeout(1800)
STEP = re.compile(r" F step (\d+)$", re.MULTILINE)
WEIGHTS = re.compile(r"weights (\w{64})")
ASSIGNED_ID = 54321


def load(text):
    return YAML(typ="safe", pure=True).load(text)


def plain_job():
    return load((ROOT / "deploy/job.yaml").read_text())["spec"]


def kubeflow_job(name):
    """Return the Job that the controllers of Kubeflow and JobSet make of the manual's TrainJob and its runtime."""
    manual = (ROOT / "docs/reference/kubernetes.md").read_text()
    train_job = load(re.search(r"```yaml\n(spec:\n  runtimeRef.*?)```", manual, re.DOTALL)[1])["spec"]
    runtime = load((ROOT / "deploy/kubeflow-runtime.yaml").read_text())
    assert train_job["runtimeRef"] == {"kind": runtime["kind"], "name": runtime["metadata"]["name"]}

    trainer = train_job["trainer"]
    job = runtime["spec"]["template"]["spec"]["replicatedJobs"][0]["template"]["spec"]
    job |= {"completions": trainer["numNodes"], "parallelism": trainer["numNodes"]}
    variables = {
        "PET_NNODES": str(trainer["numNodes"]),
        "PET_NPROC_PER_NODE": "1",
        "PET_MASTER_ADDR": first_host(name),
        "PET_MASTER_PORT": "29500",
    }
    index = {"fieldPath": "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
    pod = job["template"]["spec"]
    pod["subdomain"] = name
    pod["containers"][0]["command"] = trainer["command"]
    pod["containers"][0]["env"] = [
        *pod["containers"][0]["env"],
        *trainer["env"],
        *({"name": key, "value": value} for key, value in variables.items()),
        {"name": "PET_NODE_RANK", "valueFrom": {"fieldRef": index}},
    ]
    return job


def first_host(name):
    return f"{name}-0.{name}.default.svc.cluster.local"


class Training:
    """A Job with a volume of its own, to which `fsGroup` applies."""

    def __init__(self, cluster, name, spec):
        self.cluster = cluster
        self.name = name
        self.volume = cluster.add_local_claim(name)
        self.is_indexed = "completionMode" in spec
        spec["template"]["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"] = name
        job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec}
        cluster.kubectl("create", "-f", "-", text=json.dumps(job))

    @property
    def run_dir(self):
        (folder,) = self.volume.glob("llama/.zrun/runs/train-*")
        return folder

    @property
    def verdict(self):
        return json.loads((self.run_dir / "verdict.json").read_text())

    def pods(self, index=0):
        """Return the pods with this index, oldest first. Also publish the first one's address, as its service would."""
        labels = f"job-name={self.name}"
        if self.is_indexed:
            labels += f",batch.kubernetes.io/job-completion-index={index}"
        pods = self.cluster.get("pods", "-l", labels, "--sort-by=.metadata.creationTimestamp")["items"]
        if pods and index == 0 and (address := pods[-1]["status"].get("podIP")):
            (self.cluster.home / "hosts" / self.name).write_text(f"{address} {first_host(self.name)}\n")
        return pods

    def output(self, index=0):
        """Return what the newest container has printed."""
        if not (pods := self.pods(index)):
            return ""
        restarts = sum(status["restartCount"] for status in pods[-1]["status"].get("containerStatuses", []))
        log = f"/var/log/pods/*_{pods[-1]['metadata']['uid']}/*/{restarts}.log"
        return self.cluster.run("sh", "-c", f"cat {log} 2>/dev/null || true")

    def steps(self):
        return [int(step) for step in STEP.findall(self.output())]

    def wait_for_steps(self, count):
        self.cluster.until(f"{count} steps", lambda: len(self.steps()) >= count, 100)

    def wait_for_replacement(self, pod, index=0):
        def is_replaced():
            pods = self.pods(index)
            return pods and pods[-1]["metadata"]["uid"] != pod["metadata"]["uid"]

        self.cluster.until("the replacement", is_replaced, 60)

    def wait_for_end(self):
        """Return the Job's final condition and its reason."""

        def final():
            self.pods()
            conditions = self.cluster.get("job", self.name)["status"].get("conditions", [])
            return [(end["type"], end["reason"]) for end in conditions if end["type"] in {"Complete", "Failed"}]

        return self.cluster.until("the Job's end", final, 100)[0]

    def stop(self):
        self.cluster.kubectl("exec", self.pods()[-1]["metadata"]["name"], "--", "sh", "-c", "zrun stop || true")


@pytest.fixture(scope="module")
def job_token(kubernetes):
    kubernetes.kubectl("create", "secret", "generic", "zrun-job-token", f"--from-literal=token={os.urandom(32).hex()}")


@pytest.fixture
def start(kubernetes, job_token):
    names = []

    def start_training(name, spec):
        names.append(name)
        return Training(kubernetes, name, spec)

    yield start_training
    for name in names:
        kubernetes.kubectl("delete", "job", name, "--cascade=foreground", "--wait=false")


@pytest.fixture(scope="module")
def undisturbed_weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reference")
    (folder / "hurry").touch()
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", ROOT / "tests/kubernetes/trainer.py"]
    output = subprocess.check_output(command, env=os.environ | {"VOLUME": str(folder)}, text=True)
    return WEIGHTS.search(output)[1]


@pytest.mark.parametrize("name", ["killed", "assigned-uid"])
def test_a_plain_job_survives_the_kill_of_its_pod(undisturbed_weights, kubernetes, start, name):
    spec = plain_job()
    pod = spec["template"]["spec"]
    del pod["securityContext"]["fsGroupChangePolicy"]  # by default, each mount opens all files to the group
    if name == "assigned-uid":
        # As on OpenShift, whose runtime also gives the user a name. It can write neither to /workspace nor to HOME.
        pod["securityContext"] |= {"runAsUser": ASSIGNED_ID, "runAsGroup": 0, "fsGroup": ASSIGNED_ID}
        pod["containers"][0]["env"] = [{"name": "USER", "value": str(ASSIGNED_ID)}]
    job = start(name, spec)
    job.wait_for_steps(25)

    (killed,) = job.pods()
    container = killed["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
    kubernetes.run("ctr", "-n", "k8s.io", "task", "kill", "--signal", "SIGKILL", container)
    job.wait_for_replacement(killed)
    job.wait_for_steps(1)
    (job.volume / "hurry").touch()

    assert job.wait_for_end()[0] == "Complete"
    assert job.run_dir.stat().st_mode & 0o070, "the kubelet has not applied fsGroup"
    assert job.steps()[0] > 20
    assert WEIGHTS.findall(job.output()) == [undisturbed_weights]


def test_replacements_start_while_the_old_pods_still_terminate(kubernetes, start):
    """The policies are those of Kubeflow's own runtime, apart from a longer grace period."""
    spec = kubeflow_job("overlap")
    for key in ("podFailurePolicy", "backoffLimitPerIndex", "maxFailedIndexes"):
        del spec[key]
    spec["template"]["spec"]["restartPolicy"] = "OnFailure"
    job = start("overlap", spec)
    job.wait_for_steps(5)

    for index, first_words in ((0, "waiting for train-"), (1, "waiting for the first node")):
        old = job.pods(index)[-1]
        (job.volume / "hold").touch()
        kubernetes.kubectl("delete", "pod", old["metadata"]["name"], "--wait=false")
        job.wait_for_replacement(old, index)
        kubernetes.until(first_words, lambda index=index, words=first_words: words in job.output(index), 40)
        assert job.pods(index)[0]["metadata"]["uid"] == old["metadata"]["uid"]
        attempt = len(job.verdict["attempts"])
        (job.volume / "hold").unlink()

        def has_resumed(attempt=attempt):
            return job.pods() and [later for later in job.verdict["attempts"][attempt:] if later["first_step"]]

        resumed = kubernetes.until("the next attempt's steps", has_resumed, 100)[0]
        assert resumed["first_step"] == job.verdict["attempts"][attempt - 1]["last_step"] + 1

    # This is why the manual has a runtime of its own.
    job.stop()
    kubernetes.until("a restart", lambda: "is STOPPED; resuming it" in job.output(), 60)


def test_a_stopped_job_stays_stopped_under_the_manuals_runtime(kubernetes, start):
    job = start("stopped", kubeflow_job("stopped"))
    job.wait_for_steps(5)
    (deleted,) = job.pods()
    kubernetes.kubectl("delete", "pod", deleted["metadata"]["name"], "--wait=false")
    job.wait_for_replacement(deleted)
    job.wait_for_steps(1)
    assert job.steps()[0] == job.verdict["attempts"][0]["last_step"] + 1

    job.stop()
    assert job.wait_for_end() == ("Failed", "PodFailurePolicy")
    assert (job.verdict["state"], len(job.verdict["attempts"])) == ("STOPPED", 2)


def test_a_failed_job_is_not_started_again(start):
    job = start("failed", plain_job())
    (job.volume / "broken").touch()
    assert job.wait_for_end() == ("Failed", "PodFailurePolicy")
    assert (job.verdict["state"], len(job.pods())) == ("FAILED", 1)
    assert "the evaluation set is empty" in job.verdict["reason"]


def test_the_manifests_for_openshift_name_no_user_or_group(kubernetes):
    manifests = kubernetes.kubectl("kustomize", ROOT / "deploy/openshift")
    assert "runAsNonRoot" in manifests
    assert not re.search(r"runAsUser|runAsGroup|fsGroup:", manifests)
    kubernetes.kubectl("apply", "--dry-run=server", "-f", "-", text=manifests)
