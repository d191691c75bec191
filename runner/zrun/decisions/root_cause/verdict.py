"""The `Verdict` on a failed attempt, and a function that builds it for each kind of root cause.

choice.py decides which of them applies, and passes it all of the attempt's failures. Where that argument is called
`ordered`, the likeliest cause comes first.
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
    mentions_disk_full,
    root_cause_weight,
)
from zrun.decisions.root_cause.fault_class import classify_fault
from zrun.decisions.root_cause.formatting import (
    Reason,
    describe_full_disks,
    describe_secondary_failures,
    explain_root_cause,
    find_call,
    format_headline,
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
    reasons: tuple[Reason, ...]
    """The main reason comes first."""
    followed: tuple[int, ...]
    """Ranks that failed only as a consequence."""
    alike: tuple[int, ...]
    """Ranks that failed in the same way as the root cause, including its own rank."""
    same_as: str
    """A signature by which a repeat in a later attempt is recognized. It ignores numbers such as pids and steps."""
    paths: tuple[RankPath, ...] = ()
    """The groups of ranks, if the cause is that they have taken different paths."""

    @property
    def because(self) -> tuple[str, ...]:
        """The reasons, as lines for the user."""
        return tuple(reason.text for reason in self.reasons)


def failure_verdict(
    cause: Failure, ordered: Sequence[Failure], lost_nodes: Sequence[str], *, ran_before: bool, job: str
) -> Verdict:
    """Blame `cause`, together with all ranks that have failed in the same way."""
    signature = failure_signature(cause)
    alike = [
        failure
        for failure in ordered
        if root_cause_weight(failure) is root_cause_weight(cause) and failure_signature(failure) == signature
    ]
    rest = [failure for failure in ordered if failure not in alike]

    fault, why = classify_fault(cause, ran_before=ran_before)
    reasons = [
        explain_root_cause(cause, alike, rest),
        *why,
        *describe_secondary_failures(rest, since=cause.at),
    ]
    if lost_nodes:
        names = ", ".join(lost_nodes)
        reasons.append(Reason(f"node {names} was also lost; the reported failure above takes precedence"))

    headline = _failure_headline(cause, alike, fault, job)

    # Kills from outside that hit different ranks are separate events, and must not look like a repeat.
    if cause.kind is FailureKind.SIGNALED and cause.signal in EXTERNAL_SIGNALS and len(alike) == 1:
        signature = f"{signature}|rank {cause.rank}"
    # A failure with a negative `rank` belongs to a whole node.
    rank = cause.rank if cause.rank >= 0 and cause.kind is not FailureKind.NODE else None
    return Verdict(
        fault=fault,
        rank=rank,
        node=cause.node,
        failure=cause,
        headline=headline,
        reasons=tuple(reasons),
        followed=_ranks(rest),
        alike=_ranks(alike) if rank is not None else (),
        same_as=signature,
    )


def _failure_headline(cause: Failure, alike: Sequence[Failure], fault: FaultClass, job: str) -> str:
    headline = format_headline(cause, job, alike)
    # A library's error for a full disk may not mention the disk in the part that is quoted, so add the line that does.
    if fault is FaultClass.DISK and not mentions_disk_full(headline):
        detail = find_disk_full_line(cause) or next(iter(describe_full_disks(cause)), "")
        if detail:
            headline += f": {truncate_line(detail)}"
    return headline


def hang_verdict(suspicion: Suspected, failures: Sequence[Failure]) -> Verdict:
    """Blame the suspected ranks. The failure of the lowest one serves as evidence."""
    ranks = sorted(suspicion.ranks)
    rank = ranks[0] if ranks else None
    suspect = next((failure for failure in failures if failure.rank == rank), None)
    # `noticed` describes an exception that the script has caught.
    caught_error = f"rank {suspect.rank} {suspect.noticed}" if suspect is not None and suspect.noticed else ""
    if suspect is not None:
        suspect = _as_evidence_of_hang(suspect, suspicion)

    is_early_exit = suspicion.kind == "early-exit"
    others = [failure for failure in failures if failure.rank not in suspicion.ranks]
    observations = map(Reason, [*suspicion.because, *filter(None, [caught_error])])
    return Verdict(
        fault=FaultClass.CRASH if is_early_exit else FaultClass.HANG,
        # In an `ambiguous` suspicion, the ranks are only candidates, and none of them is blamed.
        rank=None if suspicion.ambiguous else rank,
        node=suspicion.node or (suspect.node if suspect and not suspicion.ambiguous else None),
        failure=suspect,
        headline=with_source_lines(suspicion, failures),
        reasons=(*observations, *describe_secondary_failures(others, since=None)),
        followed=_ranks(others),
        alike=tuple(ranks),
        same_as=f"{suspicion.kind}|{format_ranks(ranks) if ranks else 'nobody'}|"
        f"{mask_numbers(suspicion.collective or '')}|"
        f"{suspicion.where or ''}",
    )


def _as_evidence_of_hang(suspect: Failure, suspicion: Suspected) -> Failure:
    """Return the failure of a hung rank without the fields that would mislead."""
    # The suspect has caught its exception and stalled afterwards, so the place of the stall is what matters.
    if suspect.noticed:
        suspect = replace(suspect, kind=FailureKind.HUNG, where=suspicion.where or suspect.where)
    # The host of a stalled GPU has run ahead, so its batch and collective are no evidence.
    if suspicion.on_device:
        suspect = replace(suspect, batch=None, collective=None)
    # In a deadlock or mismatch, `sides` has a rank of each party. If it is `ambiguous` which party is wrong, this
    # rank may be healthy, and its batch must not be blamed.
    if suspicion.sides and suspicion.ambiguous:
        suspect = replace(suspect, batch=None)
    return suspect


def secondary_only_verdict(ordered: Sequence[Failure], job: str) -> Verdict:
    """Find the cause if the ranks report only lost peers or timeouts. Such failures have the weight ECHO."""
    secondary = [failure for failure in ordered if root_cause_weight(failure) is Weight.ECHO]
    first = secondary[0]
    if is_collective_timeout(first):
        return _timeout_verdict(secondary, ordered, job)

    others = [failure for failure in ordered if failure is not first]
    reasons = (
        Reason(f"every failure reports only a lost peer; {format_ranks([first.rank])} saw it first"),
        Reason("the lost peer left no exit code or error report"),
        *describe_secondary_failures(others, since=first.at),
    )
    return _first_to_notice_verdict(first, ordered, FaultClass.CRASH, reasons, job)


def _timeout_verdict(secondary: Sequence[Failure], ordered: Sequence[Failure], job: str) -> Verdict:
    """Blame the ranks for which the `secondary` ones have waited until their collective timed out."""
    first = secondary[0]
    waiting = format_ranks(failure.rank for failure in secondary)
    where = f" in {first.collective}" if first.collective else ""
    waited = f"{waiting} waited{where} until the collective timed out"

    # A rank was absent if it was in no collective, and alive until zrun ended it (the weight OURS).
    absent = [
        failure for failure in ordered if root_cause_weight(failure) is Weight.OURS and failure.collective is None
    ]
    if not absent:
        reason = Reason(f"{waited}; no rank is known to have died")
        return _first_to_notice_verdict(first, ordered, FaultClass.HANG, (reason,), job)

    culprit = absent[0]
    place = f" ({format_call(culprit.where, find_call(culprit))})" if culprit.where else ""
    state = "still working" if culprit.measurements.get("working") else "missing"
    missing = format_ranks(failure.rank for failure in absent)
    headline = f"{missing} {state}{place}: {waited}"
    reasons = (
        Reason(f"{waiting} timed out waiting{where}", restates_cause=True),
        Reason(f"{missing} was alive and in no collective until zrun ended it", restates_cause=True),
    )
    rest = [failure for failure in ordered if failure not in absent]
    return Verdict(
        fault=FaultClass.HANG,
        rank=culprit.rank,
        node=culprit.node,
        failure=culprit,
        headline=headline,
        reasons=reasons,
        followed=_ranks(rest),
        alike=_ranks(absent),
        same_as=f"not-arrived|{culprit.rank}",
    )


def _first_to_notice_verdict(
    first: Failure, ordered: Sequence[Failure], fault: FaultClass, reasons: tuple[Reason, ...], job: str
) -> Verdict:
    """Name the rank that noticed the fault first, because nothing shows which rank has caused it."""
    return Verdict(
        fault=fault,
        rank=first.rank,
        node=first.node,
        failure=first,
        headline=format_headline(first, job),
        reasons=reasons,
        followed=_ranks(failure for failure in ordered if failure is not first),
        alike=(first.rank,),
        same_as=failure_signature(first),
    )


def lost_node_verdict(lost: Sequence[str], failures: Sequence[Failure]) -> Verdict:
    names = ", ".join(lost)
    why = f"node {names} stopped responding and no rank reported a failure of its own"
    verdict = _verdict_without_rank(failures, f"node {names} was lost", why, f"node lost|{names}")
    return replace(verdict, fault=FaultClass.NODE, node=lost[0])


def unknown_cause_verdict(failures: Sequence[Failure]) -> Verdict:
    why = "no rank reported a failure of its own"
    return _verdict_without_rank(failures, "the attempt ended for an unknown reason", why, "no trace")


def _verdict_without_rank(failures: Sequence[Failure], headline: str, why: str, same_as: str) -> Verdict:
    reasons = (Reason(why), *describe_secondary_failures(failures, since=None))
    return Verdict(
        fault=FaultClass.CRASH,
        rank=None,
        node=None,
        failure=None,
        headline=headline,
        reasons=reasons,
        followed=_ranks(failures),
        alike=(),
        same_as=same_as,
    )


def _ranks(failures: Iterable[Failure]) -> tuple[int, ...]:
    return tuple(sorted({failure.rank for failure in failures if failure.rank >= 0}))
