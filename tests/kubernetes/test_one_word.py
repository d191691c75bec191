"""`zrun` in place of `torchrun`, in pods with the variables and DNS names that Kubeflow Trainer gives them."""

import json
import re

import pytest

pytestmark = pytest.mark.timeout(1800)


class Pods:
    """An indexed Job of two pods, which share nothing but a volume for checkpoints."""

    def __init__(self, cluster, name, token="", volume="/shared"):
        self.cluster, self.name, self.first = cluster, name, f"{name}-0.{name}.default.svc.cluster.local"
        variables = {
            "PET_NNODES": "2",
            "PET_NPROC_PER_NODE": "1",
            "PET_MASTER_ADDR": self.first,
            "PET_MASTER_PORT": "29500",
        }
        variables |= {"ZRUN_TOKEN": token} if token else {}
        index = {"fieldPath": "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
        container = {
            "name": "node",
            "image": "zrun:latest",
            "imagePullPolicy": "Never",
            "workingDir": "/tmp",
            "command": ["zrun", "--set", f"checkpoint.dir={volume}/{name}", "--set", "standby.enabled=false"],
            "args": ["/workspace/gated.py"],
            "env": [
                *({"name": key, "value": value} for key, value in variables.items()),
                {"name": "PET_NODE_RANK", "valueFrom": {"fieldRef": index}},
            ],
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": "shared", "mountPath": "/shared"}, {"name": "own", "mountPath": "/tmp"}],
        }
        pod = {
            "restartPolicy": "Never",
            "subdomain": name,
            "terminationGracePeriodSeconds": 120,
            "securityContext": {"runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [container],
            "volumes": [
                {"name": "shared", "persistentVolumeClaim": {"claimName": "zrun-runs"}},
                {"name": "own", "emptyDir": {}},
            ],
        }
        spec = {"completions": 2, "parallelism": 2, "completionMode": "Indexed", "template": {"spec": pod}}
        spec |= {"podReplacementPolicy": "Failed", "backoffLimitPerIndex": 2 if token else 0}
        job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec}
        cluster.kubectl("create", "-f", "-", text=json.dumps(job))

    def newest(self, index):
        """Also publishes the first pod's address, as a headless service would."""
        labels = f"job-name={self.name},batch.kubernetes.io/job-completion-index={index}"
        pods = self.cluster.get("pods", "-l", labels, "--sort-by=.metadata.creationTimestamp")["items"]
        if pods and index == 0 and (address := pods[-1]["status"].get("podIP")):
            (self.cluster.home / "hosts" / self.name).write_text(f"{address} {self.first}\n")
        return pods[-1] if pods else {"metadata": {"uid": "none"}, "status": {}}

    def output(self, index):
        uid = self.newest(index)["metadata"]["uid"]
        return self.cluster.run("sh", "-c", f"cat /var/log/pods/*_{uid}/*/*.log 2>/dev/null || true")

    def steps(self):
        return [int(step) for step in re.findall(r" F step (\d+)$", self.output(0), re.MULTILINE)]

    def exit_codes(self):
        states = [one["state"] for index in (0, 1) for one in self.newest(index)["status"].get("containerStatuses", [])]
        return [state["terminated"]["exitCode"] for state in states if "terminated" in state]


def test_the_replacement_of_the_first_pod_resumes_from_the_volume(kubernetes):
    pods = Pods(kubernetes, "word", token="a-token-for-this-test-only")
    reached = kubernetes.until("steps", lambda: pods.steps()[3:], 300)[-1]
    deleted = pods.newest(0)["metadata"]
    kubernetes.kubectl("delete", "pod", deleted["name"])
    kubernetes.until("the replacement", lambda: pods.newest(0)["metadata"]["uid"] not in ("none", deleted["uid"]), 300)
    assert kubernetes.until("steps", pods.steps, 400)[0] > reached
    kubernetes.kubectl("delete", "job", "word", "--cascade=foreground")


def test_pods_without_a_token_read_it_in_the_run_on_their_volume(kubernetes):
    pods = Pods(kubernetes, "sharing")
    assert kubernetes.until("steps", pods.steps, 300)[0] == 1
    kubernetes.kubectl("delete", "job", "sharing", "--cascade=foreground")


def test_pods_without_a_token_or_a_shared_run_all_refuse_and_say_what_to_add(kubernetes):
    pods = Pods(kubernetes, "tokenless", volume="/tmp")
    kubernetes.until("both exits", lambda: len(pods.exit_codes()) == 2, 300)
    assert pods.exit_codes() == [4, 4]
    assert all("secretKeyRef" in pods.output(index) for index in (0, 1))
