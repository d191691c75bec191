"""The routes of `zrun doctor`: diagnostics from every connected agent, and the node check on all idle nodes."""

import asyncio
import time
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from fastapi import APIRouter
from pydantic import Field

from zrun.coordinator.api.openapi import DocumentedRoute, RequestBody
from zrun.coordinator.api.responses import NodeCheckResult, NodeDiagnostics
from zrun.coordinator.cluster.cluster import Cluster
from zrun.coordinator.nodes.checks import CheckSettings, NodeCheck
from zrun.decisions.job.membership.nodes import occupied_nodes
from zrun.decisions.job.state import Member
from zrun.wire.order import Examine
from zrun.wire.report import Examined

WITHIN_S: Final = 150.0
"""How long the nodes have to answer, by default."""
_POLL_S: Final = 0.1


@dataclass(slots=True)
class PendingRequest:
    """One request to all nodes, with their answers by node name."""

    asked: set[str]
    answers: dict[str, dict[str, Any]] = field(default_factory=dict)
    complete: asyncio.Event = field(default_factory=asyncio.Event)


class Diagnostics:
    """Tracks pending diagnostic requests. Late answers are dropped."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._requests: dict[int, PendingRequest] = {}
        self._last_number = 0

    async def ask(self, python: str, workdir: str, folder: str, within_s: float) -> PendingRequest:
        """Ask every connected agent for its diagnostics. Wait until all have answered, or for `within_s`."""
        self._last_number += 1
        number = self._last_number
        request = PendingRequest(set(self._cluster.agent_links))
        self._requests[number] = request

        try:
            for link in list(self._cluster.agent_links.values()):
                link.send(Examine(number, python, workdir, folder))
            if request.asked:
                await asyncio.wait_for(request.complete.wait(), within_s)
        except TimeoutError:
            pass  # nodes that did not answer are reported as silent
        finally:
            del self._requests[number]
        return request

    def take(self, node: str, report: Examined) -> None:
        """Record a node's answer, and how far its clock is ahead of ours."""
        request = self._requests.get(report.number)
        if request is None or node not in request.asked:
            return
        request.answers[node] = {**report.facts, "clock_ahead_s": round(report.at - time.time(), 3)}
        if request.asked <= set(request.answers):
            request.complete.set()


class ExamineBody(RequestBody):
    """`python` and `workdir` default to the agent's own. `folder` is the directory for the disk test, if any."""

    python: Annotated[str, Field(max_length=4000)] = ""
    workdir: Annotated[str, Field(max_length=4000)] = ""
    folder: Annotated[str, Field(max_length=4000)] = ""
    within_s: Annotated[float, Field(gt=0, le=600)] = WITHIN_S


class CheckBody(RequestBody):
    """`python` and `workdir` default to the agent's own. `timeout_s` applies to each round."""

    python: Annotated[str, Field(max_length=4000)] = ""
    workdir: Annotated[str, Field(max_length=4000)] = ""
    timeout_s: Annotated[float, Field(gt=0, le=600)] = 60.0


def diagnostics_router(cluster: Cluster) -> APIRouter:
    diagnostics = Diagnostics(cluster)
    cluster.on_examined = diagnostics.take
    router = APIRouter(prefix="/api/nodes", tags=["nodes"], route_class=DocumentedRoute)

    @router.post("/examine")
    async def examine(body: ExamineBody | None = None) -> NodeDiagnostics:
        """Run diagnostics on all connected nodes. `silent` lists those that did not answer in time."""
        body = body or ExamineBody()
        request = await diagnostics.ask(body.python, body.workdir, body.folder, body.within_s)
        return {"nodes": request.answers, "silent": sorted(request.asked - set(request.answers))}

    @router.post("/check")
    async def check_nodes(body: CheckBody | None = None) -> NodeCheckResult:
        """Test computation, and all-reduce and bandwidth in pairs. Nodes that run a job are skipped as `busy`."""
        body = body or CheckBody()
        busy = {node for job in cluster.unfinished_jobs.values() for node in occupied_nodes(job.state)}
        idle = [
            Member(name, address=report.address, networks=report.networks)
            for name in sorted(cluster.agent_links.keys() - busy)
            if (report := cluster.node_table.nodes[name].report) is not None
        ]

        check = NodeCheck(cluster, idle, CheckSettings(body.timeout_s, python=body.python, workdir=body.workdir))
        # The cluster passes the agents' replies to the checks in this set.
        cluster.node_checks.requested_checks.add(check)
        try:
            while (verdict := check.poll()) is None:  # noqa: ASYNC110 - deadlines and disconnects signal nothing
                await asyncio.sleep(_POLL_S)
        finally:
            cluster.node_checks.requested_checks.discard(check)

        return {
            "passed": verdict.passed_nodes,
            "faulty": verdict.faulty_nodes,
            "links": [list(pair) for pair in verdict.failed_links],
            "unclear": verdict.inconclusive_nodes,
            "busy": sorted(busy),
            "bandwidths": [
                {"nodes": [first, second], "bytes_per_s": rate} for first, second, rate in verdict.bandwidths
            ],
            "slow": verdict.slow_nodes,
        }

    return router
