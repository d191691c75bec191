"""Builds the JSON views of an incident: root cause, secondary failures and cost.

The views draw on these parts of an incident. Most fields prefer the verdict to the hang report.

    incident.verdict           the root cause, or None until it is known
    incident.verdict.failure   the record of how the rank at fault has ended, if there is one
    incident.suspected         the *hang report* from the hang detector, if it has made one
    incident.suspicion         a flag: the hang is only suspected, and has not ended the attempt
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, TypeVar, cast

from msgspec import structs

from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.core.strings.text import map_leaves
from zrun.decisions.advice.evidence import find_library_call
from zrun.decisions.events import RankPath, Suspected
from zrun.decisions.hang.stall_terms import Activity
from zrun.decisions.job.state import Incident, Job
from zrun.decisions.root_cause.classify import is_own_error
from zrun.decisions.root_cause.excerpt import excerpt, excerpt_of_own_error
from zrun.decisions.views.attempt_time import NO_PAUSES, Pauses, is_unresolved
from zrun.decisions.views.cause import describe_cause
from zrun.decisions.views.cost import incident_cost, rounded
from zrun.decisions.views.hang_text import describe_position, describe_waiting
from zrun.decisions.views.schema import IncidentDetail, IncidentEvidence, IncidentSummary

WallClock = Callable[[float], str | None]
"""Machine time -> RFC 3339, None where the wall clock is not known."""
LONGEST: Final = 4000
"""Maximum length of a string. The full text is in the node's logs."""
_TAIL: Final = 1000
"""How many of those characters are taken from the end of an overlong string."""
_LAST_LINES: Final = 10
_T = TypeVar("_T")
_View = TypeVar("_View", bound=Mapping[str, Any])


def no_wall_clock(_at: float) -> str | None:
    return None


def truncate_strings(value: Any) -> Any:
    """Return a copy in which the middle of every overlong string is replaced by a marker."""
    return map_leaves(value, str, lambda text: text if len(text) <= LONGEST else _truncate(text))


def _truncate(text: str) -> str:
    return f"{text[: LONGEST - _TAIL]} … [{len(text) - LONGEST} characters left out] … {text[-_TAIL:]}"


def incident_summary(
    job: Job, incident: Incident, wall_clock: WallClock = no_wall_clock, pauses: Pauses = NO_PAUSES
) -> IncidentSummary:
    """Return one entry of the status object's `incidents`. Until there is a verdict, it describes the suspicion."""
    verdict = incident.verdict
    suspected = incident.suspected
    failure = verdict.failure if verdict is not None else None
    # The step, batch and line come from the hang report only if it is about the rank at fault.
    relevant_hang = _relevant_hang_report(incident)

    node = (verdict.node if verdict is not None else None) or (suspected.node if suspected else None)
    nodes = _nodes_of(incident)
    if _is_lost_node_unknown(job, incident):
        node = None
        nodes = []

    description, details = describe_cause(job, incident, nodes)
    # `growth` is a leak that has led to the failure. The failing line is then arbitrary, so the view leaves it out.
    growth = failure.growth if failure is not None else None
    where = _first_known(failure.where if failure else None, relevant_hang.where if relevant_hang else None)
    # If zrun has ended the rank, its exit code and signal say nothing about the cause. Nor does its error code, unless
    # that says that a save was cut off.
    is_ended_by_zrun = failure is not None and failure.kind in {FailureKind.HUNG, FailureKind.ENDED_BY_US}
    has_code = failure is not None and (not is_ended_by_zrun or failure.code == ErrorCode.SAVE_CUT_OFF)

    rank: int | None = None
    ranks: list[int] = []
    because: list[str] = []
    if verdict is not None:
        rank = verdict.rank
        ranks = list(verdict.alike)  # the ranks that share the root cause
        because = list(verdict.because)
    elif suspected is not None:
        ranks = list(suspected.ranks)
        because = list(suspected.because)
        if ranks and not suspected.ambiguous:  # an ambiguous report only lists candidates
            rank = ranks[0]

    view: IncidentSummary = truncate_strings(
        {
            "id": incident.number,
            "class": incident.fault.value,
            "rank": rank,
            "ranks": ranks,
            "node": node,
            "nodes": nodes,
            "exit_code": failure.exit_code if failure and not is_ended_by_zrun else None,
            "signal": failure.signal if failure and not is_ended_by_zrun else None,
            "code": failure.code if failure and has_code else incident.fault.value,
            "step_range": failure.device_error_steps if failure else None,
            "exception": failure.exception if failure else None,
            "message": failure.message if failure else None,
            "step": _first_known(
                failure.named_step if failure else None, relevant_hang.step if relevant_hang else None
            ),
            "batch": _first_known(failure.batch if failure else None, relevant_hang.batch if relevant_hang else None),
            "collective": _collective(incident),
            "where": where if growth is None else None,
            "inside": find_library_call(incident) if growth is None else None,
            "phase": failure.phase if failure else None,
            "after_step": _after_step(failure) if failure else None,
            "samples": _samples(failure, relevant_hang) if failure else None,
            "first_incident": incident.first_incident,
            "description": description,
            "position": _position(incident),
            "waiting": _waiting(incident),
            "details": details,
            "paths": _path_views(incident),
            "frames": _frames(failure) if failure else [],
            "peak_rss_bytes": failure.peak_rss_bytes if failure else None,
            "growth": growth.to_dict() if growth is not None else None,
            "because": because,
            "followed": _failed_as_a_result(incident),
            "detected_s": rounded(incident.detected_s),
            "recovered_s": rounded(incident.recovered_s),
            "steps_lost": incident.steps_lost,
            "cost": incident_cost(job, incident, pauses),
            "busy": suspected is not None and suspected.busy,
            "attempt": incident.attempt,
            "headline": incident.headline,
            "suspicion": incident.suspicion,
            "unresolved": is_unresolved(job, incident),
            "open": incident.open,
            "plan": incident.plan,
            "decision": incident.decision,
            "resolution": incident.resolution,
            "recovered_in": incident.recovered_in,
            "opened_at_s": rounded(incident.opened_at),
            "closed_at_s": rounded(incident.closed_at),
            "at": wall_clock(incident.opened_at),
            "last_lines": failure.last_lines[-_LAST_LINES:] if failure else [],
        }
    )
    return with_stored_values(view, incident.stored_view)


def with_stored_values(view: _View, stored: Mapping[str, Any]) -> _View:
    """Return the view with the value of each key that the stored one has too."""
    return cast("_View", {key: stored.get(key, value) for key, value in view.items()}) if stored else view


def _hang_in_question(incident: Incident) -> Suspected | None:
    """Return the hang report if it describes the incident, and no error or disagreement has superseded it."""
    is_hang = incident.verdict is None or incident.verdict.fault is FaultClass.HANG
    return _relevant_hang_report(incident) if is_hang and not _path_views(incident) else None


def _position(incident: Incident) -> str:
    if (hang := _hang_in_question(incident)) is not None:
        return describe_position(hang)
    verdict = incident.verdict
    if verdict is None or verdict.failure is None or verdict.paths:
        return ""
    failure = verdict.failure
    # If the ranks had different batches, naming one would suggest that all have failed on it.
    batches = {other.batch for other in incident.failures if other.rank in verdict.alike}
    return (replace(failure, batch=None) if len(batches) > 1 else failure).describe_position()


def _waiting(incident: Incident) -> str:
    hang = _hang_in_question(incident)
    return describe_waiting(hang, incident.failures) if hang is not None else ""


def _failed_as_a_result(incident: Incident) -> list[int]:
    """Return the ranks that the root cause has ended. One that has exited with code 0 may just have finished."""
    finished = {failure.rank for failure in incident.failures if failure.kind is FailureKind.EARLY}
    return [rank for rank in incident.verdict.followed if rank not in finished] if incident.verdict else []


def _frames(failure: Failure) -> list[str]:
    if is_own_error(failure):
        return excerpt_of_own_error(failure.traceback, failure.where)
    return excerpt(failure.traceback, where=failure.where)


def _samples(failure: Failure, hang: Suspected | None) -> str | None:
    """Return the samples that the rank had, or those of the batch on which its loader worker has deadlocked."""
    if hang is not None and hang.stall is not None and hang.stall.activity is Activity.LOCKED:
        return failure.measurements.get("awaited_samples") or None
    return failure.data["samples"] if failure.data else None


def _after_step(failure: Failure) -> int | None:
    """Return N for "failed after step N", or None if the rank failed inside a step.

    `failure.after_step` was taken at the exception, and `failure.completed_step` only when the rank ended.
    """
    # An exception inside a step leaves the loop, so at its end the rank seems to be outside its steps. `completed_step`
    # would then mislead.
    if failure.exception and failure.phase in {"first_step", "step"}:
        return failure.after_step
    return failure.after_step or failure.completed_step


def incident_detail(
    job: Job, incident: Incident, wall_clock: WallClock = no_wall_clock, pauses: Pauses = NO_PAUSES
) -> IncidentDetail:
    """Return the summary with all structured evidence. Its roll call says which ranks wait in which collective."""
    verdict = incident.verdict
    suspected = incident.suspected
    failure = verdict.failure if verdict is not None else None

    kind: str | None = None
    if suspected is not None:
        kind = suspected.kind
    elif failure is not None:
        kind = failure.kind.value

    evidence: IncidentEvidence = truncate_strings(
        {
            "traceback": failure.traceback if failure else None,
            "last_lines": list(failure.last_lines) if failure else [],
            "failures": [other.to_dict() for other in incident.failures],
            "lost_nodes": list(incident.lost_nodes),
            "roll_call": suspected.roll_call if suspected else None,
            "provable": suspected.provable if suspected else None,
            "confidence": (suspected.confidence or None) if suspected else None,
            "kind": kind,
        }
    )
    return {"job": job.job, **incident_summary(job, incident, wall_clock, pauses), **evidence}


def hung_ranks(job: Job) -> frozenset[int]:
    """Return the ranks of the running attempt that are shown as hung. A suspect that is working is not one."""
    incident = job.open_incident
    if incident is None or incident.suspected is None or incident.attempt != job.attempt:
        return frozenset()
    if incident.suspicion:
        return frozenset(() if incident.suspected.busy else incident.suspected.ranks)
    # A crash may have ended the attempt while a hang was suspected. The suspects are then not shown as hung.
    return frozenset(incident.suspected.ranks if incident.fault is FaultClass.HANG else ())


def _path_views(incident: Incident) -> list[dict[str, Any]]:
    """Return the groups of ranks that have taken different paths through the script, if any have."""
    paths: Sequence[RankPath] = ()
    if incident.verdict is not None:
        paths = incident.verdict.paths
    elif incident.suspected is not None and not incident.suspected.cleared:
        paths = incident.suspected.paths
    return [structs.asdict(path) | {"ranks": list(path.ranks), "ranks_total": len(path.ranks)} for path in paths]


def _relevant_hang_report(incident: Incident) -> Suspected | None:
    """Return the hang report, unless the verdict blames a rank that the report does not suspect."""
    verdict = incident.verdict
    hang_report = incident.suspected
    blames_other_rank = (
        verdict is not None and hang_report is not None and verdict.rank not in {None, *hang_report.ranks}
    )
    return None if blames_other_rank else hang_report


def _collective(incident: Incident) -> str | None:
    """Return the collective to show with the root cause, such as `all_reduce #17`."""
    verdict = incident.verdict
    failure = verdict.failure if verdict is not None else None
    hang_report = _relevant_hang_report(incident)

    # If the rank has crashed outside any collective, the one in which the others waited is not the cause. It is still
    # shown for an EARLY exit, with code 0, which is a fault only because the others went on without the rank.
    is_hang = verdict is None or verdict.fault is FaultClass.HANG
    if not is_hang and failure is not None and failure.kind is not FailureKind.EARLY and failure.collective is None:
        return None
    # Prefer the hang report's number, which counts within the process group. A rank counts across all its groups.
    return _first_known(hang_report.collective if hang_report else None, failure.collective if failure else None)


def _is_lost_node_unknown(job: Job, incident: Incident) -> bool:
    """Whether several nodes have gone together with the coordinator, so that nobody has seen which one failed."""
    if incident.fault is not FaultClass.NODE or len(incident.lost_nodes) < 2:
        return False
    # `missing_since_launch` has the nodes that have not reported since a new launch took over the unfinished job.
    return any(attempt.missing_since_launch for attempt in job.attempts if attempt.number == incident.attempt)


def _nodes_of(incident: Incident) -> list[str]:
    """Return the nodes of the ranks that share the root cause."""
    verdict = incident.verdict
    alike = verdict.alike if verdict is not None else ()
    nodes = {other.node for other in incident.failures if other.rank in alike}
    return sorted(nodes) or ([verdict.node] if verdict is not None and verdict.node else [])


def _first_known(preferred: _T | None, fallback: _T | None) -> _T | None:
    return preferred if preferred is not None else fallback
