"""Builds the pod template of a job on Kubernetes.

Each pod is one node. Its main container runs `zrun launch --on kubernetes`, and reads the job file from an annotation.
job.py calls `build_pod`, merges the user's own template into the result, and then calls `add_token_container`.
"""

import copy
import math
from dataclasses import dataclass
from typing import Any, Final

from zrun.core.ids import dns_label
from zrun.spec.job import JobSpec, Placement

CONTAINER: Final = "node"
"""Kubeflow Trainer requires this name for the container and its replicated job."""
POD_LOCAL: Final = frozenset({"tmp", "shm", "state"})
"""Writable volumes that are deleted with their pod."""
JOB_FILE: Final = "zrun/job"
"""The annotation that holds the job file. Unlike a ConfigMap, it cannot change under a running Job."""
RUN_AS: Final = 1000
"""The user of deploy/Dockerfile."""
MARGIN_S: Final = 30.0
"""The time from the end of preempt.grace until the kubelet kills the pod."""
DEFAULT_SHM: Final = "8Gi"
"""The size of /dev/shm for a job that sets no `resources.shm`."""
SHM_MARGIN_MIB: Final = 64
"""`resources.shm` must still be free when zrun has created its own files."""
NOTICE: Final = "/run/zrun/notice"
"""The file in which the preStop hook tells zrun why the pod ends."""
TOKEN: Final = "/run/zrun/token"  # noqa: S105 - a path
"""The workload's own token, which `add_token_container` writes."""
ALIVE: Final = "/run/zrun/alive"
"""The file that the agent keeps rewriting, for Kubernetes' probes."""
_LIVENESS_TIMEOUT_S: Final = 60
_ANNOTATIONS: Final = "/etc/zrun/pod/annotations"
_PRE_STOP: Final = (
    f"{{ sed -n 's|^zrun/notice=\"\\(.*\\)\"$|\\1|p' {_ANNOTATIONS}; "
    f'echo "Kubernetes ends pod $POD_NAME on $NODE_NAME (drain, eviction, preemption or deletion)"; }}'
    f" | head -n 1 > {NOTICE}"
)
"""The preStop hook, which writes to NOTICE why the pod ends.

`sed` prints the text of `kubectl annotate pod POD zrun/notice=TEXT`, if any, and `echo` a default. The first line wins.
"""


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """Names of the cluster resources that a job uses."""

    image: str = "zrun:latest"
    coordinator: str = "http://zrun-coordinator:7777"
    claim: str = "zrun-runs"
    """A volume claim that every pod can mount at once (ReadWriteMany): run folders, logs, checkpoints."""
    token: str = "zrun-token"  # noqa: S105 - the name of a Secret


def build_pod(spec: JobSpec, cluster: ClusterConfig, job_file: str, options: list[str]) -> dict[str, Any]:
    """Return the pod template. `job_file` is the file's text, and `options` go to `zrun launch`."""
    shm = DEFAULT_SHM
    if spec.resources.shm_bytes:
        shm = f"{math.ceil(spec.resources.shm_bytes / 2**20) + SHM_MARGIN_MIB}Mi"

    # The downward API shows the annotations, and so the job file, as files in the container.
    files = {"annotations": "metadata.annotations", "job.yaml": f"metadata.annotations['{JOB_FILE}']"}
    items = [{"path": path, "fieldRef": {"fieldPath": field}} for path, field in files.items()]

    pod: dict[str, Any] = {
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": math.ceil(spec.preempt.grace_s + MARGIN_S),
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": RUN_AS,
            "runAsGroup": RUN_AS,
            "fsGroup": RUN_AS,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [_container(spec, cluster, options)],
        "volumes": [
            {"name": "runs", "persistentVolumeClaim": {"claimName": cluster.claim}},
            {"name": "tmp", "emptyDir": {}},
            {"name": "token", "secret": {"secretName": cluster.token, "defaultMode": 0o440}},
            {"name": "shm", "emptyDir": {"medium": "Memory", "sizeLimit": shm}},
            {"name": "state", "emptyDir": {"sizeLimit": "16Mi"}},
            {"name": "pod", "downwardAPI": {"items": items}},
        ],
    }

    if any(terms := _node_selector_terms(spec.placement)):  # without a placement, the only term is empty
        requirement = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
        pod["affinity"] = {"nodeAffinity": requirement}
    labels = {"app.kubernetes.io/name": "zrun-agent", "app.kubernetes.io/part-of": "zrun"}  # for the network policy
    return {"metadata": {"labels": labels, "annotations": {JOB_FILE: job_file}}, "spec": pod}


def add_token_container(pod: dict[str, Any], name: str) -> None:
    """Add the only container that sees the admin token. It derives the token of the job `name`, and exits.

    It copies the training container's image, variables, mounts, CPUs and memory, so that it finds zrun and passes a
    resource quota. Therefore call this after all changes to that container.
    """
    main = copy.deepcopy(pod["spec"]["containers"][0])
    inherited_keys = ("image", "imagePullPolicy", "securityContext", "envFrom")
    # This container must use the admin token, so leave out the variables that point to the job's own.
    variables = [
        variable for variable in main.get("env", []) if variable.get("name") not in ("ZRUN_TOKEN_FILE", "ZRUN_TOKEN")
    ]

    container = {
        "name": "zrun-token",
        **{key: main[key] for key in inherited_keys if key in main},
        "command": ["zrun", "token", name, "--workload", "$(JOB_UID)", "--output", TOKEN],
        "resources": {
            kind: {key: value for key, value in amounts.items() if key in ("cpu", "memory")}
            for kind, amounts in main.get("resources", {}).items()
            if kind in ("requests", "limits")
        },
        "env": [*variables, {"name": "ZRUN_TOKEN_FILE", "value": "/etc/zrun/token/token"}],
        "volumeMounts": [
            *main.get("volumeMounts", []),
            {"name": "token", "mountPath": "/etc/zrun/token", "readOnly": True},
        ],
    }
    pod["spec"]["initContainers"] = [*pod["spec"].get("initContainers", []), container]


def secret_name(spec: JobSpec) -> str:
    return f"{dns_label(spec.name)}-secrets"


def escape_dollars(word: str) -> str:
    """Escape `$`, since Kubernetes expands variables in commands."""
    return word.replace("$", "$$")


def _container(spec: JobSpec, cluster: ClusterConfig, options: list[str]) -> dict[str, Any]:
    """Return a container in which zrun is PID 1, forwarding signals and reaping orphans."""
    # With `--once`, a replacement pod does not repeat a run that has finished under this Kubernetes Job.
    launch = ["zrun", "launch", "/etc/zrun/pod/job.yaml", "--on", "kubernetes", "--once", "$(JOB_UID)"]
    secrets = [
        {"name": name, "valueFrom": {"secretKeyRef": {"name": secret_name(spec), "key": name}}}
        for name in spec.secret_names
    ]
    return {
        "name": CONTAINER,
        "image": cluster.image,
        "command": [*launch, "--run-dir", "/runs", *map(escape_dollars, options)],
        "resources": _resources(spec),
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
        "env": [
            {"name": "HOME", "value": "/tmp"},  # noqa: S108
            {"name": "ZRUN_COORDINATOR", "value": cluster.coordinator},
            {"name": "ZRUN_TOKEN_FILE", "value": TOKEN},
            {"name": "ZRUN_NOTICE_FILE", "value": NOTICE},
            {"name": "ZRUN_ALIVE_FILE", "value": ALIVE},
            _field("POD_NAME", "metadata.name"),
            _field("NODE_NAME", "spec.nodeName"),
            _field("JOB_UID", "metadata.labels['batch.kubernetes.io/controller-uid']"),
            *secrets,
        ],
        "volumeMounts": [
            {"name": "runs", "mountPath": "/runs"},
            {"name": "tmp", "mountPath": "/tmp"},  # noqa: S108 - a volume
            {"name": "shm", "mountPath": "/dev/shm"},  # noqa: S108 - where shared memory is
            {"name": "state", "mountPath": "/run/zrun"},
            {"name": "pod", "mountPath": "/etc/zrun/pod", "readOnly": True},
        ],
        "lifecycle": {"preStop": {"exec": {"command": ["/bin/sh", "-c", _PRE_STOP]}}},
        # The agent rewrites this file every two seconds, with its connection state.
        "livenessProbe": _probe(
            f"[ $(( $(date +%s) - $(stat -c %Y {ALIVE}) )) -lt {_LIVENESS_TIMEOUT_S} ]", period_s=20, failures=3
        ),
        "readinessProbe": _probe(f"grep -q connected {ALIVE}", period_s=5, failures=2),
        "startupProbe": _probe(f"[ -e {ALIVE} ]", period_s=2, failures=60),
    }


def _node_selector_terms(placement: Placement) -> list[dict[str, Any]]:
    """Translate `placement` into node selector terms, one alternative per host."""

    def named(operator: str, host: str) -> dict[str, Any]:
        return {"key": "metadata.name", "operator": operator, "values": [host]}

    labels = [{"key": key, "operator": "In", "values": [value]} for key, value in placement.labels.items()]
    exclusions = [named("NotIn", host) for host in placement.exclude]
    alternatives = [[named("In", host), *exclusions] for host in placement.hosts] or [exclusions]

    terms = []
    for fields in alternatives:
        term: dict[str, Any] = {}
        if labels:
            term["matchExpressions"] = labels
        if fields:
            term["matchFields"] = fields
        terms.append(term)
    return terms


def _resources(spec: JobSpec) -> dict[str, Any]:
    """Reserve GPUs, memory and by default one core per rank. A CPU limit would throttle the ranks."""
    need = spec.resources
    amounts: dict[str, Any] = {}
    if need.gpus:
        amounts["nvidia.com/gpu"] = need.gpus
    if need.memory_bytes:
        amounts["memory"] = f"{math.ceil(need.memory_bytes / 2**20)}Mi"

    ranks = spec.nproc_per_node if isinstance(spec.nproc_per_node, int) else need.gpus or 1
    resources = {"requests": {"cpu": need.cpus or ranks, **amounts}}
    if amounts:
        resources["limits"] = amounts
    return resources


def _probe(test: str, period_s: int, failures: int) -> dict[str, Any]:
    return {
        "exec": {"command": ["/bin/sh", "-c", test]},
        "periodSeconds": period_s,
        "failureThreshold": failures,
        "timeoutSeconds": 5,
    }


def _field(name: str, path: str) -> dict[str, Any]:
    """Return a variable that Kubernetes fills from the pod's own field at `path`."""
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}
