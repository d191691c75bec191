"""Gives an incident its *verdict*, which names the root cause, and its one-line headline.

`confirm_incident` forms the first verdict when the attempt fails, and `update_verdict` forms it again whenever evidence
arrives. Both ask root_cause/choice.py, and refine its answer with what the job knows.

The evidence is the ranks' `failures`, the `lost_nodes`, the hang detector's report (`suspected`), and the *roll call*
(`roll`), which says where each rank was in its collectives.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.core.strings.formatting import format_duration
from zrun.decisions.hang.earlier_stalls import is_same_step
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.nodes import unhealthy_members
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.decisions.job.recovery.container_oom import attribute_to_container_oom
from zrun.decisions.job.recovery.outages import attribute_to_outage
from zrun.decisions.job.recovery.restart_rules import first_match
from zrun.decisions.job.state import Incident, Job
from zrun.decisions.root_cause.choice import find_root_cause
from zrun.decisions.root_cause.classify import Weight, root_cause_weight
from zrun.decisions.root_cause.disagreement import attribute_to_paths, find_unreported_exits
from zrun.decisions.root_cause.formatting import Reason
from zrun.decisions.root_cause.growth import attribute_to_growth
from zrun.decisions.root_cause.hardware import attribute_to_hardware
from zrun.decisions.root_cause.own_exit import attribute_to_exit
from zrun.decisions.root_cause.refusal import attribute_to_refusal
from zrun.decisions.root_cause.verdict import Verdict
from zrun.decisions.transitions import Stage
from zrun.decisions.views.account import IDLE_PAUSE_S

_PEER_LOST: Final = "a rank lost contact with a peer"
"""The headline while a symptom is all that is known. A dead node takes seconds longer to prove."""


@dataclass(frozen=True, slots=True)
class _Headline:
    """An incident's headline, with the facts that it states."""

    text: str
    awaits_cause: bool = False
    lasted_s: float | None = None
    names_paths: bool = False

    def apply_to(self, incident: Incident) -> None:
        incident.set_headline(self.text, awaits_cause=self.awaits_cause, lasted_s=self.lasted_s)


def current_incident(job: Job) -> Incident | None:
    incident = job.open_incident
    return incident if incident is not None and incident.attempt == job.attempt else None


def confirm_incident(context: EventContext, failures: Sequence[Failure], lost_node: str, summary: str) -> Incident:
    """Open an incident for a certain fault, or turn the suspicion into one. `summary` is the fallback headline."""
    incident = current_incident(context.job)
    hang_report = incident.suspected if incident is not None else None
    # `suspicion` is a flag: the incident has so far been only a suspected hang. `stood_s` is how long that has lasted.
    if incident is not None and incident.suspicion:
        incident.stood_s = context.now - incident.opened_at

    lost_nodes = [lost_node] if lost_node else []
    verdict = find_root_cause(
        failures, hang_report, lost_nodes, ran_before=_ran_before(context.job), job=context.job.job
    )
    verdict = _reclassify(context.job, verdict, lost_nodes, failures)
    verdict = attribute_to_paths(verdict, failures, hang_report, None)  # the ranks may have run different code
    has_cause = verdict.failure is not None or verdict.fault is FaultClass.OOM
    headline = _Headline(summary) if summary and not has_cause else _headline(context.job, verdict)

    if incident is None:
        incident = context.open_incident(verdict.fault, headline.text, has_paths=headline.names_paths)
    incident.suspicion = False
    incident.fault = verdict.fault
    headline.apply_to(incident)
    incident.verdict = verdict
    incident.failures = list(failures)
    incident.lost_nodes = lost_nodes
    context.update_incident(incident)
    return incident


def update_verdict(context: EventContext) -> None:
    """Recompute the incident's verdict from all current evidence."""
    incident = current_incident(context.job)
    if incident is None or _is_planned_departure(incident):
        return  # a planned departure stays a preemption, and has no root cause to find

    failures = _failures_to_judge(context.job, incident)
    verdict = find_root_cause(
        failures, incident.suspected, incident.lost_nodes, ran_before=_ran_before(context.job), job=context.job.job
    )
    if verdict.fault is FaultClass.NODE and len(incident.lost_nodes) > 1 and lost_coordinator(context.job):
        # Slurm's requeue also ends the agents of healthy nodes, and no coordinator has seen which one failed.
        nodes = ", ".join(incident.lost_nodes)
        verdict = replace(verdict, headline=f"the attempt on {nodes} was lost together with its coordinator")

    verdict = _explain_roll_call(incident, verdict)
    verdict = _explain_patience(incident, verdict)
    verdict = _reclassify(context.job, verdict, incident.lost_nodes, incident.failures)
    verdict = attribute_to_paths(verdict, failures, incident.suspected, incident.roll)
    verdict = _recognize_same_hang(context.job, incident, verdict)

    if verdict != incident.verdict:
        incident.verdict = verdict
        incident.fault = verdict.fault
        _headline(context.job, verdict).apply_to(incident)
        context.update_incident(incident)
        if context.job.stage is Stage.SETTLING:  # while evidence is collected, the job's status shows the headline
            context.set_reason(incident.headline)


def _recognize_same_hang(job: Job, incident: Incident, verdict: Verdict) -> Verdict:
    """Give a hang the signature of the previous failure, if that was a hang of the same ranks at this line and step.

    What the other ranks wait in may differ, as DDP adds a broadcast to the second step of each attempt.
    """
    hang = incident.suspected
    if verdict.fault is not FaultClass.HANG or hang is None:
        return verdict
    if not (hang.where or (hang.on_device and not hang.ambiguous)):  # a stuck kernel has a rank, but no line
        return verdict

    previous = next((other for other in reversed(job.incidents[: incident.number - 1]) if other.verdict), None)
    if previous is None or previous.verdict is None or previous.verdict.fault is not FaultClass.HANG:
        return verdict
    earlier = previous.suspected
    if earlier is None or (earlier.ranks, earlier.where, earlier.on_device) != (hang.ranks, hang.where, hang.on_device):
        return verdict
    return replace(verdict, same_as=previous.verdict.same_as) if is_same_step(job, earlier, hang) else verdict


def _is_planned_departure(incident: Incident) -> bool:
    """Return whether a node's announced departure explains every failure in the incident."""
    announced = incident.fault is FaultClass.PREEMPTION and incident.verdict is None and incident.suspected is None
    # The weights from ECHO on are those of ranks that have only lost a peer, or that zrun has ended.
    return (
        announced
        and not incident.lost_nodes
        and all(root_cause_weight(failure) >= Weight.ECHO for failure in incident.failures)
    )


def _failures_to_judge(job: Job, incident: Incident) -> list[Failure]:
    failures = incident.failures
    # The surviving nodes have stopped their ranks for lack of a coordinator, which is no failure of theirs.
    if incident.lost_nodes and lost_coordinator(job):
        failures = [failure for failure in failures if failure.kind is not FailureKind.NODE]
    # The roll call may show a rank that has exited early with code 0, which no agent has reported as a failure.
    if incident.roll is not None and not incident.lost_nodes:
        failures = [*failures, *find_unreported_exits(failures, incident.roll)]
    return failures


def _explain_roll_call(incident: Incident, verdict: Verdict) -> Verdict:
    """Add the roll call's reasons, unless the hang detector has already named the mismatched collectives."""
    names_mismatch = incident.suspected is not None and incident.suspected.kind == "mismatched"
    if incident.roll is not None and not (names_mismatch and verdict.fault is FaultClass.HANG):
        return _after_main_reason(verdict, incident.roll.because)
    return verdict


def _explain_patience(incident: Incident, verdict: Verdict) -> Verdict:
    """If only the patience has ended a hang, name that setting, since the rank may have been pausing on purpose."""
    hang_report = incident.suspected
    if verdict.fault is not FaultClass.HANG or hang_report is None:
        return verdict
    # Other limits apply to a proven hang, to a collective that has timed out, and to a rank that seems to be working.
    if hang_report.provable or hang_report.timed_out or hang_report.busy or incident.ended_on_request:
        return verdict

    reason = f"zrun waited {incident.stood_s:.0f} s for progress (watchdog.patience)"
    return _after_main_reason(verdict, [reason])


def _after_main_reason(verdict: Verdict, reasons: Sequence[str]) -> Verdict:
    """Insert further reasons into the verdict's list, in which the main reason stays first."""
    return replace(verdict, reasons=(*verdict.reasons[:1], *map(Reason, reasons), *verdict.reasons[1:]))


def _ran_before(job: Job) -> bool:
    return any(attempt.started_at is not None for attempt in job.attempts)


def lost_coordinator(job: Job) -> bool:
    """Return whether the coordinator went down together with a node of the current attempt."""
    return job.latest_attempt is not None and bool(job.latest_attempt.missing_since_launch)


def _reclassify(job: Job, verdict: Verdict, lost_nodes: Sequence[str], failures: Sequence[Failure]) -> Verdict:
    """Refine a verdict with what the job knows beyond the failures, such as its history and its nodes' health.

    Each `attribute_to_*` returns the verdict unchanged unless its cause applies.
    A *refusal* is an end that zrun's own code in a rank has chosen, and *growth* is a leak.
    """
    verdict = attribute_to_refusal(verdict)
    if job.spec is not None:
        rule = first_match(job.spec.restart.rules, verdict)
        # A command's `exit 3` counts as its own choice, unless one of the user's rules asks for a restart after it.
        if rule is None or rule.do != "restart":
            verdict = attribute_to_exit(verdict, job.spec)
        verdict = attribute_to_outage(job, verdict, has_lost_node=bool(lost_nodes))
    verdict = attribute_to_container_oom(job, verdict, lost_nodes)
    verdict = attribute_to_growth(_reclassify_flapping(job, verdict, lost_nodes))
    return attribute_to_hardware(verdict, failures, unhealthy_members(job))


def _reclassify_flapping(job: Job, verdict: Verdict, lost_nodes: Sequence[str]) -> Verdict:
    """Reclassify the repeated loss of the same node as a membership fault.

    Node losses are normally retried without limit, but a flapping node interrupts all others each time. Membership
    faults have a limited budget, which progress refills like any other.
    """
    # Only this launch counts. `launched_after` is the number of attempts before it.
    lost_earlier = {
        node
        for incident in job.incidents
        if job.launched_after < incident.attempt < job.attempt
        for node in incident.lost_nodes
    }

    lost_again = [node for node in lost_nodes if node in lost_earlier]
    is_single_node = job.latest_attempt is None or len(job.latest_attempt.assignments) == 1
    # A single node interrupts no other, so its losses stay unlimited. A Kubernetes pod's do not, because it may be
    # killed for a sudden need of memory at the same point of each attempt, and would then restart forever.
    is_pod = job.spec is not None and WORKLOAD in job.spec.placement.labels
    has_unlimited_losses = is_single_node and not is_pod
    is_flapping = verdict.fault is FaultClass.NODE and bool(lost_again)
    if has_unlimited_losses or not is_flapping:
        return verdict

    because = f"{', '.join(lost_again)} was already lost and rejoined earlier in this launch"
    return replace(verdict, fault=FaultClass.MEMBERSHIP, reasons=(*verdict.reasons, Reason(because)))


def _headline(job: Job, verdict: Verdict) -> _Headline:
    """Return the verdict's headline, unless it blames a lost peer's symptom while other nodes may yet explain it."""
    incident = current_incident(job)
    # If zrun has waited long after the suspicion (`stood_s`), add how long the hang has lasted in all. The verdict
    # only tells the time until its detection.
    if verdict.fault is FaultClass.HANG and incident is not None and incident.stood_s >= IDLE_PAUSE_S:
        lasted_s = (incident.detected_s or 0.0) + incident.stood_s
        return _Headline(verdict.headline + describe_end_of_hang(lasted_s), lasted_s=lasted_s)

    # An error such as "connection reset by peer" is only a symptom. Until the attempt is `down` on all nodes, another
    # node may yet report the cause. With `paths`, the cause is known: the ranks have run different code.
    is_symptom = (
        verdict.fault is FaultClass.CRASH and verdict.failure and root_cause_weight(verdict.failure) is Weight.ECHO
    )
    awaits_other_nodes = (
        job.latest_attempt is not None and len(job.latest_attempt.assignments) > 1 and not job.latest_attempt.down
    )
    if is_symptom and awaits_other_nodes and not verdict.paths:
        return _Headline(_PEER_LOST, awaits_cause=True)
    return _Headline(verdict.headline, names_paths=bool(verdict.paths))


def describe_end_of_hang(lasted_s: float | None) -> str:
    """Return the clause that follows the description of a long hang, or "" for None."""
    return "" if lasted_s is None else f"; ended after {format_duration(lasted_s)}"
