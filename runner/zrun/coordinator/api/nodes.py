"""Routes that list the cluster's nodes, drain them, create join tokens, lift quarantines and renew leases.

A node that causes faults collects *strikes*, and may be *quarantined*: no job starts there for a while. The cluster's
`node_registry` keeps both as the node's `conduct`.

An agent normally renews its node's lease by reporting. If the agent stalls, the shim calls the lease route instead.
"""

from typing import Annotated

from fastapi import APIRouter, Request, Response
from pydantic import Field

from zrun.coordinator.api.admission import Admission, may_act_for
from zrun.coordinator.api.agents import AGENTS_PATH
from zrun.coordinator.api.openapi import DocumentedRoute, RequestBody
from zrun.coordinator.api.responses import ClusterNode, ClusterNodeList, JoinToken
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.commands import ConflictError
from zrun.coordinator.nodes.conditions import Condition, find_condition, known_nodes, time_since_report_s
from zrun.coordinator.server.auth import GRANT
from zrun.core.auth.tokens import Scope
from zrun.core.errors import NotFoundError
from zrun.decisions.events import NodeCleared, NodeDrained
from zrun.decisions.views.nodes import gpu_statuses
from zrun.wire.report import Vitals


class JoinBody(RequestBody):
    valid_s: Annotated[float, Field(gt=0, le=1e7)] = 3600.0


class DrainBody(RequestBody):
    undo: bool = False


def nodes_router(cluster: Cluster, admission: Admission) -> APIRouter:
    router = APIRouter(prefix="/api/nodes", tags=["nodes"], route_class=DocumentedRoute)

    @router.get("")
    async def nodes(request: Request) -> ClusterNodeList:
        """List nodes. `state` is ok, closed (not schedulable; see `reason`) or away (disconnected)."""
        grant = request.scope.get(GRANT)
        return {
            "nodes": [_describe_node(cluster, node) for node in sorted(known_nodes(cluster))],
            "may_drain": cluster.scheduler.is_multi_job and grant is not None and grant.scope is Scope.ADMIN,
        }

    @router.post("/join-token", status_code=201)
    async def join_token(body: JoinBody | None = None) -> JoinToken:
        """Create a one-time token with which an agent can join."""
        valid_s = (body or JoinBody()).valid_s
        return {"token": await admission.issue_join_token(valid_s), "valid_s": valid_s}

    @router.post("/{node}/clear", status_code=202)
    async def clear(node: str, request: Request) -> ClusterNode:
        """Clear the node's fault count and lift its quarantine."""
        _require_known(cluster, node)
        # The event belongs to no job. Once it is committed, the scheduler must run again to offer the node.
        await cluster.until_committed(cluster.emit(None, NodeCleared(node, _sender(request))))
        cluster.scheduler.mark_outdated()
        return _describe_node(cluster, node)

    @router.post("/{node}/drain", status_code=202)
    async def drain(node: str, request: Request, body: DrainBody | None = None) -> ClusterNode:
        """Let the node finish its jobs and take no new one. `undo` opens it again."""
        if not cluster.scheduler.is_multi_job:
            hint = "set placement.exclude to keep the job off a node"
            raise ConflictError("this coordinator serves a single job, so its nodes cannot be drained", hint)
        _require_known(cluster, node)
        await cluster.until_committed(cluster.drain(NodeDrained(node, _sender(request), (body or DrainBody()).undo)))
        return _describe_node(cluster, node)

    return router


def lease_router(cluster: Cluster) -> APIRouter:
    router = APIRouter()

    @router.post(AGENTS_PATH, include_in_schema=False)
    async def renew(request: Request, job: str, node: str, boot: str) -> Response:
        """Renew the lease of a node whose agent is stalled."""
        _scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if not may_act_for(token.strip(), node):
            return Response(status_code=403)
        return Response(status_code=204 if renew_lease(cluster, job, node, boot) else 409)

    return router


def _require_known(cluster: ClusterState, node: str) -> None:
    if node not in known_nodes(cluster):
        raise NotFoundError(f"no node {node[:80]!r} on this coordinator", "`zrun ls --nodes` lists all nodes")


def _sender(request: Request) -> str:
    return f"http {request.client.host}" if request.client else "http"


def _describe_node(cluster: ClusterState, node: str) -> ClusterNode:
    node_entry = cluster.node_table.nodes.get(node)
    vitals = node_entry.vitals if node_entry is not None else Vitals()
    conduct = cluster.node_registry.conduct.get(node)

    condition, reason = find_condition(cluster, node)
    state = "ok" if condition is Condition.OK else "closed"
    if node_entry is None or not node_entry.connected:
        state = "away"

    return {
        "node": node,
        "state": state,
        "condition": condition,
        "reason": reason,
        "drained": node in cluster.node_registry.drained,
        "heard_s": time_since_report_s(cluster, node),
        "jobs": sorted(job for job in cluster.jobs_by_node.get(node, ()) if job in cluster.unfinished_jobs),
        "gpus": vitals.gpus,
        "gpu_status": gpu_statuses(vitals),
        "cores": vitals.cores,
        "memory_bytes": vitals.memory_bytes,
        "host": vitals.host,
        "faults": len(conduct.strikes) if conduct else 0,
        "quarantine_left_s": round(max(0.0, conduct.until - cluster.clock.now()), 1) if conduct else 0.0,
    }


def renew_lease(cluster: ClusterState, job: str, node: str, boot: str) -> bool:
    """Extend a stalled agent's lease for its shim. False if the job may already be continuing without the node.

    `boot` identifies one start of the agent. The cluster and the job must both still know the node by that start.
    """
    record = cluster.unfinished_jobs.get(job)
    node_entry = cluster.node_table.nodes.get(node)
    # The job forgets a node's last report once it has been told that the node is gone or silent.
    journaled_report = record.event_summary.heard.get(node) if record is not None else None
    if node_entry is None or journaled_report is None:
        return False
    is_same_agent = node_entry.boot == journaled_report.boot == boot
    if not is_same_agent:
        return False

    # Only the first renewal since the agent's last report is logged.
    if node_entry.lease_renewed_at < node_entry.reported_at:
        cluster.log.warning("agent stalled", node=node, why="its shim is renewing the lease")
    node_entry.lease_renewed_at = cluster.silence_clock.now
    return True
