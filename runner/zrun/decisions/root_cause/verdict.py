"""Identifies the root cause among all failures of one attempt.

When one rank dies, the others soon fail too. classify.py weighs each failure, and the earliest of those with the best
weight is the cause. A suspected hang takes precedence unless that failure explains it. If all failures are secondary, a
lost node or an absent rank is blamed. formatting.py words the result.

The weights are, from the best to the worst:

    CAUSE   an error of the rank's own
    EARLY   an exit with code 0 while the other ranks continued
    WEAK    usually a consequence, such as a SIGTERM
    ECHO    a secondary failure, which only reports a lost peer or a timeout
    OURS    zrun has ended the rank

A failure with a negative `rank` belongs to a whole node.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.user_code import format_call
from zrun.core.states import FaultClass
from zrun.core.strings.formatting import format_ranks
from zrun.decisions.events import RankPath, Suspected
from zrun.decisions.root_cause.classify import (
    Weight,
    find_disk_full_line,
    is_collective_timeout,
    is_disk_full,
    is_out_of_memory,
    mentions_disk_full,
    weigh,
)
from zrun.decisions.root_cause.formatting import (
    DISK_IS_FULL,
    describe_full_disks,
    describe_out_of_memory,
    describe_secondary_failures,
    explain_crash,
    explain_root_cause,
    find_call,
    format_headline,
    format_nodes,
    truncate_line,
    with_source_lines,
)
from zrun.decisions.root_cause.signature import EXTERNAL_SIGNALS, failure_signature, mask_numbers


@dataclass(frozen=True, slots=True)
class Verdict:
    """The root cause, with reasons that a user can verify."""

    fault: FaultClass
    rank: int | None
    node: str | None
    failure: Failure | None
    headline: str
    because: tuple[str, ...]
    """The reasons, as lines for the user. The main reason comes first."""
    followed: tuple[int, ...]
    """Ranks that failed only as a consequence."""
    alike: tuple[int, ...]
    """Ranks that failed in the same way as the root cause, including its own rank."""
    same_as: str
    """A signature by which a repeat in a later attempt is recognized. It ignores numbers such as pids and steps."""
    paths: tuple[RankPath, ...] = ()
    """The groups of ranks, if the cause is that they have taken different paths."""


def find_root_cause(
    failures: Sequence[Failure],
    suspicion: Suspected | None = None,
    lost_nodes: Sequence[str] = (),
    *,
    ran_before: bool = False,
) -> Verdict:
    """Return the verdict for an attempt's failures and lost nodes.

    `suspicion` is what the hang detector said of the attempt. `ran_before` means that the job has completed steps.
    """
    ordered = sorted(_newest_of_each(failures), key=lambda failure: (weigh(failure), failure.at, failure.rank))
    likeliest = ordered[0] if ordered else None
    # ECHO and OURS are never the rank's own doing.
    own_failure = likeliest if likeliest is not None and weigh(likeliest) <= Weight.WEAK else None

    if suspicion is not None and not suspicion.cleared and not _outweighs_hang(own_failure, suspicion, ordered):
        return _hang_verdict(suspicion, ordered)
    if own_failure is not None:
        return _failure_verdict(own_failure, ordered, lost_nodes, ran_before=ran_before)
    if lost_nodes:
        return _lost_node_verdict(lost_nodes, ordered)
    if likeliest is None or weigh(likeliest) is Weight.OURS:
        why = "no rank reported a failure of its own"
        return _verdict_without_rank(ordered, "the attempt ended for an unknown reason", why, "no trace")
    return _secondary_only_verdict(ordered)


def _newest_of_each(failures: Sequence[Failure]) -> list[Failure]:
    """Keep the last failure of each rank and node, since a later entry has better evidence."""
    return list({(failure.rank, failure.node): failure for failure in failures}.values())


def _outweighs_hang(likeliest: Failure | None, suspicion: Suspected, failures: Sequence[Failure]) -> bool:
    """Return whether the likeliest of the `failures` explains the incident better than the suspected hang."""
    if likeliest is None or likeliest.kind is FailureKind.HUNG:
        return False
    # `noticed` describes an exception that the script has caught. The suspect stalled afterwards, so it did hang.
    if likeliest.rank in suspicion.ranks and likeliest.noticed:
        return False
    # A node or the suspect itself has failed, which only looked like a hang.
    if likeliest.kind is FailureKind.NODE or likeliest.rank in suspicion.ranks:
        return True
    # The suspect has merely exited early, while another rank has a real error.
    if suspicion.kind == "early-exit" and weigh(likeliest) is Weight.CAUSE:
        return True

    # Any other failure wins only over a suspicion that zrun has neither proved nor acted on.
    has_ended_suspect = any(
        failure.rank in suspicion.ranks and failure.kind in {FailureKind.HUNG, FailureKind.ENDED_BY_US}
        for failure in failures
    )
    return not (suspicion.provable or has_ended_suspect)


def _hang_verdict(suspicion: Suspected, failures: Sequence[Failure]) -> Verdict:
    """Blame the suspected ranks. The failure of the lowest one serves as evidence, without its misleading fields."""
    ranks = sorted(suspicion.ranks)
    rank = ranks[0] if ranks else None
    suspect = next((failure for failure in failures if failure.rank == rank), None)
    caught_error = f"rank {suspect.rank} {suspect.noticed}" if suspect is not None and suspect.noticed else ""

    # The suspect has caught its exception and stalled afterwards, so the place of the stall is what matters.
    if suspect is not None and caught_error:
        suspect = replace(suspect, kind=FailureKind.HUNG, where=suspicion.where or suspect.where)
    # The host of a stalled GPU has run ahead, so its batch and collective are no evidence.
    if suspect is not None and suspicion.on_device:
        suspect = replace(suspect, batch=None, collective=None)
    # In a deadlock or mismatch, `sides` has a rank of each party. If it is `ambiguous` which party is wrong, this
    # rank may be healthy, and its batch must not be blamed.
    if suspect is not None and suspicion.sides and suspicion.ambiguous:
        suspect = replace(suspect, batch=None)

    is_early_exit = suspicion.kind == "early-exit"
    others = [failure for failure in failures if failure.rank not in suspicion.ranks]
    return Verdict(
        fault=FaultClass.CRASH if is_early_exit else FaultClass.HANG,
        # In an `ambiguous` suspicion, the ranks are only candidates, and none of them is blamed.
        rank=None if suspicion.ambiguous else rank,
        node=suspicion.node or (suspect.node if suspect and not suspicion.ambiguous else None),
        failure=suspect,
        headline=with_source_lines(suspicion, failures),
        because=(*suspicion.because, *filter(None, [caught_error]), *describe_secondary_failures(others, since=None)),
        followed=_ranks(others),
        alike=tuple(ranks),
        same_as=f"{suspicion.kind}|{format_ranks(ranks) if ranks else 'nobody'}|"
        f"{mask_numbers(suspicion.collective or '')}|"
        f"{suspicion.where or ''}",
    )


def _failure_verdict(
    cause: Failure, ordered: Sequence[Failure], lost_nodes: Sequence[str], *, ran_before: bool
) -> Verdict:
    """Blame `cause`, together with all ranks that have failed in the same way."""
    signature = failure_signature(cause)
    alike = [
        failure for failure in ordered if weigh(failure) is weigh(cause) and failure_signature(failure) == signature
    ]
    rest = [failure for failure in ordered if failure not in alike]

    fault, why = _classify(cause, ran_before=ran_before)
    reasons = [
        explain_root_cause(cause, alike, rest),
        *why,
        *describe_secondary_failures(rest, since=cause.at),
    ]
    if lost_nodes:
        reasons.append(f"node {', '.join(lost_nodes)} was also lost; the reported failure above takes precedence")

    headline = _failure_headline(cause, alike, fault)

    # Kills from outside that hit different ranks are separate events, and must not look like a repeat.
    if cause.kind is FailureKind.SIGNALED and cause.signal in EXTERNAL_SIGNALS and len(alike) == 1:
        signature = f"{signature}|rank {cause.rank}"
    rank = cause.rank if cause.rank >= 0 and cause.kind is not FailureKind.NODE else None
    return Verdict(
        fault=fault,
        rank=rank,
        node=cause.node,
        failure=cause,
        headline=headline,
        because=tuple(reasons),
        followed=_ranks(rest),
        alike=_ranks(alike) if rank is not None else (),
        same_as=signature,
    )


def _failure_headline(cause: Failure, alike: Sequence[Failure], fault: FaultClass) -> str:
    """Return the headline of `cause`, edited so that it holds for all the failures that are `alike`."""
    headline = format_headline(cause)
    # If the ranks had different batches, naming one would suggest that all have failed on it.
    if any(failure.batch != cause.batch for failure in alike):
        headline = headline.replace(f", batch {cause.batch}", "")
    if fault is FaultClass.DISK and not mentions_disk_full(headline):
        detail = find_disk_full_line(cause) or next(iter(describe_full_disks(cause)), "")
        if detail:
            headline += f": {truncate_line(detail)}"

    # The headline begins with "rank 2" or "node a". Replace those words with the list of all ranks or nodes.
    if len(alike) > 1 and cause.rank >= 0 and cause.kind is not FailureKind.NODE:
        headline = format_ranks(failure.rank for failure in alike) + headline[len(f"rank {cause.rank}") :]
    if len(alike) > 1 and cause.kind in {FailureKind.SETUP, FailureKind.LAUNCH} and cause.rank < 0:
        headline = format_nodes(alike) + headline[len(f"node {cause.node}") :]
    return headline


def _lost_node_verdict(lost: Sequence[str], failures: Sequence[Failure]) -> Verdict:
    names = ", ".join(lost)
    why = f"node {names} stopped responding and no rank reported a failure of its own"
    verdict = _verdict_without_rank(failures, f"node {names} was lost", why, f"node lost|{names}")
    return replace(verdict, fault=FaultClass.NODE, node=lost[0])


def _secondary_only_verdict(ordered: Sequence[Failure]) -> Verdict:
    """Handle purely secondary failures: either ranks timed out on an absent peer, or a peer vanished unreported."""
    secondary = [failure for failure in ordered if weigh(failure) is Weight.ECHO]
    first = secondary[0]
    others = [failure for failure in ordered if failure is not first]

    def blame_first(fault: FaultClass, *reasons: str) -> Verdict:
        return Verdict(
            fault=fault,
            rank=first.rank,
            node=first.node,
            failure=first,
            headline=format_headline(first),
            because=reasons,
            followed=_ranks(others),
            alike=(first.rank,),
            same_as=failure_signature(first),
        )

    if not is_collective_timeout(first):
        return blame_first(
            FaultClass.CRASH,
            f"every failure reports only a lost peer; {format_ranks([first.rank])} saw it first",
            "the lost peer left no exit code or error report",
            *describe_secondary_failures(others, since=first.at),
        )

    # The waiting ranks have timed out on those that were in no collective, and alive until zrun ended them.
    absent = [failure for failure in ordered if weigh(failure) is Weight.OURS and failure.collective is None]
    waiting = format_ranks(failure.rank for failure in secondary)
    where = f" in {first.collective}" if first.collective else ""
    waited = f"{waiting} waited{where} until the collective timed out"
    if not absent:
        return blame_first(FaultClass.HANG, f"{waited}; no rank is known to have died")

    culprit = absent[0]
    place = f" ({format_call(culprit.where, find_call(culprit))})" if culprit.where else ""
    state = "still working" if culprit.measurements.get("working") else "missing"
    headline = f"{format_ranks(failure.rank for failure in absent)} {state}{place}: {waited}"
    reasons = (
        f"{waiting} timed out waiting{where}",
        f"{format_ranks(failure.rank for failure in absent)} was alive and in no collective until zrun ended it",
    )
    rest = [failure for failure in ordered if failure not in absent]
    return Verdict(
        fault=FaultClass.HANG,
        rank=culprit.rank,
        node=culprit.node,
        failure=culprit,
        headline=headline,
        because=reasons,
        followed=_ranks(rest),
        alike=_ranks(absent),
        same_as=f"not-arrived|{culprit.rank}",
    )


def _verdict_without_rank(failures: Sequence[Failure], headline: str, why: str, same_as: str) -> Verdict:
    because = (why, *describe_secondary_failures(failures, since=None))
    return Verdict(
        fault=FaultClass.CRASH,
        rank=None,
        node=None,
        failure=None,
        headline=headline,
        because=because,
        followed=_ranks(failures),
        alike=(),
        same_as=same_as,
    )


def _classify(cause: Failure, *, ran_before: bool) -> tuple[FaultClass, list[str]]:
    """Return the fault's class, which selects the restart budget, and the reasons that go with it."""
    match cause.kind:
        case FailureKind.SETUP:
            return FaultClass.SETUP, ["the job's setup command failed before any rank started"]
        case FailureKind.LAUNCH if not ran_before:
            return FaultClass.SETUP, ["the ranks could not be started"]
        case FailureKind.LAUNCH:
            fault = FaultClass.DISK if is_disk_full(cause) else FaultClass.CRASH
            return fault, ["the ranks could not be started, but an earlier attempt has run here"]
        case FailureKind.HUNG:
            return FaultClass.HANG, []
        case FailureKind.NODE:
            return FaultClass.NODE, ["its ranks were healthy until the node failed"]
        case FailureKind.PREEMPTED:
            return FaultClass.PREEMPTION, [
                f"preemption notice on node {cause.node}: {truncate_line(cause.message or '')}"
            ]
        case FailureKind.EARLY:
            return FaultClass.CRASH, ["a rank that exits early blocks the other ranks, whatever its exit code"]
        case _:
            pass

    if is_out_of_memory(cause):
        return FaultClass.OOM, [describe_out_of_memory(cause)]
    if is_disk_full(cause):
        return FaultClass.DISK, describe_full_disks(cause) or [DISK_IS_FULL]
    return FaultClass.CRASH, [*explain_crash(cause), *describe_full_disks(cause)]


def _ranks(failures: Iterable[Failure]) -> tuple[int, ...]:
    return tuple(sorted({failure.rank for failure in failures if failure.rank >= 0}))
