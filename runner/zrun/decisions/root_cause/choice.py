"""Identifies the root cause among all failures of one attempt.

When one rank dies, the others soon fail too. classify.py weighs each failure, and the earliest of those with the best
weight is the cause. A suspected hang takes precedence unless that failure explains it. If all failures are secondary, a
lost node or an absent rank is blamed. verdict.py builds the result.

The weights are, from the best to the worst:

    CAUSE   an error of the rank's own
    EARLY   an exit with code 0 while the other ranks continued
    WEAK    usually a consequence, such as a SIGTERM
    ECHO    a secondary failure, which only reports a lost peer or a timeout
    OURS    zrun has ended the rank
"""

from collections.abc import Sequence

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.decisions.events import Suspected
from zrun.decisions.root_cause.classify import Weight, root_cause_weight
from zrun.decisions.root_cause.verdict import (
    Verdict,
    failure_verdict,
    hang_verdict,
    lost_node_verdict,
    secondary_only_verdict,
    unknown_cause_verdict,
)


def find_root_cause(
    failures: Sequence[Failure],
    suspicion: Suspected | None = None,
    lost_nodes: Sequence[str] = (),
    *,
    ran_before: bool = False,
    job: str = "",
) -> Verdict:
    """Return the verdict for an attempt's failures and lost nodes.

    `suspicion` is what the hang detector said of the attempt. `ran_before` means that the job has completed steps.
    `job` is the id for any command that the headline suggests.
    """
    ordered = sorted(
        _newest_of_each(failures), key=lambda failure: (root_cause_weight(failure), failure.at, failure.rank)
    )
    likeliest = ordered[0] if ordered else None
    # ECHO and OURS are never the rank's own doing.
    own_failure = likeliest if likeliest is not None and root_cause_weight(likeliest) <= Weight.WEAK else None

    # A pause that its phase still allows does not explain a rank's own error, nor the loss of a node.
    has_other_cause = bool(lost_nodes) or (own_failure is not None and root_cause_weight(own_failure) is Weight.CAUSE)
    if has_other_cause and suspicion is not None and _is_within_limit(suspicion):
        suspicion = None

    # A suspicion is `cleared` once the detector has withdrawn it.
    if suspicion is not None and not suspicion.cleared and not _outweighs_hang(own_failure, suspicion, ordered):
        return hang_verdict(suspicion, ordered)
    if own_failure is not None:
        return failure_verdict(own_failure, ordered, lost_nodes, ran_before=ran_before, job=job)
    if lost_nodes:
        return lost_node_verdict(lost_nodes, ordered)
    if likeliest is None or root_cause_weight(likeliest) is Weight.OURS:
        return unknown_cause_verdict(ordered)
    return secondary_only_verdict(ordered, job)


def _is_within_limit(suspicion: Suspected) -> bool:
    return suspicion.stall is not None and suspicion.stall.is_early and not suspicion.provable


def _newest_of_each(failures: Sequence[Failure]) -> list[Failure]:
    """Keep the last failure of each rank and node, since a later entry has better evidence."""
    return list({(failure.rank, failure.node): failure for failure in failures}.values())


def _outweighs_hang(own_failure: Failure | None, suspicion: Suspected, failures: Sequence[Failure]) -> bool:
    """Return whether `own_failure`, the best-weighted of the `failures`, explains the incident better than a hang."""
    if own_failure is None or own_failure.kind is FailureKind.HUNG:
        return False
    # `noticed` describes an exception that the script has caught. The suspect stalled afterwards, so it did hang.
    if own_failure.rank in suspicion.ranks and own_failure.noticed:
        return False
    # A node or the suspect itself has failed, which only looked like a hang.
    if own_failure.kind is FailureKind.NODE or own_failure.rank in suspicion.ranks:
        return True
    # The suspect has merely exited early, while another rank has a real error.
    if suspicion.kind == "early-exit" and root_cause_weight(own_failure) is Weight.CAUSE:
        return True

    # Any other failure wins only over a suspicion that zrun has neither proved nor acted on.
    has_ended_suspect = any(
        failure.rank in suspicion.ranks and failure.kind in {FailureKind.HUNG, FailureKind.ENDED_BY_US}
        for failure in failures
    )
    return not (suspicion.provable or has_ended_suspect)
