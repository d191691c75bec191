"""Confines a workload's token to its own jobs and nodes. server/tokens.py decides which routes it reaches at all.

A *workload* is the set of Kubernetes pods that run one job. Many share a coordinator, and none may control another.
"""

from pathlib import PurePosixPath
from typing import Any

from fastapi import Depends, Request

from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.server.auth import GRANT
from zrun.core.auth.workload import Workload
from zrun.core.errors import NotAllowedError
from zrun.core.ids import dns_label
from zrun.decisions.job.membership.placement import WORKLOAD


def workload_guard(cluster: ClusterState) -> Any:
    """Return a dependency for all routes, which raises NotAllowedError for what belongs to others."""

    async def guard(request: Request) -> None:
        # The GRANT says what the request's token allows. Only a workload's token gives a Workload, and is checked here.
        if (workload := Workload.of(request.scope.get(GRANT))) and not await _is_own(cluster, workload, request):
            hint = "`zrun token` prints the admin token"
            raise NotAllowedError(f"this token is valid only for {workload.name} and its pods", hint)

    return Depends(guard)


async def _is_own(cluster: ClusterState, workload: Workload, request: Request) -> bool:
    """Return whether every job and node that the request names belongs to the workload."""
    parameters = {**request.query_params, **request.path_params}
    # A path may give a job by its name or by a prefix of its id, but ownership goes by the full id.
    if (job := request.path_params.get("job")) and (record := cluster.find(job)):
        parameters["job"] = record.id
    if "job" in parameters and not workload.owns_job(parameters["job"]):
        return False
    # Below /api/jobs/{job}, `node` only selects among the data of that job, which has just been checked.
    if "node" in parameters and "job" not in request.path_params and not workload.owns_node(parameters["node"]):
        return False

    # A submission and a resume carry a job file, which decides on which nodes the job runs.
    path = request.scope["path"]
    carries_job_file = request.method == "POST" and (path == "/api/jobs" or path.endswith("/resume"))
    if not carries_job_file:
        return True
    try:
        body = await request.json()
        if "job" in request.path_params:  # a resume
            return _stays_on_own_pods(workload, body["options"]["spec"])
        # This is a submission. The new job's id is the name of its run directory.
        return workload.owns_job(PurePosixPath(body["run_dir"]).name) and _stays_on_own_pods(workload, body["spec"])
    except (ValueError, LookupError, TypeError, AttributeError):  # the body is malformed, or lacks the label
        return False


def _stays_on_own_pods(workload: Workload, spec: dict[str, Any]) -> bool:
    """Whether the job has the workload's name and placement label. Without the label, it could run on any node."""
    return bool(dns_label(spec["name"]) == workload.name and spec["placement"]["labels"][WORKLOAD] == workload.uid)
