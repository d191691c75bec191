"""Chooses the nodes and spares of the next attempt, and explains why other nodes are ineligible.

A node allocated to another job is reported to this job as gone, so it is never chosen.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from zrun.decisions.job.membership.nodes import is_stray
from zrun.decisions.job.state import Member
from zrun.spec.job import JobSpec
from zrun.wire.report import Doing, NodeReport

HOST: Final = "host"
"""The agent label that names the underlying host when the agent is named after a pod."""
NPROC: Final = "zrun/nproc"
"""The agent label with the `--nproc-per-node` of its node's own torchrun-style command."""
WORKLOAD: Final = "zrun/workload"
"""An agent with this label serves only jobs whose placement.labels require it: a pod has one job's image and code."""
MAX_NAMED_NODES: Final = 32
"""The reason for a wait names at most this many nodes, because it is logged again at each node's report."""
_MAX_COUNTED_OBSTACLES: Final = 4


@dataclass(frozen=True, slots=True)
class NodeSelection:
    """The chosen `nodes` in node rank order. If there are too few, it is empty and `reason` explains why."""

    nodes: tuple[str, ...]
    reason: str


class Readiness:
    """Sorts a job's nodes by whether they can take an attempt under `spec`. Call `update` after a node has changed.

    A waiting job asks at every node's report whether it can start. Searching all nodes for each answer would make a
    start quadratic in their number.
    """

    def __init__(self, nodes: Iterable[Member], spec: JobSpec) -> None:
        self.spec = spec
        self.healthy: set[str] = set()
        self.unhealthy: set[str] = set()
        """The nodes that could take the attempt, but report a hardware problem."""
        self.strays: set[str] = set()
        """The nodes that still run an attempt that has ended."""
        self.excluded: set[str] = set()
        self._offered: set[str] = set()
        """The nodes that are in contact, and that the scheduler has not taken away."""
        self.positions: dict[str, int] = {}
        """The order in which the nodes have joined."""
        self._obstacles: dict[str, str] = {}
        """Why each of the other nodes is ineligible."""
        self._obstacle_counts: Counter[str] = Counter()
        for node in nodes:
            self.update(node)

    def update(self, node: Member) -> None:
        self._forget(node.name)
        self.positions.setdefault(node.name, len(self.positions))
        if obstacle := _why_ineligible(node, self.spec):
            self._obstacles[node.name] = obstacle
            self._obstacle_counts[obstacle] += 1
        elif node.hardware_problem:
            self.unhealthy.add(node.name)
        else:
            self.healthy.add(node.name)

        if node.fresh and not node.gone and not node.silent:
            self._offered.add(node.name)
        if is_stray(node):
            self.strays.add(node.name)
        if node.excluded:
            self.excluded.add(node.name)

    def _forget(self, name: str) -> None:
        for names in (self.healthy, self.unhealthy, self.strays, self.excluded, self._offered):
            names.discard(name)
        if obstacle := self._obstacles.pop(name, ""):
            self._obstacle_counts[obstacle] -= 1
            if not self._obstacle_counts[obstacle]:
                del self._obstacle_counts[obstacle]

    @property
    def attempt_size(self) -> int:
        """The number of nodes that an attempt would get now, or 0. Unhealthy ones count only if it needs some."""
        usable = len(self.healthy)
        if usable < self.spec.nodes_min:
            usable += len(self.unhealthy)
        if usable < self.spec.nodes_min:
            return 0
        return min(usable, max(self.spec.nodes_min, self.spec.nodes_max))

    def describe_shortage(self) -> str:
        have = len(self.healthy) + len(self.unhealthy)
        need = self.spec.nodes_min
        if need == 1 and not self._obstacles:
            return "waiting for its agent"
        lack = need - have
        text = f"waiting for {lack} more node{'s' if lack > 1 else ''}: {have} of {need} ready"
        return f"{text} ({self._describe_obstacles()})" if self._obstacles else f"{text}, no other node is registered"

    def describe_queueing(self, waits: str) -> str:
        """Describe the shortage on a standing cluster. `waits` is the scheduler's account of the nodes it withholds."""
        have = len(self.healthy) + len(self.unhealthy)
        need = self.spec.nodes_min
        if have:
            text = f"waiting for {need - have} more node{'s' if need - have > 1 else ''} ({have} of {need} ready)"
        else:
            text = "waiting for a node" if need == 1 else f"waiting for {need} nodes"

        # What the job has last heard of a node that it is not offered may be out of date.
        names = sorted(self._obstacles.keys() & self._offered)[:MAX_NAMED_NODES]
        obstacles = "; ".join(filter(None, [*(f"{name} {self._obstacles[name]}" for name in names), waits]))
        return f"{text}: {obstacles}" if obstacles else text

    def _describe_obstacles(self) -> str:
        """Name each ineligible node with its obstacle. If they are many, count the most common obstacles instead."""
        if len(self._obstacles) <= MAX_NAMED_NODES:
            names = sorted(self._obstacles, key=self.positions.__getitem__)
            return "; ".join(f"{name} {self._obstacles[name]}" for name in names)

        # A tie goes by the text, so that the result does not depend on when this object was built.
        counts = sorted(self._obstacle_counts.items(), key=lambda item: (-item[1], item[0]))
        parts = [
            f"each of {count} nodes {obstacle}" if count > 1 else f"one node {obstacle}"
            for obstacle, count in counts[:_MAX_COUNTED_OBSTACLES]
        ]
        if others := sum(count for _, count in counts[_MAX_COUNTED_OBSTACLES:]):
            parts.append(f"{others} more for other reasons")
        return "; ".join(parts)


def choose_nodes(
    nodes: Iterable[Member], spec: JobSpec, prefer: Sequence[str] = (), spares: Sequence[str] = ()
) -> NodeSelection:
    """Choose between `nodes_min` and `nodes_max` nodes for an attempt.

    `prefer` lists the previous attempt's nodes. Each keeps its node rank if possible, and a replacement takes the rank
    of the lost node. `spares` are chosen before other new nodes. Nodes that report a hardware problem are used only
    if the job could not start otherwise.
    """
    readiness = Readiness(nodes, spec)
    size = readiness.attempt_size
    if not size:
        return NodeSelection((), readiness.describe_shortage())

    usable_nodes = list(readiness.healthy)
    if len(usable_nodes) < size:
        # Too few nodes are healthy, so add unhealthy ones. False sorts first, which favours the previous attempt's.
        unhealthy = sorted(readiness.unhealthy, key=lambda name: (name not in prefer, readiness.positions[name]))
        usable_nodes += unhealthy[: size - len(usable_nodes)]

    chosen = _assign_node_ranks(usable_nodes, max(spec.nodes_min, spec.nodes_max), prefer, spares)
    size_remark = f" ({len(chosen)} of up to {spec.nodes_max} nodes)" if len(chosen) < spec.nodes_max else ""
    return NodeSelection(chosen, f"on {', '.join(chosen)}{size_remark}")


def count_ranks(node: Member, spec: JobSpec) -> int:
    """Return how many ranks the node runs, or 0 if its agent decides."""
    label = node.labels.get(NPROC, "") if spec.torchrun is not None else ""
    # A label can be any text, so only a plain number of a plausible size counts.
    if label.isascii() and label.isdigit() and len(label) < 6:
        return int(label)
    return spec.nproc_per_node if isinstance(spec.nproc_per_node, int) else 0


def find_available_nodes(nodes: Iterable[Member], spec: JobSpec, assigned: Sequence[str]) -> list[str]:
    """Return the sorted names of eligible, healthy nodes that are not in `assigned`."""
    taken = set(assigned)
    free = (node for node in nodes if node.name not in taken and not node.hardware_problem)
    return sorted(node.name for node in free if not _why_ineligible(node, spec))


def choose_spares(
    nodes: Iterable[Member], spec: JobSpec, assigned: Sequence[str], before: Sequence[str]
) -> tuple[str, ...]:
    """Choose up to `placement.spares` spare nodes, preferring the current ones in `before`."""
    if not spec.placement.spares:
        return ()
    available = find_available_nodes(nodes, spec, assigned)
    return tuple(sorted(available, key=lambda name: (name not in before, name))[: spec.placement.spares])


def _assign_node_ranks(
    usable_nodes: list[str], max_nodes: int, prefer: Sequence[str], spares: Sequence[str]
) -> tuple[str, ...]:
    """Order up to `max_nodes` of the usable nodes. Those in `prefer` keep their order, and new nodes fill their gaps.

    If the previous attempt ran on (a, b, c), and a, c and d are usable, the result is (a, d, c).
    """
    usable = set(usable_nodes)
    kept_nodes = set([name for name in prefer if name in usable][:max_nodes])
    new_nodes = sorted(
        (name for name in usable_nodes if name not in kept_nodes), key=lambda name: (name not in spares, name)
    )

    vacancies = max_nodes - len(kept_nodes)
    chosen: list[str] = []
    for name in prefer:
        if name in kept_nodes:
            chosen.append(name)
        elif vacancies and new_nodes:
            chosen.append(new_nodes.pop(0))
            vacancies -= 1
    return (*chosen, *new_nodes[:vacancies])


def check_placement(name: str, report: NodeReport, spec: JobSpec) -> str:
    """Return why the job's placement rules exclude a node that the job does not track yet, or ""."""
    if WORKLOAD in report.labels and WORKLOAD not in spec.placement.labels:
        return "belongs to another workload"
    if not _has_placement_rules(spec):
        return ""
    return _why_ruled_out(Member(name, labels=report.labels, networks=report.networks), spec)


def _has_placement_rules(spec: JobSpec) -> bool:
    """Return whether the job has placement rules. Most have none, which saves checking thousands of nodes."""
    rules = spec.placement
    return bool(rules.hosts or rules.exclude or rules.labels or rules.interface != "auto")


def _why_ineligible(node: Member, spec: JobSpec) -> str:
    return _why_ruled_out(node, spec) or _why_not_ready(node)


def _why_ruled_out(node: Member, spec: JobSpec) -> str:
    """Return why the job's placement rules exclude the node, or ""."""
    if not _has_placement_rules(spec):
        return ""
    rules = spec.placement
    names = {node.name, node.labels.get(HOST, node.name)}
    if rules.hosts and names.isdisjoint(rules.hosts):
        return "is not among placement.hosts"
    if not names.isdisjoint(rules.exclude):
        return "is in placement.exclude"

    for key, value in rules.labels.items():
        if node.labels.get(key) != value:
            has = f"the label {key}={node.labels[key]}" if key in node.labels else f"no label {key}"
            return f"has {has}, but placement.labels requires {key}={value}"
    if rules.interface != "auto" and spec.nodes_max > 1 and rules.interface not in node.networks:
        has = ", ".join(sorted(node.networks)) or "none"
        return f"has no network interface {rules.interface} with an address (it has {has})"
    return ""


def _why_not_ready(node: Member) -> str:
    """Return why the node cannot take an attempt right now, or ""."""
    if node.unfit:
        return f"could not start this job: {node.unfit}"
    if node.excluded:
        return f"is excluded: {node.excluded}"
    if node.gone:
        return f"is unavailable: {node.gone}"
    if node.silent:
        return "is not responding"
    if not node.fresh:
        return "has not reconnected since the coordinator started"
    if node.leaving_in_s is not None:
        return "is leaving or has left"
    if node.stuck:
        return f"has a process that could not be killed and may hold GPUs and ports: {', '.join(node.stuck)}"
    if node.doing is not Doing.IDLE:
        return f"is still {node.doing.value}"
    return node.lacks
