"""Routes that list the cluster's nodes, create join tokens, lift quarantines and renew leases.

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
from zrun.coordinator.nodes.table import NodeEntry
from zrun.core.errors import NotFoundError
from zrun.decisions.events import NodeCleared
from zrun.decisions.views.nodes import gpu_statuses


class JoinBody(RequestBody):
    valid_s: Annotated[float, Field(gt=0, le=1e7)] = 3600.0


def nodes_router(cluster: Cluster, admission: Admission) -> APIRouter:
    router = APIRouter(prefix="/api/nodes", tags=["nodes"], route_class=DocumentedRoute)

    @router.get("")
    async def nodes() -> ClusterNodeList:
        """List nodes. `state` is ok, closed (not schedulable; see `reason`) or away (disconnected)."""
        return {
            "nodes": [_describe_node(cluster, node_entry) for _, node_entry in sorted(cluster.node_table.nodes.items())]
        }

    @router.post("/join-token", status_code=201)
    async def join_token(body: JoinBody | None = None) -> JoinToken:
        """Create a one-time token with which an agent can join."""
        valid_s = (body or JoinBody()).valid_s
        return {"token": await admission.issue_join_token(valid_s), "valid_s": valid_s}

    @router.post("/{node}/clear", status_code=202)
    async def clear(node: str, request: Request) -> ClusterNode:
        """Clear the node's fault count and lift its quarantine."""
        if node not in cluster.node_table.nodes:
            raise NotFoundError(f"no node {node[:80]!r} on this coordinator", "`zrun ls --nodes` lists all nodes")
        who = f"http {request.client.host}" if request.client else "http"
        # The event belongs to no job. Once it is committed, the scheduler must run again to offer the node.
        await cluster.until_committed(cluster.emit(None, NodeCleared(node, who)))
        cluster.scheduler.mark_outdated()
        return _describe_node(cluster, cluster.node_table.nodes[node])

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


def _describe_node(cluster: ClusterState, node_entry: NodeEntry) -> ClusterNode:
    now = cluster.clock.now()
    vitals = node_entry.vitals
    conduct = cluster.node_registry.conduct.get(node_entry.node)

    reason = cluster.why_node_unavailable(node_entry)
    state = "closed" if reason else "ok"
    if not node_entry.connected:
        state = "away"
        reason = node_entry.disconnect_reason or "no report since the coordinator started"

    return {
        "node": node_entry.node,
        "state": state,
        "reason": reason,
        "jobs": sorted(job for job in cluster.jobs_by_node.get(node_entry.node, ()) if job in cluster.unfinished_jobs),
        "gpus": vitals.gpus,
        "gpu_status": gpu_statuses(vitals),
        "cores": vitals.cores,
        "memory_bytes": vitals.memory_bytes,
        "host": vitals.host,
        "faults": len(conduct.strikes) if conduct else 0,
        "quarantine_left_s": round(max(0.0, conduct.until - now), 1) if conduct else 0.0,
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
