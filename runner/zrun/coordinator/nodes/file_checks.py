"""Asks agents which files they see, for a job whose only node leaves (decisions/job/membership/relocation.py).

Only an answer that brings news is journaled. A restarted coordinator asks again.
"""

import math
import secrets
from dataclasses import dataclass
from typing import Final

from zrun.coordinator.cluster.scheduler import NEEDS_NODES
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.nodes.orders import Link
from zrun.decisions.events import FilesSeen
from zrun.decisions.job.membership import relocation
from zrun.wire.order import Examine
from zrun.wire.report import Examined

AGAIN_S: Final = 5.0
"""A node that lacks a file is asked again after this long. A network file system may show a new file late."""
ANSWER_S: Final = 30.0
"""Storage that takes longer counts as having none of the files, until it does answer."""


@dataclass(slots=True)
class _Request:
    link: Link
    number: int
    needs: relocation.Needs
    sent_at: float
    stamps: dict[str, str] | None = None
    ask_again_at: float = math.inf


class FileChecks:
    """The coordinator passes it the agents' replies, polls it periodically, and journals the events that it returns."""

    def __init__(self, cluster: ClusterState) -> None:
        self._cluster = cluster
        self._requests: dict[tuple[str, int, str], _Request] = {}
        """By the job, the attempt whose node has left, and the node that was asked."""

    def take(self, node: str, reply: Examined) -> None:
        for request in self._requests.values():
            if (request.link.node, request.number) == (node, reply.number):
                request.stamps = {path: str(reply.facts.get(path, ""))[:100] for path in request.needs.paths}
                request.ask_again_at = self._cluster.silence_clock.now + AGAIN_S

    def poll(self) -> list[tuple[str, FilesSeen]]:
        requests = {}
        events = []
        for job in self._cluster.unfinished_jobs.values():
            move = job.state.relocation
            if move is None or job.state.stage not in NEEDS_NODES:
                continue
            for node in sorted({*job.allocated_nodes, *move.answers}):
                link = self._cluster.agent_links.get(node)
                if link is None or not relocation.should_ask(job.state, node, link.boot):
                    continue
                key = (job.id, move.attempt, node)
                request = requests[key] = self._renew(job, link, self._requests.get(key))
                if (stamps := self._result(request)) is not None:
                    event = FilesSeen(node, link.boot, move.attempt, stamps)
                    if event != move.answers.get(node):
                        events.append((job.id, event))
        self._requests = requests
        return events

    def _renew(self, job: JobRecord, link: Link, request: _Request | None) -> _Request:
        """Return the request if it still holds, and otherwise send a new one."""
        now = self._cluster.silence_clock.now
        needs = relocation.find_needs(job.state)
        if request is not None and request.link is link and request.needs == needs and now < request.ask_again_at:
            return request
        number = secrets.randbits(62)  # so that a late reply to a previous coordinator matches no request
        link.send(Examine(number, present=needs.present, identical=needs.identical))
        return _Request(link, number, needs, now)

    def _result(self, request: _Request) -> dict[str, str] | None:
        if request.stamps is None and self._cluster.silence_clock.now - request.sent_at >= ANSWER_S:
            return dict.fromkeys(request.needs.paths, "")
        return request.stamps
