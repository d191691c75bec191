"""Renders a job as a Kubeflow TrainJob, with a dedicated TrainingRuntime that holds the JobSet target's pods.

The TrainJob itself sets the image, the node count and the resources per node.
"""

from typing import Any, Final

from zrun.render import job, jobset
from zrun.render.target import RenderRequest, RenderResult

API: Final = "trainer.kubeflow.org/v1alpha1"
STEP: Final = "trainer.kubeflow.org/trainjob-ancestor-step"
"""The label of the replicated job that the TrainJob's own values go to."""


def render(request: RenderRequest) -> RenderResult:
    """Return the manifests of the runtime and the TrainJob, with hints. Raises UsageError for unknown options."""
    flags = job.options(request.scheduler_options)
    name = jobset.jobset_name(request)
    indexed_job = job.job_spec(request, flags)
    spec = jobset.jobset_spec({"metadata": {"labels": {STEP: "trainer"}}, "spec": indexed_job})
    nodes = indexed_job["parallelism"]
    container = indexed_job["template"]["spec"]["containers"][0]

    runtime = {
        "apiVersion": API,
        "kind": "TrainingRuntime",
        "metadata": job.metadata(f"{name}-zrun", flags),
        "spec": {"mlPolicy": {"numNodes": nodes}, "template": {"spec": spec}},
    }

    trainer: dict[str, Any] = {"numNodes": nodes, "image": container["image"]}
    if "resources" in container:
        trainer["resourcesPerNode"] = container["resources"]
    train_job = {
        "apiVersion": API,
        "kind": "TrainJob",
        "metadata": job.metadata(name, flags),
        "spec": {
            "runtimeRef": {"apiGroup": API.partition("/")[0], "kind": "TrainingRuntime", "name": f"{name}-zrun"},
            "trainer": trainer,
        },
    }
    return RenderResult(job.dump_manifests(runtime, train_job), tuple(job.hints(request, flags, indexed_job)))
