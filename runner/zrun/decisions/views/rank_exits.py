"""Describes how each rank of an attempt exited: code, signal, exception and reason.

The exit code and signal are omitted for ranks that zrun terminated, since they say nothing about the rank.
"""

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.job.state import AttemptRecord, Incident
from zrun.decisions.root_cause.formatting import describe_failure, truncate_line
from zrun.decisions.views.schema import RankExit

_NODE_FAILURES = {FailureKind.SETUP, FailureKind.LAUNCH, FailureKind.NODE}


def rank_exits_view(attempt: AttemptRecord, incident: Incident | None) -> list[RankExit]:
    """Return the exits so far, in rank order. `incident` is the one that ended the attempt."""
    failures = {
        failure.rank: failure
        for node in attempt.nodes
        for failure in attempt.ends.get(node, ())
        if failure.kind not in _NODE_FAILURES
    }
    # Rank -1 stands for the node itself.
    view = {rank: _reported_exit(failure, incident) for rank, failure in failures.items() if rank >= 0}
    if attempt.down:  # all processes are gone, so the remaining ranks have ended too
        for rank, node in _nodes_by_rank(attempt).items():
            view.setdefault(rank, _inferred_exit(rank, node, attempt, incident))
    return [view[rank] for rank in sorted(view)]


def _reported_exit(failure: Failure, incident: Incident | None) -> RankExit:
    verdict = incident.verdict if incident is not None else None
    ended_by_zrun = failure.kind is FailureKind.ENDED_BY_US
    return {
        "rank": failure.rank,
        "node": failure.node,
        "exit_code": None if ended_by_zrun else failure.exit_code,
        "signal": None if ended_by_zrun else failure.signal,
        "exception": failure.exception,
        "reason": _reason(failure),
        "kind": failure.kind.value,
        # `alike` has the ranks that have failed in the same way as the root cause.
        "cause": verdict is not None and (failure.rank in verdict.alike or failure.rank == verdict.rank),
        "peak_rss_bytes": failure.peak_rss_bytes,
    }


def _inferred_exit(rank: int, node: str, attempt: AttemptRecord, incident: Incident | None) -> RankExit:
    """Describe a rank without a reported failure: it exited with code 0 or was lost with its node."""
    lost = incident is not None and (node in incident.lost_nodes or _failed_as_a_whole(attempt, node))
    return {
        "rank": rank,
        "node": node,
        "exit_code": None if lost else 0,
        "signal": None,
        "exception": None,
        "reason": "its node was lost" if lost else "ended with code 0",
        "kind": "lost" if lost else "finished",
        "cause": False,
        "peak_rss_bytes": None,
    }


def _failed_as_a_whole(attempt: AttemptRecord, node: str) -> bool:
    return any(failure.kind in _NODE_FAILURES for failure in attempt.ends.get(node, ()))


def _reason(failure: Failure) -> str:
    if failure.kind is FailureKind.RAISED or failure.exception:
        return truncate_line(": ".join(part for part in (failure.exception, failure.message) if part))[:300]
    return truncate_line(failure.message or describe_failure(failure))[:300]


def _nodes_by_rank(attempt: AttemptRecord) -> dict[int, str]:
    """Map ranks to nodes; empty until every node has reported its rank count."""
    if attempt.world_size is None:
        return {}
    assignments = sorted(attempt.assignments, key=lambda assignment: assignment.node_rank)
    nodes = [assignment.node for assignment in assignments for _ in range(attempt.ranks.get(assignment.node, 0))]
    return dict(enumerate(nodes))
