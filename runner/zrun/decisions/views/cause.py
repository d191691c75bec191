"""Words the cause of an incident, as one plain sentence and a list of supporting reasons.

An example is `rank 2 stalled in its data loader at data.py:10`. If no sentence here fits, the incident's headline is
used. Ids and counters are removed from the text.

In this file, `verdict` is an incident's root cause.
"""

import re
from typing import Final

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.gpu_memory import parse_figures
from zrun.core.states import DIFFERENT_PATHS, FaultClass
from zrun.core.strings.formatting import format_list, format_ranks, format_ranks_with
from zrun.decisions.advice.evidence import gather_evidence
from zrun.decisions.advice.terms import Cause, Evidence, Sign, When
from zrun.decisions.advice.waits import has_timed_out
from zrun.decisions.events import Suspected
from zrun.decisions.job.incidents.diagnosis import describe_end_of_hang
from zrun.decisions.job.state import Incident, Job
from zrun.decisions.root_cause.classify import Weight, root_cause_weight
from zrun.decisions.root_cause.disagreement import describe_deadlock, list_paths
from zrun.decisions.root_cause.formatting import truncate_line
from zrun.decisions.root_cause.uneven_loaders import describe_uneven_loaders
from zrun.decisions.root_cause.verdict import Verdict
from zrun.decisions.views.hang_text import describe_hang

_DURING: Final = {When.EVALUATION: " in an evaluation", When.SAVE: " in a save"}
_EXHAUSTED: Final = {
    Cause.GPU_MEMORY: "GPU memory",
    Cause.HOST_MEMORY: "memory",
    Cause.SHARED_MEMORY: "shared memory",
    Cause.OPEN_FILES: "file descriptors",
    Cause.MAPPINGS: "memory mappings",
    Cause.DISK: "disk space",
}
_IDS: Final = re.compile(r"(?<=\w) #\d+|, batch [\w*-]*\d[\w*-]*(?=[,;)])| \(pid \d+\)")
"""Matches the ` #17` after a collective, `, batch e2-s001840-7f3a9c21` and ` (pid 123)`."""


def describe_cause(job: Job, incident: Incident, nodes: list[str]) -> tuple[str, list[str]]:
    """Return the sentence and the reasons. `nodes` are those of the ranks that failed."""
    verdict = incident.verdict
    if incident.suspicion and incident.suspected is not None:
        return describe_suspicion(job, incident.suspected)
    if verdict is None or incident.suspicion or incident.awaits_cause:  # the cause is not known yet
        return "", []
    if verdict.paths:  # the ranks have taken different paths through the script
        return DIFFERENT_PATHS, _describe_paths(incident, verdict)
    if verdict.fault is FaultClass.EXIT:  # the command has chosen its status, so nothing else explains it
        return incident.headline, _describe_exit(verdict.failure)

    # The evidence says what went wrong (`cause`), and in which phase of the job (`when`).
    evidence = gather_evidence(job, incident, verdict)
    failure = verdict.failure
    on_nodes = _on_nodes(job, incident.attempt, nodes)
    who = f"{format_ranks(verdict.alike)}{on_nodes}"  # all ranks that share the root cause

    reasons = [reason for reason in verdict.reasons if not reason.restates_cause]
    sentence = None
    if failure is not None and verdict.rank is not None and evidence.cause in _EXHAUSTED:
        sentence = _describe_exhaustion(who, failure, evidence)
        # Without an exception, the reason "the symptom was: ..." would only say that the rank has died.
        if not failure.exception:
            reasons = [reason for reason in reasons if not reason.is_symptom]
    elif verdict.fault is FaultClass.HANG:
        sentence = _describe_hang(on_nodes, incident, verdict, evidence)
    elif failure is not None and verdict.rank is not None and verdict.fault in {FaultClass.CRASH, FaultClass.OUTAGE}:
        sentence = _describe_crash(who, failure, evidence)
    elif verdict.fault is FaultClass.PREEMPTION:
        sentence = f"preemption of {_without_ids(incident.headline)}"

    details = [
        *_describe_exit(failure),
        *_describe_weights(failure),
        *(_without_ids(reason.text) for reason in reasons),
    ]
    return truncate_line(sentence or _without_ids(incident.headline)), details


def describe_suspicion(job: Job, event: Suspected) -> tuple[str, list[str]]:
    """Return the sentence and the reasons for a hang that has not ended the attempt."""
    if event.paths:
        return DIFFERENT_PATHS, list_paths(event.paths)
    # The report has the node of its first suspect only.
    nodes = [event.node] if event.node and len(event.ranks) == 1 else []
    return truncate_line(describe_hang(event, event.where) + _on_nodes(job, event.attempt, nodes)), []


def _on_nodes(job: Job, number: int, nodes: list[str]) -> str:
    """Return ` on node b`, or "" if the attempt has only one."""
    attempt = job.find_attempt(number)
    if not nodes or attempt is None or len(attempt.nodes) < 2:
        return ""
    return f" on node{'s' if len(nodes) > 1 else ''} {format_list(nodes, 4)}"


def _describe_exit(failure: Failure | None) -> list[str]:
    if failure is None or "exit_condition" not in failure.measurements:
        return []
    return [f"rank {failure.rank} exited under {failure.measurements['exit_condition']}"]


def _describe_weights(failure: Failure | None) -> list[str]:
    if failure is None or not failure.has_nan_weights:
        return []
    return [f"the weights of rank {failure.rank} were already NaN"]


def _describe_paths(incident: Incident, verdict: Verdict) -> list[str]:
    """List the groups of ranks, their likely cause, and the first error that says more than that a peer is gone."""
    reasons = [*list_paths(verdict.paths), *describe_deadlock(incident.suspected), *_describe_exit(verdict.failure)]
    if any(path.waits_in_zrun and path.phase == "step" for path in verdict.paths):
        reasons.append("they may have parted some steps earlier, as when a rank skips a backward pass or an update")
    if uneven_loaders := describe_uneven_loaders(incident.failures):
        reasons.append(truncate_line(uneven_loaders))
    for failure in incident.failures:
        # Failures of the weight ECHO or more are secondary: the rank has lost a peer, or zrun has ended it.
        if failure.exception and root_cause_weight(failure) < Weight.ECHO:
            return [*reasons, truncate_line(f"rank {failure.rank} raised {failure.describe()}")]
        if failure.noticed and not failure.exception:  # a caught error may have sent the rank on its other path
            return [*reasons, truncate_line(f"rank {failure.rank} {failure.noticed}")]
    return reasons


def _describe_exhaustion(who: str, failure: Failure, evidence: Evidence) -> str:
    during = " before the first step" if evidence.when is When.START else _DURING.get(evidence.when, "")
    text = f"{who} ran out of {_EXHAUSTED[evidence.cause]}{during}"
    # `growth` is a leak that was measured before the failure.
    if failure.growth is not None:
        return f"{text}; likely cause: {_without_ids(failure.growth.describe_history())}"
    # A killed rank has no error to quote. torch's out-of-memory message, recognized by its figures, would only repeat
    # the sentence at length.
    is_error_redundant = not failure.exception or parse_figures(failure.message or "") is not None
    return text if is_error_redundant else f"{text}: {failure.describe()}"


def _describe_crash(who: str, failure: Failure, evidence: Evidence) -> str | None:
    if evidence.cause is Cause.OWN_ERROR:
        predicate = f"had an error in zrun's own code: {failure.describe()}"
    elif failure.exception:
        predicate = f"raised {failure.describe()}"
    elif failure.kind is FailureKind.SIGNALED:
        predicate = f"{'were' if who.startswith('ranks') else 'was'} {failure.describe()}"
    elif failure.kind is FailureKind.EXITED:
        predicate = failure.describe()
    else:
        return None

    during = _DURING.get(evidence.when)
    return f"{during.lstrip()}, {who} {predicate}" if during else f"{who} {predicate}"


def _describe_hang(on_nodes: str, incident: Incident, verdict: Verdict, evidence: Evidence) -> str | None:
    """Return the sentence for a hang, or None if the incident's headline has to do."""
    stall = incident.suspected  # what the hang detector has seen, if anything
    failure = verdict.failure
    who = f"{format_ranks(verdict.alike)}{on_nodes}"
    if evidence.cause is Cause.SCRIPT_TIMEOUT and verdict.rank is not None:
        # The inserted value is " of " and the duration, or "" if that is unknown.
        timeout = f"the script's collective timeout{evidence.template_values['timeout']}"
        if failure is not None and has_timed_out(failure):
            return f"{who} waited for other ranks until {timeout}"
        if Sign.WORKING in evidence.signs:
            return f"{format_ranks_with(verdict.alike, 'was', 'were')} still working when {timeout} ran out"
        return f"{who} kept the others waiting until {timeout}"

    if stall is None:
        return None
    duration = describe_end_of_hang(incident.lasted_s)
    # A proof ends the attempt before any stack is taken, so the line may have come only with the rank's failure.
    line = stall.where or (failure.where if failure is not None else None)
    return describe_hang(stall, line) + (on_nodes if verdict.rank is not None else "") + duration


def _without_ids(text: str) -> str:
    """Remove the numbers of collectives, and the ids of batches and processes, from zrun's own words."""
    return _IDS.sub("", text)
