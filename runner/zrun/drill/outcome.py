"""Evaluates each fault of a finished drill: whether it was detected correctly, how fast, and at what cost.

Recovery times and lost steps come from the ranks' traces, independently of what the job reports.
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
_NOT_INJECTED: Final = {
    "poison": "no batch of that number was read (a poisoned batch needs a Loader)",
    "disk-full": "no save was requested at or after that step, or that rank had nothing to write",
    "corrupt-checkpoint": "no checkpoint of that step or a later one was committed",
}


@dataclass(slots=True)
class Outcome:
    """`problem` says why the fault was not survived, or is empty. Times are measured from the injection."""

    fault: ScheduledFault
    came: dict[str, Any]
    incidents: list[dict[str, Any]] = field(default_factory=list)
    detected_s: float | None = None
    recovered_s: float | None = None
    steps_lost: int | None = None
    resumed_from: dict[str, Any] | None = None
    summary: str = ""
    problem: str = ""
    together: list[ScheduledFault] = field(default_factory=list)
    """All faults that ended the same attempt, including this one. They share one incident."""


def outcomes(faults: Sequence[ScheduledFault], run: RunResult) -> list[Outcome]:
    """Evaluate the faults, in order of injection."""
    found = [Outcome(one, run.came.get(one.number, {})) for one in faults]
    found.sort(key=lambda one: float(one.came.get("at") or 1e18))
    taken: set[int] = set()
    for one in found:
        if not one.came:
            one.problem = f"not injected: {_NOT_INJECTED.get(one.fault.kind.name, 'the job ended first')}"
            continue
        one.incidents = _incidents_of(one, run, taken)
        one.together = [
            other.fault
            for other in found
            if other.fault.kind.classes and other.came.get("attempt") == one.came["attempt"]
        ]
        taken |= {int(incident["id"]) for incident in one.incidents}
        _evaluate(one, run)
    return found


def problems(baseline: RunResult, run: RunResult, found: Sequence[Outcome], compared: Comparison) -> list[str]:
    """Return every reason why the drill failed."""
    messages: list[str] = []
    if run.too_long:
        messages.append(f"the disturbed run timed out after {run.seconds:.0f}s (undisturbed {baseline.seconds:.0f}s)")
    elif not run.finished:
        messages.append(f"the disturbed run is {run.state}: {run.verdict.get('reason') or f'exit code {run.code}'}")
    messages += [f"{one.fault}: {one.problem}" for one in found if one.problem]
    explained = {int(incident["id"]) for one in found for incident in one.incidents}
    messages += [
        f"incident {one['id']}, which no fault explains: {one['headline']}"
        for one in _incidents(run)
        if int(one["id"]) not in explained and not one["suspicion"]
    ]
    if compared.first is not None:
        messages.append(f"first difference: {compared.first}")
    return messages


def left_out_from(found: Sequence[Outcome]) -> int | None:
    """Return the first step at which samples must differ because a poisoned batch was skipped."""
    return min((one.fault.step for one in found if one.fault.kind.name == "poison" and one.came), default=None)


def _incidents(run: RunResult) -> list[dict[str, Any]]:
    return list(run.verdict.get("incidents") or [])


def _incidents_of(one: Outcome, run: RunResult, taken: set[int]) -> list[dict[str, Any]]:
    """Return the incident of the fault's attempt. An outage has two, and a poisoned batch all that name it."""
    left = [incident for incident in _incidents(run) if int(incident["id"]) not in taken]
    if batch := one.came.get("batch"):
        return [incident for incident in left if incident.get("batch") == batch]
    if one.fault.kind.name == "outage":
        return [i for i in left if i.get("attempt", 0) - one.came["attempt"] in (0, 1) and not i["suspicion"]]
    here = [incident for incident in left if incident.get("attempt") == one.came["attempt"]]
    if not one.fault.kind.classes:
        return [i for i in here if one.fault.kind.name == "preempt" and i["class"] == FaultClass.PREEMPTION]
    here.sort(key=lambda incident: (bool(incident["suspicion"]), int(incident["id"])))
    if here and not here[0]["suspicion"]:
        return here[:1]
    ended = [i for i in _incidents(run) if i.get("attempt") == one.came["attempt"] and not i["suspicion"]]
    return ended[:1] or here[:1]


def _evaluate(one: Outcome, run: RunResult) -> None:
    kind = one.fault.kind
    if kind.name in _NON_INTERRUPTING:
        one.steps_lost = 0
        _NON_INTERRUPTING[kind.name](one, run)
        return
    if kind.classes and not one.incidents:
        one.problem = "not detected"
    elif kind.classes:
        _check_detection(one)
    _check_recovery(one, run)


def _check_detection(one: Outcome) -> None:
    incident = one.incidents[0]
    fault = one.fault
    one.summary = str(incident["headline"])
    one.detected_s = incident.get("detected_s")
    if one.detected_s is None and incident.get("at"):
        one.detected_s = max(0.0, datetime.fromisoformat(incident["at"]).timestamp() - float(one.came["at"]))
    classes = {name for other in one.together for name in other.kind.classes}
    wrong = [i["class"] for i in one.incidents if i["class"] not in classes]
    blamed = {incident.get("rank"), *(incident.get("ranks") or [])}
    if incident["suspicion"] and "hang" not in classes:
        one.problem = f"it was only suspected: {one.summary}"
    elif wrong:
        one.problem = f"reported as {wrong[0]} instead of {fault.kind.classes[0]}: {one.summary}"
    elif all(other.rank is not None and other.rank not in blamed for other in one.together):
        one.problem = f"another rank was blamed: {one.summary}"


def _check_recovery(one: Outcome, run: RunResult) -> None:
    """Measure recovery in the attempt that followed the fault."""
    ended = [int(incident["attempt"]) for incident in one.incidents] or [int(one.came["attempt"])]
    following = max(ended) + 1
    record: dict[str, Any] = next((a for a in run.verdict.get("attempts") or [] if a["attempt"] == following), {})
    one.resumed_from = record.get("resumed_from")
    first = run.traced.first_step(following)
    if first is None and record.get("outcome") == _FINISHED:  # only the final save remained
        one.steps_lost, one.summary = 0, one.summary or f"attempt {following} had no steps left"
        return
    if not record and not one.incidents and run.finished:
        one.problem = one.problem or "the job finished before the fault took effect: choose an earlier step"
        return
    if first is None:
        one.problem = one.problem or "no step completed after the fault"
        return
    one.recovered_s = max(0.0, first.at - float(one.came["at"]))
    one.steps_lost = sum(_lost(run, attempt) for attempt in ended)
    if not one.summary:
        ended_as = next((a.get("outcome") for a in run.verdict.get("attempts") or [] if a["attempt"] == ended[-1]), "")
        one.summary = f"attempt {ended[-1]} {ended_as or 'ended'}, attempt {following} resumed"
    damaged = one.came.get("checkpoint")
    if damaged is not None and (one.resumed_from or {}).get("step") == damaged:
        one.problem = one.problem or f"the damaged checkpoint of step {damaged} was loaded"


def _lost(run: RunResult, attempt: int) -> int:
    """Steps that every rank had completed in that attempt and that the next one did again."""
    first = run.traced.first_step(attempt + 1)
    return max(0, run.traced.done_by_all(attempt) - (first.step - 1)) if first is not None else 0


def _coordinator_killed(one: Outcome, run: RunResult) -> None:
    after = [s for s in run.traced.steps if s.at > float(one.came["at"]) and s.attempt == one.came["attempt"]]
    one.summary = f"training continued in attempt {one.came['attempt']}"
    if not after:
        one.summary = ""
        one.problem = "no step completed after the fault in that attempt"


def _slow(one: Outcome, run: RunResult) -> None:
    rank = one.fault.rank
    attempt = one.came["attempt"]
    reports = (event for event in run.events if event.get("remark") == "straggler")
    message = next((str(e.get("text")) for e in reports if rank in e.get("ranks", ())), "")
    after = [s for s in run.traced.steps if s.rank == rank and s.attempt == attempt and s.step >= int(one.came["step"])]
    if message:
        one.summary = message
    elif len(after) >= _REPORT_WITHIN_STEPS:
        one.problem = f"slow for {len(after)} steps but never reported as a straggler"
    else:
        one.summary = f"too short to tell ({len(after)} steps)"


def _disk_full(one: Outcome, run: RunResult) -> None:
    failed = [e for e in run.events if e.get("decision") == "save-failed" and e.get("attempt") == one.came["attempt"]]
    if failed:
        one.summary = f"save of step {failed[0].get('step')} failed: {failed[0].get('error')}"
    else:
        one.problem = "the failed save was not reported"


_NON_INTERRUPTING: Final = {"coordinator-kill": _coordinator_killed, "slow": _slow, "disk-full": _disk_full}
"""Faults that must not interrupt training."""
