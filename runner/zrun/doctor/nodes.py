"""Checks of several nodes: version mismatches, clock skew and the result of the node check."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from zrun.core.strings.formatting import format_list, format_size
from zrun.doctor.result import CheckResult, Severity

Facts = Mapping[str, Any]
"""One node's diagnostics, such as `{"zrun": "0.6.0", "python": {"torch": ...}, "gpus": {"found": [...]}}`."""
_SUBJECT: Final = "all-reduce"
SKEW_S: Final = 1.0
"""Tolerated clock skew. Logs are merged by timestamp, but less than this is indistinguishable from latency."""

_SHOULD_MATCH: Final[dict[str, tuple[Callable[[Facts], Any], Severity, str]]] = {
    "zrun": (lambda facts: facts["zrun"], Severity.WARNING, "install the same zrun everywhere"),
    "python": (lambda facts: facts["python"].get("version"), Severity.WARNING, "use the same environment on all nodes"),
    "torch": (lambda facts: facts["python"].get("torch"), Severity.PROBLEM, "install the same torch on every node"),
    "NCCL": (lambda facts: facts["python"].get("nccl"), Severity.PROBLEM, "install the same torch on every node"),
    "GPU driver": (
        lambda facts: ", ".join(sorted({gpu["driver"] for gpu in facts["gpus"].get("found") or []})) or None,
        Severity.WARNING,
        "install the same driver on every node",
    ),
    "GPU": (
        lambda facts: f"{len(gpus)} x {gpus[0]['name']}" if (gpus := facts["gpus"].get("found")) else "none",
        Severity.WARNING,
        "the slowest GPU limits the job: select identical nodes with `placement`",
    ),
}
"""What should be the same on all nodes: how to read it from a node's facts, how bad a difference is, and the hint."""


def compare_nodes(nodes: Mapping[str, Facts]) -> list[CheckResult]:
    """Return a result for each property that should match across nodes, and for the clocks."""
    results = []
    for subject, (read_value, severity, hint) in _SHOULD_MATCH.items():
        nodes_by_value: dict[Any, list[str]] = defaultdict(list)
        for node, facts in nodes.items():
            nodes_by_value[read_value(facts)].append(node)

        if len(nodes_by_value) > 1:
            details = "; ".join(
                f"{value or 'none'} on {format_list(names, 4)}" for value, names in nodes_by_value.items()
            )
            results.append(CheckResult(subject, severity, f"{subject} differs: {details}", hint))
        # An agreement is not worth a line for a single node, or for something that no node has, such as NCCL.
        elif len(nodes) > 1 and (value := next(iter(nodes_by_value))) is not None:
            results.append(CheckResult(subject, Severity.OK, f"{subject} {value} on all {len(nodes)} nodes"))
    return results + _clocks(nodes)


def _clocks(nodes: Mapping[str, Facts]) -> list[CheckResult]:
    """Warn of each node whose clock is more than SKEW_S ahead of the coordinator's, or behind it."""
    ahead = {node: float(facts["clock_ahead_s"]) for node, facts in nodes.items() if "clock_ahead_s" in facts}
    hint = "run chrony or systemd-timesyncd on it: logs from several nodes are merged by timestamp"
    results = []
    for node, seconds in ahead.items():
        if abs(seconds) > SKEW_S:
            text = f"its clock is {abs(seconds):.1f} s {'ahead' if seconds > 0 else 'behind'}"
            results.append(CheckResult("clock", Severity.WARNING, text, hint, node))
    if ahead and not results:
        results.append(CheckResult("clock", Severity.OK, f"clocks agree with the coordinator's within {SKEW_S:g} s"))
    return results


def judge_node_check(result: Mapping[str, Any]) -> Iterator[CheckResult]:
    """Turn the coordinator's answer to the node check into a CheckResult for each node and each broken link.

    In the *node check*, idle nodes compute and all-reduce in pairs. Its result has these keys:

        passed, busy      lists of nodes; the busy ones were not tested
        faulty, unclear   node -> its error; for an unclear node, the cause may be elsewhere
        slow              node -> a description of its low bandwidth
        links             the pairs that fail only with each other
        bandwidths        the `nodes` and `bytes_per_s` of each measured pair
    """
    slow = result["slow"]
    bandwidth_texts: dict[str, list[str]] = {}
    for pair in result["bandwidths"]:
        # List the measurement under both nodes of the pair.
        for node, partner in zip(pair["nodes"], reversed(pair["nodes"]), strict=True):
            bandwidth_texts.setdefault(node, []).append(f"{format_size(pair['bytes_per_s'])}/s with {partner}")

    for node in result["passed"]:
        if node in slow:
            hint = "check its network adapter and cable"
            yield CheckResult(_SUBJECT, Severity.WARNING, f"its network is slow: {slow[node]}", hint, node)
        else:
            text = ", ".join(["computation and all-reduce work", *bandwidth_texts.get(node, ())])
            yield CheckResult(_SUBJECT, Severity.OK, text, node=node)

    for node, problem in result["faulty"].items():
        hint = "check its GPUs, network adapters and cables"
        yield CheckResult(_SUBJECT, Severity.PROBLEM, f"failed the node check: {problem}", hint, node)
    for first, second in result["links"]:
        text = f"{first} and {second} cannot all-reduce with each other, but can with other nodes"
        yield CheckResult(_SUBJECT, Severity.PROBLEM, text, "check the switches and routes between them")

    is_only_node = len(result["passed"]) + len(result["faulty"]) + len(result["unclear"]) == 1
    for node, problem in result["unclear"].items():
        if is_only_node:
            yield CheckResult(_SUBJECT, Severity.NOTE, "all-reduce not tested: no other node is idle", node=node)
        else:
            text = f"did not pass the node check, but the cause may be elsewhere: {problem}"
            yield CheckResult(
                _SUBJECT, Severity.PROBLEM, text, "check the firewall and the agents' NCCL settings", node
            )

    for node in result["busy"]:
        yield CheckResult(_SUBJECT, Severity.NOTE, "all-reduce not tested: a job is running here", node=node)
