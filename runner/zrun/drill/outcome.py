"""Evaluates each fault of a finished drill: whether it was detected correctly, how fast, and at what cost.

Recovery times and lost steps come from the ranks' traces, independently of what the job reports.

A *drill* injects faults into a run of the job, whose ranks record each step in *traces*. `outcomes` takes each fault
through three stages:

    `_incidents_of`      finds the fault's incidents in the verdict, and claims them for this fault
    `_check_detection`   checks their rank and their class, such as "crash" for the fault "kill"
    `_check_recovery`    checks that the next attempt has trained

The faults in _NON_INTERRUPTING cause no restart, and each has its own check in place of the last two stages.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

from zrun.core.states import FaultClass
from zrun.drill.compare import Comparison
from zrun.drill.faults import ScheduledFault
from zrun.drill.runs import RunResult

_REPORT_WITHIN_STEPS: Final = 55
"""A slow rank must be reported within this many steps."""
_FINISHED: Final = "finished"
"""The `outcome` of an attempt that has run to its end, in the verdict."""
_NOT_INJECTED: Final = {
    "poison": "no batch of that number was read (a poisoned batch needs a Loader)",
    "disk-full": "no save was requested at or after that step, or that rank had nothing to write",
    "corrupt-checkpoint": "no checkpoint of that step or a later one was committed",
}
"""For the kinds of fault that need an opportunity: why there was none."""


@dataclass(slots=True)
class Outcome:
    """How the job has dealt with one fault.

    `injection_record` is empty if the fault was never injected. `problem` says why the fault was not survived, or is
    empty. Times are measured from the injection.
    """

    fault: ScheduledFault
    injection_record: dict[str, Any]
    """Has `at` (Unix time), `attempt` and `step`. Some faults add the poisoned `batch` or the damaged `checkpoint`."""
    incidents: list[dict[str, Any]] = field(default_factory=list)
    """The verdict's incidents that this fault explains. Those marked `suspicion` were never confirmed."""
    detected_s: float | None = None
    recovered_s: float | None = None
    """The time until the next attempt had completed its first step."""
    steps_lost: int | None = None
    resumed_from: dict[str, Any] | None = None
    """The `step` of the state that the next attempt has loaded, and its `tier`, which says where it was stored."""
    summary: str = ""
    problem: str = ""
    same_attempt_faults: list[ScheduledFault] = field(default_factory=list)
    """All faults that ended the same attempt, including this one. They share one incident."""


def outcomes(faults: Sequence[ScheduledFault], run: RunResult) -> list[Outcome]:
    """Evaluate the faults, in order of injection."""
    fault_outcomes = [Outcome(fault, run.injection_records.get(fault.number, {})) for fault in faults]
    # Faults that were never injected come last.
    fault_outcomes.sort(key=lambda outcome: float(outcome.injection_record.get("at") or 1e18))

    claimed_ids: set[int] = set()
    for outcome in fault_outcomes:
        if not outcome.injection_record:
            outcome.problem = f"not injected: {_NOT_INJECTED.get(outcome.fault.kind.name, 'the job ended first')}"
            continue
        outcome.incidents = _incidents_of(outcome, run, claimed_ids)
        # Only the kinds of fault that must cause an incident have `incident_classes`.
        outcome.same_attempt_faults = [
            other.fault
            for other in fault_outcomes
            if other.fault.kind.incident_classes
            and other.injection_record.get("attempt") == outcome.injection_record["attempt"]
        ]
        claimed_ids |= {int(incident["id"]) for incident in outcome.incidents}
        _evaluate(outcome, run)
    return fault_outcomes


def problems(baseline: RunResult, run: RunResult, fault_outcomes: Sequence[Outcome], compared: Comparison) -> list[str]:
    """Return every reason why the drill failed."""
    messages: list[str] = []
    if run.has_timed_out:
        messages.append(f"the disturbed run timed out after {run.seconds:.0f}s (undisturbed {baseline.seconds:.0f}s)")
    elif not run.finished:
        messages.append(f"the disturbed run is {run.state}: {run.verdict.get('reason') or f'exit code {run.code}'}")
    messages += [f"{outcome.fault}: {outcome.problem}" for outcome in fault_outcomes if outcome.problem]

    explained = {int(incident["id"]) for outcome in fault_outcomes for incident in outcome.incidents}
    messages += [
        f"incident {incident['id']}, which no fault explains: {incident['headline']}"
        for incident in _incidents(run)
        if int(incident["id"]) not in explained and not incident["suspicion"]
    ]
    if compared.first_difference is not None:
        messages.append(f"first difference: {compared.first_difference}")
    return messages


def left_out_from(fault_outcomes: Sequence[Outcome]) -> int | None:
    """Return the first step at which samples must differ because a poisoned batch was skipped."""
    return min(
        (
            outcome.fault.step
            for outcome in fault_outcomes
            if outcome.fault.kind.name == "poison" and outcome.injection_record
        ),
        default=None,
    )


def _incidents(run: RunResult) -> list[dict[str, Any]]:
    return list(run.verdict.get("incidents") or [])


def _incidents_of(outcome: Outcome, run: RunResult, claimed_ids: set[int]) -> list[dict[str, Any]]:
    """Return the incidents that a fault has caused. `claimed_ids` are those that earlier faults explain.

    Most faults cause one, in the attempt that they hit. An outage is injected into two attempts in a row. A poisoned
    batch fails every attempt that reads it.
    """
    unclaimed = [incident for incident in _incidents(run) if int(incident["id"]) not in claimed_ids]
    if batch := outcome.injection_record.get("batch"):
        return [incident for incident in unclaimed if incident.get("batch") == batch]

    kind = outcome.fault.kind
    attempt = outcome.injection_record["attempt"]
    if kind.name == "outage":
        return _confirmed([incident for incident in unclaimed if incident.get("attempt", 0) in (attempt, attempt + 1)])

    candidates = [incident for incident in unclaimed if incident.get("attempt") == attempt]
    if kind.name == "preempt":
        return [incident for incident in candidates if incident["class"] == FaultClass.PREEMPTION]
    if not kind.incident_classes:
        return []  # a fault such as "slow" or "disk-full" should cause none

    candidates.sort(key=lambda incident: int(incident["id"]))
    if confirmed := _confirmed(candidates):
        return confirmed[:1]

    # Another fault may have ended the same attempt and claimed its incident. A mere suspicion is the last choice.
    shared = _confirmed([incident for incident in _incidents(run) if incident.get("attempt") == attempt])
    return shared[:1] or candidates[:1]


def _confirmed(incidents: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [incident for incident in incidents if not incident["suspicion"]]


def _evaluate(outcome: Outcome, run: RunResult) -> None:
    kind = outcome.fault.kind
    if kind.name in _NON_INTERRUPTING:
        outcome.steps_lost = 0
        _NON_INTERRUPTING[kind.name](outcome, run)
        return

    if kind.incident_classes and not outcome.incidents:
        outcome.problem = "not detected"
    elif kind.incident_classes:
        _check_detection(outcome)
    _check_recovery(outcome, run)


def _check_detection(outcome: Outcome) -> None:
    """Record how fast the fault was detected, and check that its incident has the right class and rank."""
    incident = outcome.incidents[0]
    fault = outcome.fault
    outcome.summary = str(incident["headline"])
    outcome.detected_s = incident.get("detected_s")
    if outcome.detected_s is None and incident.get("at"):
        outcome.detected_s = max(
            0.0, datetime.fromisoformat(incident["at"]).timestamp() - float(outcome.injection_record["at"])
        )

    # If several faults hit one attempt, the incident may have the class and the rank of any of them.
    expected_classes = {name for other in outcome.same_attempt_faults for name in other.kind.incident_classes}
    wrong_classes = [other["class"] for other in outcome.incidents if other["class"] not in expected_classes]
    blamed_ranks = {incident.get("rank"), *(incident.get("ranks") or [])}
    # A suspicion is enough to have detected a hang. Any other fault needs a confirmed incident.
    if incident["suspicion"] and "hang" not in expected_classes:
        outcome.problem = f"it was only suspected: {outcome.summary}"
    elif wrong_classes:
        outcome.problem = (
            f"reported as {wrong_classes[0]} instead of {fault.kind.incident_classes[0]}: {outcome.summary}"
        )
    elif all(other.rank is not None and other.rank not in blamed_ranks for other in outcome.same_attempt_faults):
        outcome.problem = f"another rank was blamed: {outcome.summary}"


def _check_recovery(outcome: Outcome, run: RunResult) -> None:
    """Measure recovery in the attempt that followed the fault."""
    # A fault without an incident, as a preemption may be, has ended the attempt into which it was injected.
    ended_attempts = [int(incident["attempt"]) for incident in outcome.incidents] or [
        int(outcome.injection_record["attempt"])
    ]
    next_attempt = max(ended_attempts) + 1
    attempt_record = _attempt_record(run, next_attempt)
    outcome.resumed_from = attempt_record.get("resumed_from")

    first_step = run.run_trace.first_step(next_attempt)
    if first_step is None and attempt_record.get("outcome") == _FINISHED:  # only the final save remained
        outcome.steps_lost = 0
        outcome.summary = outcome.summary or f"attempt {next_attempt} had no steps left"
        return
    # There was neither a further attempt nor an incident.
    if not attempt_record and not outcome.incidents and run.finished:
        outcome.problem = outcome.problem or "the job finished before the fault took effect: choose an earlier step"
        return
    if first_step is None:
        outcome.problem = outcome.problem or "no step completed after the fault"
        return

    outcome.recovered_s = max(0.0, first_step.at - float(outcome.injection_record["at"]))
    outcome.steps_lost = sum(_count_lost_steps(run, attempt) for attempt in ended_attempts)
    if not outcome.summary:
        ended_as = _attempt_record(run, ended_attempts[-1]).get("outcome")
        outcome.summary = f"attempt {ended_attempts[-1]} {ended_as or 'ended'}, attempt {next_attempt} resumed"

    damaged_step = outcome.injection_record.get("checkpoint")
    if damaged_step is not None and (outcome.resumed_from or {}).get("step") == damaged_step:
        outcome.problem = outcome.problem or f"the damaged checkpoint of step {damaged_step} was loaded"


def _attempt_record(run: RunResult, attempt: int) -> dict[str, Any]:
    """Return what the verdict says about an attempt, or {} if there was no such attempt."""
    records: list[dict[str, Any]] = run.verdict.get("attempts") or []
    return next((record for record in records if record["attempt"] == attempt), {})


def _count_lost_steps(run: RunResult, attempt: int) -> int:
    """Steps that every rank had completed in that attempt and that the next one did again."""
    first = run.run_trace.first_step(attempt + 1)
    return max(0, run.run_trace.done_by_all(attempt) - (first.step - 1)) if first is not None else 0


def _check_coordinator_kill(outcome: Outcome, run: RunResult) -> None:
    """Check that the same attempt has trained on after the coordinator was killed."""
    later_steps = [
        step
        for step in run.run_trace.steps
        if step.at > float(outcome.injection_record["at"]) and step.attempt == outcome.injection_record["attempt"]
    ]
    outcome.summary = f"training continued in attempt {outcome.injection_record['attempt']}"
    if not later_steps:
        outcome.summary = ""
        outcome.problem = "no step completed after the fault in that attempt"


def _check_slow(outcome: Outcome, run: RunResult) -> None:
    """Check that the slow rank was reported as a straggler, provided that the run was long enough."""
    rank = outcome.fault.rank
    attempt = outcome.injection_record["attempt"]
    reports = (event for event in run.events if event.get("remark") == "straggler")
    message = next((str(event.get("text")) for event in reports if rank in event.get("ranks", ())), "")
    later_steps = [
        step
        for step in run.run_trace.steps
        if step.rank == rank and step.attempt == attempt and step.step >= int(outcome.injection_record["step"])
    ]

    if message:
        outcome.summary = message
    elif len(later_steps) >= _REPORT_WITHIN_STEPS:
        outcome.problem = f"slow for {len(later_steps)} steps but never reported as a straggler"
    else:
        outcome.summary = f"too short to tell ({len(later_steps)} steps)"


def _check_disk_full(outcome: Outcome, run: RunResult) -> None:
    """Check that the job has reported the failed save."""
    failures = [
        event
        for event in run.events
        if event.get("decision") == "save-failed" and event.get("attempt") == outcome.injection_record["attempt"]
    ]
    if run.lost_last_save and len(failures) == 1:
        outcome.summary = f"the last save, of step {failures[0].get('step')}, failed, and so did the job"
    elif failures:
        outcome.summary = f"save of step {failures[0].get('step')} failed: {failures[0].get('error')}"
    else:
        outcome.problem = "the failed save was not reported"


_NON_INTERRUPTING: Final = {
    "coordinator-kill": _check_coordinator_kill,
    "slow": _check_slow,
    "disk-full": _check_disk_full,
}
"""Faults that must not interrupt training."""
