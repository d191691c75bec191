"""Renders a job as a Kubernetes Indexed Job, which the JobSet and TrainJob targets wrap.

Every pod runs an agent. Pod 0 also submits the job and exits with its result; see cli/launcher/kubernetes.py.
Kubernetes only replaces pods, and zrun decides on restarts. The coordinator, volume and token are in deploy/kubernetes.

`flags` are the OPTIONS that the user has given after `--`, such as {"--queue": "gpu"}. `request.spec` is zrun's job.
`request.forwarded_options`, such as --set, are passed on to `zrun launch`.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from os.path import normpath
from pathlib import Path, PurePath
from typing import Any, Final

from ruamel.yaml.scalarstring import SingleQuotedScalarString

from zrun.core.errors import Exit, UsageError
from zrun.core.ids import dns_label
from zrun.core.strings.text import map_leaves
from zrun.render.pod_template import apply_template
from zrun.render.pods import CONTAINER, POD_LOCAL, ClusterConfig, add_token_container, build_pod, secret_name
from zrun.render.target import RenderRequest, RenderResult, unmounted_checkpoints
from zrun.spec.write import dump_yaml

CODE: Final = "/workspace"
"""Location of the user's code in images based on deploy/Dockerfile."""
OPTIONS: Final = {
    "--image": "the image of zrun and the job's code",
    "--pod-template": "a YAML file with additions to the pods",
    "--coordinator": "address of the coordinator in the cluster",
    "--claim": "volume claim for runs and checkpoints",
    "--namespace": "namespace (default: kubectl's current one)",
    "--queue": "Kueue's LocalQueue",
    "--workdir": f"the job's directory in the image (default: {CODE})",
    "--fresh": "start a new run instead of resuming",
}
LONGEST_NAME: Final = 63
FINAL_CODES: Final = (Exit.WRONG_USE, Exit.NOT_ALLOWED, Exit.FAILED, Exit.STOPPED, Exit.TIMED_OUT)
"""A rejected launch or a final result fails the Job. After any other failure, the pod is replaced."""
OTHER_FAILURES: Final = 6
"""How often one pod may fail outside zrun's container, as in an init container."""
_YAML_BOOLEANS: Final = frozenset({"y", "n", "yes", "no", "on", "off"})


def render(request: RenderRequest) -> RenderResult:
    """Return the Job's manifest, with hints for the user. Raises UsageError for invalid options."""
    flags = options(request.scheduler_options)
    kubernetes_spec = job_spec(request, flags)
    name = object_name(request, "")
    manifest = {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata(name, flags), "spec": kubernetes_spec}
    return RenderResult(dump_manifests(manifest), tuple(hints(request, flags, kubernetes_spec)))


def job_spec(request: RenderRequest, flags: dict[str, str]) -> dict[str, Any]:
    """Return the `spec` of the Indexed Job, which has one pod for each node and each spare."""
    if request.spec.copy_code:
        raise UsageError("copy_code does not work on Kubernetes", "remove it; the job's image is its copy of the code")
    cluster = ClusterConfig(**{name: flags[f"--{name}"] for name in ("coordinator", "claim") if f"--{name}" in flags})
    pod = build_pod(request.spec, cluster, request.file.read_text("utf-8"), launch_options(request, flags))
    if "--pod-template" in flags:
        pod = apply_template(pod, Path(flags["--pod-template"]))

    container = pod["spec"]["containers"][0]
    container["image"] = flags.get("--image") or request.spec.image or container.get("image", ClusterConfig().image)
    # The default image is built locally, but Kubernetes would always try to pull its tag `latest`.
    if container["image"] == ClusterConfig().image:
        container.setdefault("imagePullPolicy", "IfNotPresent")
    add_token_container(pod, request.spec.name)

    def on_exit(action: str, operator: str) -> dict[str, Any]:
        codes = {"containerName": CONTAINER, "operator": operator, "values": [int(code) for code in FINAL_CODES]}
        return {"action": action, "onExitCodes": codes}

    # Kubernetes sets this condition when it ends a pod itself, as in a drain or a preemption.
    disrupted = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}
    return {
        "completionMode": "Indexed",
        "parallelism": _pod_count(request),
        "completions": _pod_count(request),
        "successPolicy": {"rules": [{"succeededIndexes": "0"}]},  # pod 0 exits with the job's result
        # Also makes the delay before a replacement grow with that pod's failures, not with those of all pods.
        "backoffLimitPerIndex": OTHER_FAILURES,
        "maxFailedIndexes": 0,
        # The first matching rule applies. `Ignore` replaces the pod without counting the failure.
        "podFailurePolicy": {"rules": [disrupted, on_exit("FailJob", "In"), on_exit("Ignore", "NotIn")]},
        "template": pod,
    }


def _pod_count(request: RenderRequest) -> int:
    return request.spec.nodes_max + request.spec.placement.spares


def object_name(request: RenderRequest, suffix: str) -> str:
    """Return the workload's name. Raises UsageError if pod names, which add `suffix` and an index, get too long."""
    name = dns_label(request.spec.name)
    # `abcde` stands for the five random characters that Kubernetes appends.
    longest = LONGEST_NAME - len(f"{suffix}-{_pod_count(request) - 1}-abcde")
    if len(name) > longest:
        text = f"{name} has {len(name)} characters; more than {longest} makes pod names too long for Kubernetes"
        raise UsageError(text, "--set name=SHORTER")
    return name


def dump_manifests(*objects: dict[str, Any]) -> str:
    """Serialize for kubectl, which reads YAML 1.1, where an unquoted yes or on is a boolean."""
    head = "# Generated by `zrun render`; edit freely, and submit with `kubectl apply -f`.\n"
    return head + "---\n".join(dump_yaml(map_leaves(manifest, str, _quote_boolean, keys=True)) for manifest in objects)


def _quote_boolean(text: str) -> str:
    return SingleQuotedScalarString(text) if text.lower() in _YAML_BOOLEANS else text


def launch_options(request: RenderRequest, flags: dict[str, str]) -> list[str]:
    """Return the options for `zrun launch`. `-e K` gets an explicit value, since pods lack this environment."""
    spec = request.spec
    words = ["--fresh"] if "--fresh" in flags else []
    words += ["--set", f"name={spec.name}"]

    for previous_word, word in pairwise(("", *request.without_secrets(request.forwarded_options))):
        lacks_value = previous_word == "-e" and "=" not in word
        words.append(f"{word}={spec.env[word]}" if lacks_value else word)

    if spec.python and "/" in spec.python:  # a path such as `.venv/bin/python`; a bare `python3` needs no mapping
        words += ["--set", f"python={path_in_image(request, flags, spec.python)}"]
    words += ["--set", f"workdir={path_in_image(request, flags, spec.workdir)}"]
    return words


def path_in_image(request: RenderRequest, flags: dict[str, str], path: str) -> str:
    """Map a local path under the job's directory to its location in the image."""
    if "--workdir" in flags:
        local_root = normpath(request.spec.workdir)
        image_root = flags["--workdir"]
    else:
        local_root = normpath(request.file.parent)
        image_root = CODE

    path = normpath(path)
    if not PurePath(path).is_relative_to(local_root):
        return path
    return normpath(PurePath(image_root, PurePath(path).relative_to(local_root)))


def metadata(name: str, flags: dict[str, str]) -> dict[str, Any]:
    labels = {"app.kubernetes.io/part-of": "zrun", "app.kubernetes.io/instance": name}
    if "--queue" in flags:
        labels["kueue.x-k8s.io/queue-name"] = flags["--queue"]
    namespace = {"namespace": flags["--namespace"]} if "--namespace" in flags else {}
    return {"name": name, **namespace, "labels": labels}


def options(words: Sequence[str]) -> dict[str, str]:
    """Parse `--name=value` and `--name value`. Raises UsageError for an unknown option or a missing value."""
    flags: dict[str, str] = {}
    rest = iter(words)
    for word in rest:
        if word == "--fresh":
            flags[word] = ""
            continue

        name, equals, value = word.partition("=")
        value = value if equals else next(rest, "")
        if name not in OPTIONS or name == "--fresh" or not value:
            known = "; ".join(f"{option}: {doc}" for option, doc in OPTIONS.items())
            raise UsageError(f"{word!r} after -- is not a Kubernetes option, or has no value", known)
        flags[name] = value
    return flags


def hints(request: RenderRequest, flags: dict[str, str], job: dict[str, Any]) -> Iterator[str]:
    """Yield the cluster's prerequisites and warnings about likely omissions."""
    spec = request.spec
    container = job["template"]["spec"]["containers"][0]
    # A POD_LOCAL volume is deleted with its pod, so it cannot hold checkpoints.
    lasting_mounts = [
        mount.get("mountPath") for mount in container.get("volumeMounts", []) if mount.get("name") not in POD_LOCAL
    ]

    if container.get("image") == ClusterConfig().image:
        yield "no image specified: set `image`, or pass `-- --image=REGISTRY/NAME:TAG`; deploy/Dockerfile builds one"
    yield f"the image must contain the job's code at {path_in_image(request, flags, spec.workdir)}"
    if spec.python:
        yield f"the image must contain Python at {path_in_image(request, flags, spec.python)}, or unset `python`"
    for path, purpose in unmounted_checkpoints(spec, lasting_mounts):
        yield f"no pod has a volume at {path}, {purpose}: mount one with --pod-template, or use /runs"

    if not spec.resources.gpus:
        yield "no GPUs requested: set `resources: {gpus: N}`"
    elif spec.nodes_max > 1 and "--pod-template" not in flags:
        yield "the pods get no RDMA device, so NCCL will use TCP: adapt deploy/rdma-pod.yaml for --pod-template"
    if spec.secret_names:
        values = " ".join(f"--from-literal={name}=…" for name in spec.secret_names)
        yield f"create the secrets with: kubectl create secret generic {secret_name(spec)} {values}"
