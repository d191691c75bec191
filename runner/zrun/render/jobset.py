"""Renders a job as a JobSet that holds the Indexed Job of render/job.py."""

from typing import Any

from zrun.core.errors import UsageError
from zrun.render import job
from zrun.render.pods import CONTAINER
from zrun.render.target import RenderRequest, RenderResult


def render(request: RenderRequest) -> RenderResult:
    """Return the JobSet's manifest, with hints for the user. Raises UsageError for invalid options."""
    flags = job.options(request.scheduler_options)
    spec = job.job_spec(request, flags)
    manifest = {
        "apiVersion": "jobset.x-k8s.io/v1alpha2",
        "kind": "JobSet",
        "metadata": job.metadata(jobset_name(request), flags),
        "spec": jobset_spec({"spec": spec}),
    }
    return RenderResult(job.dump_manifests(manifest), tuple(job.hints(request, flags, spec)))


def jobset_spec(template: dict[str, Any]) -> dict[str, Any]:
    return {
        "network": {"enableDNSHostnames": True, "publishNotReadyAddresses": True},
        "failurePolicy": {"maxRestarts": 0},
        "replicatedJobs": [{"name": CONTAINER, "replicas": 1, "template": template}],
    }


def jobset_name(request: RenderRequest) -> str:
    """Return the JobSet's name. Raises UsageError if the names of its pods or its Service would be invalid."""
    # A JobSet names its Job NAME-REPLICATED_JOB-0. That suffix is not returned, but counts toward the length limit.
    name = job.object_name(request, f"-{CONTAINER}-0")
    if name[0].isdigit():
        raise UsageError(f"{name}: a JobSet name must not begin with a digit", f"--set name=run-{name}")
    return name
