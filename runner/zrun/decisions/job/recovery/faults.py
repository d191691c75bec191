"""Turns failures, lost nodes and suspected hangs into incidents, and collects their evidence.

The first report of a fault is often only a symptom, such as a peer's broken connection. So a fault takes three steps.
`fail_attempt` opens the incident and moves the job to SETTLING. `update_verdict` asks root_cause/verdict.py for the
cause again as each report arrives. Once `is_evidence_complete` holds, job/end.py has the ranks killed.

A suspected hang opens its incident earlier, in `handle_suspicion`, while the attempt still runs. Progress closes it as
a false alarm. A proof, or the end of the PATIENCE or BUSY timer, leads to `fail_attempt`.

TRAINING holds the stages of an attempt without a known fault, and LEAVING those in which its ranks are asked to stop.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from msgspec import structs

from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.states import FaultClass
from zrun.core.strings.formatting import format_duration
from zrun.decisions.events import LeasesExtended, RankEnded, RollCalled, Suspected
from zrun.decisions.hang.patience import full_patience_s, idle_patience_s, is_adaptive, stalled_here_before
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.nodes import is_down, is_extended, is_lost, is_member, unhealthy_members
from zrun.decisions.job.membership.placement import WORKLOAD
from zrun.decisions.job.recovery.container_oom import attribute_to_container_oom
from zrun.decisions.job.recovery.error_patterns import is_in_first_step
from zrun.decisions.job.recovery.outages import attribute_to_outage
from zrun.decisions.job.recovery.restart_rules import first_match
from zrun.decisions.job.state import AttemptRecord, Incident, Job, Member
from zrun.decisions.policy import Policy
from zrun.decisions.root_cause.classify import Weight, weigh
from zrun.decisions.root_cause.disagreement import attribute_to_paths, find_unreported_exits, summarize_paths
from zrun.decisions.root_cause.formatting import with_source_lines
from zrun.decisions.root_cause.growth import attribute_to_growth
from zrun.decisions.root_cause.hardware import attribute_to_hardware
from zrun.decisions.root_cause.own_exit import attribute_to_exit
from zrun.decisions.root_cause.refusal import attribute_to_refusal
from zrun.decisions.root_cause.verdict import Verdict, find_root_cause
from zrun.decisions.transitions import ACTIVE_STAGES, LEAVING, TRAINING, Stage
from zrun.decisions.views.account import IDLE_PAUSE_S
from zrun.wire.order import End
from zrun.wire.report import Doing

SETTLE: Final = "settle"
"""The timer that limits the collection of evidence."""
SETTLE_S: Final = 1.0
"""How long to wait for better evidence and secondary failures."""
CERTAIN_SETTLE_S: Final = 0.3
"""The shorter wait once a rank has reported its own traceback, which no secondary failure can override."""
COLLECT_S: Final = 3.0
"""How long to wait for the stacks of a hang, or for a second rank's error in step 1, before the first signal."""
PATIENCE: Final = "patience"
"""The timer for a suspect that shows no work; see hang/patience.py."""
BUSY: Final = "busy"
"""The longer timer for a suspect that works, waits on purpose or has stalled there before."""
PEER_LOST: Final = "a rank lost contact with a peer"
"""The headline while a symptom is all that is known. A dead node takes seconds longer to prove."""


def handle_rank_ended(context: EventContext, event: RankEnded) -> None:
    """Handle a node's list of failures, which replaces its previous list."""
    job = context.job
    current = job.current
    if current is None or event.attempt != current.number or not is_member(job, event.node):
        return

    failures = [failure for failure in map(_parse_failure, event.failures) if failure is not None]
    for failure in failures:
        current.last_step = max(current.last_step or 0, failure.step or 0) or None
        current.completed_by_any = max(current.completed_by_any, failure.completed_step or 0)
    # Keep each node's last list from before the attempt is `down`, which means that all its processes are gone.
    if not current.down:
        current.ends[event.node] = failures

    # A rank that zrun has ended is listed too, but has not failed by itself.
    has_own_failure = any(failure.kind is not FailureKind.ENDED_BY_US for failure in failures)
    node = job.nodes[event.node]
    if has_own_failure and node.doing is not Doing.FAILED and job.stage in TRAINING | {Stage.SETTLING}:
        node.settled = False  # its next report says whether more evidence will follow
    if job.stage in TRAINING and has_own_failure:
        fail_attempt(context, failures=failures)
    elif job.stage in LEAVING and has_own_failure:
        _handle_fault_during_stop(context, failures)
    else:
        _add_evidence(context, event.node, failures)

    # `detected_s` is how long zrun took to notice the fault.
    incident = _current_incident(job)
    if incident is not None and incident.detected_s is None and event.age_s is not None:
        incident.detected_s = max(0.0, event.age_s)


def fail_attempt(
    context: EventContext, *, failures: Sequence[Failure] = (), lost_node: str = "", summary: str = ""
) -> None:
    """Fail the attempt: open an incident, or confirm the suspected one, and move to SETTLING."""
    incident = _confirm_incident(context, failures, lost_node, summary)
    is_hang = incident.fault is FaultClass.HANG
    context.cancel_timers(PATIENCE, BUSY)
    context.set_timer(SETTLE, COLLECT_S if is_hang or _awaits_second_rank(context.job, incident) else SETTLE_S)
    context.transition(Stage.SETTLING, incident.headline)
    _settle_sooner(context, incident)


def check_member(context: EventContext, node: Member) -> None:
    """Handle a node's report if it shows that a rank has failed, or that the node's ranks are gone."""
    job = context.job
    current = job.current
    assignment = current.assignment_of(node.name) if current is not None else None
    if current is None or assignment is None or job.stage not in ACTIVE_STAGES:
        return

    has_new_agent = node.boot != assignment.boot
    runs_attempt = node.attempt == current.number and node.doing is not Doing.IDLE
    if has_new_agent and runs_attempt:
        _adopt(current, node)  # the agent has restarted, but reports that the attempt is still running
        return

    has_failed_rank = runs_attempt and node.doing is Doing.FAILED
    # `seen` is the newest attempt that the agent was ordered to run. So this node is not just waiting for its order.
    has_ended_ranks = node.doing is Doing.IDLE and node.seen >= current.number
    if job.stage in TRAINING:
        if has_failed_rank:
            fail_attempt(context, summary=f"a rank on {node.name} failed")
        elif has_new_agent:
            summary = f"the agent of {node.name} restarted: its workers are gone"
            fail_attempt(context, lost_node=node.name, summary=summary)
        elif has_ended_ranks:
            summary = f"the workers on {node.name} are gone: its agent ended them"
            fail_attempt(context, lost_node=node.name, summary=summary)
    elif job.stage in LEAVING:
        if has_failed_rank:
            force_stop(context)
    else:
        # The job is SETTLING or ENDING, so an incident is open already. A node is right to end its ranks in ENDING,
        # where that is its order, and when it has lost the coordinator.
        gave_up = has_ended_ranks and job.stage is Stage.SETTLING and not _lost_coordinator(job)
        if has_new_agent or gave_up:
            _add_lost_node(context, node)


def handle_node_lost(context: EventContext, node: Member) -> None:
    """Handle an expired lease. If the node's workers may still be running, only tell the user why zrun waits."""
    job = context.job
    if not is_member(job, node.name):
        return

    # A lease is *extended* while the node's ranks may still work with those of other nodes.
    # A node is *excused* if all nodes of the attempt are silent.
    if not is_lost(job, node) and not node.excused and is_extended(job, node):
        context.set_reason(f"no contact with {node.name}; its ranks may still be training, so zrun is waiting")
        return
    # Nor does silence prove that the ranks are gone if the node is excused, or is the only one.
    if not is_lost(job, node):
        context.set_reason(
            f"no contact with {node.name}; its workers may be alive, so zrun is waiting for its agent (restart.fence: "
            "confirm)"
        )
        return

    if job.stage in TRAINING:
        fail_attempt(context, lost_node=node.name, summary=f"lost contact with {node.name}")
        return
    _add_lost_node(context, node)
    if job.stage in LEAVING:
        force_stop(context)


def handle_leases_extended(context: EventContext, event: LeasesExtended) -> None:
    """Record which leases are extended. A silent node whose extension has ended is lost now."""
    job = context.job
    current = context.job.current
    if current is None or event.attempt != current.number or current.down:
        return
    previously_extended = current.extended
    current.extended = frozenset(event.nodes)
    for name in sorted(previously_extended - current.extended):
        if job.nodes[name].silent:
            handle_node_lost(context, job.nodes[name])


def handle_suspicion(context: EventContext, event: Suspected) -> None:
    """Report a suspected hang immediately, and end the attempt on proof or when patience runs out.

    `event` is the hang detector's report. The patience is *adaptive* if the user has set none, so that zrun chooses one
    for each suspicion.

    The detector reports again whenever the suspect changes, and the first timer to fire ends the attempt:

    1. The suspect is idle. PATIENCE starts, with perhaps 30 s.
    2. It shows work. PATIENCE is cancelled, and BUSY starts, with perhaps 30 minutes.
    3. It is idle again. BUSY runs on. An adaptive PATIENCE starts over, because work may come in bursts. One that the
       user has set continues with what was left of it (`patience_left_s`).
    """
    job = context.job
    if event.attempt != job.attempt or job.stage not in TRAINING or job.stage is Stage.SUSPENDED:
        return

    incident = _current_incident(job)
    if event.cleared:
        if incident is not None and incident.suspicion:
            if incident.suspected is not None:
                incident.suspected = structs.replace(incident.suspected, cleared=True)
            _close_false_alarm(context, event)
        return

    if incident is None:
        incident = context.open_incident(FaultClass.HANG, event.roll_call, suspicion=True)
        incident.detected_s = event.blind_s  # how long the ranks have shown no progress
    # The adaptive patience is longer in the script's own code, so it starts over if the stall enters or leaves that.
    if incident.suspected is not None and incident.suspected.own_code is not event.own_code and is_adaptive(job):
        context.cancel_timers(PATIENCE)
    incident.suspected = event
    # An event has `paths` if the ranks have run different code.
    incident.headline = summarize_paths(event.paths) if event.paths else with_source_lines(event)
    context.update_incident(incident)

    on_hang = context.spec.watchdog.on_hang
    if context.spec.observe:
        context.set_reason(f"suspected: {incident.headline} (zrun only observes, so no action is taken)")
    elif on_hang == "notify":
        context.set_reason(f"suspected: {incident.headline} (watchdog.on_hang: notify, so no action is taken)")
    elif event.kind == "slow":
        context.set_reason(f"suspected: {incident.headline}; slow but not hung, so no action is taken")
    elif event.provable or event.timed_out:
        fail_attempt(context)
    elif event.on_purpose:
        _start_busy_timer(context, incident, event, "it appears to wait on purpose")
    elif event.busy:
        _start_busy_timer(context, incident, event, "it appears to be working")
    elif is_adaptive(job) and stalled_here_before(job, event):
        _start_busy_timer(context, incident, event, "it has stalled here before")
    else:
        if PATIENCE not in job.timers:
            paused_patience_s = incident.patience_left_s
            context.set_timer(
                PATIENCE, idle_patience_s(job, event, context.now) if paused_patience_s is None else paused_patience_s
            )
        _report_wait(context, incident, event, "not proved", "patience")


def _report_wait(context: EventContext, incident: Incident, event: Suspected, reason: str, setting: str) -> None:
    """Say when the attempt ends: at the first timer, or at the collective timeout of the ranks that wait."""
    job = context.job
    deadlines = [job.timers[name] for name in (PATIENCE, BUSY) if name in job.timers]
    # The collective timeout runs from the last progress, which was `detected_s` before the incident opened.
    timeout_at = incident.opened_at - (incident.detected_s or 0.0) + event.timeout_s
    if event.collective and is_adaptive(job) and timeout_at > context.now:
        deadlines.append(timeout_at)

    wait = min(deadlines) - incident.opened_at  # not what is left, because the text is read later
    context.set_reason(
        f"suspected: {incident.headline}; {reason}, waiting "
        + (f"{wait:.3g} s" if wait < 120 else f"{wait / 60:.0f} min")
        + f" in all before ending the attempt (`zrun restart` ends it sooner, watchdog.{setting} sets the wait)"
    )


def _start_busy_timer(context: EventContext, incident: Incident, event: Suspected, reason: str) -> None:
    """Replace the PATIENCE timer with the longer BUSY timer, which is left as it is if it runs already."""
    timers = context.job.timers
    if PATIENCE in timers and not is_adaptive(context.job):
        incident.patience_left_s = max(0.0, timers[PATIENCE] - context.now)
    context.cancel_timers(PATIENCE)
    if BUSY not in timers:
        context.set_timer(BUSY, full_patience_s(context.job, event))
    _report_wait(context, incident, event, reason, "patience" if is_adaptive(context.job) else "collective")


def handle_roll_call(context: EventContext, event: RollCalled) -> None:
    """Add a *roll call* to the incident. It says where each rank was in its collectives when the attempt failed."""
    incident = _current_incident(context.job)
    if incident is not None and event.attempt == context.job.attempt and incident.roll is None:
        incident.roll = event
        update_verdict(context)


def handle_patience_expired(context: EventContext) -> None:
    incident = _current_incident(context.job)
    if context.job.stage in TRAINING and incident is not None and incident.suspicion:
        context.record("patience-over", incident=incident.number)
        fail_attempt(context)


def _awaits_second_rank(job: Job, incident: Incident) -> bool:
    """Return whether just one of several ranks has raised in the job's first step, so that zrun waits for another.

    Ranks reach that step at different times, and a second one with the same error would show a bug. A job's `policy` is
    the version of the rules by which its journal is replayed, and those before V8 have no such wait.
    """
    if job.policy < Policy.V8 or job.current is None or (job.current.world or 0) < 2 or len(incident.failures) != 1:
        return False
    failure = incident.failures[0]
    return failure.kind is FailureKind.RAISED and is_in_first_step(job, failure)


def _settle_sooner(context: EventContext, incident: Incident) -> None:
    """Shorten the wait for evidence if the cause is already certain."""
    if _awaits_second_rank(context.job, incident):
        return
    # `weigh` grades a failure, from a likely CAUSE down to an ECHO, which only reports a lost peer.
    cause = next(
        (
            failure
            for failure in incident.failures
            if failure.traceback and failure.exception and weigh(failure) is Weight.CAUSE
        ),
        None,
    )
    sooner = context.now + CERTAIN_SETTLE_S
    if cause is None or incident.suspected is not None or context.job.timers.get(SETTLE, 0.0) <= sooner:
        return

    context.set_timer_at(SETTLE, sooner)
    context.record(
        "cause-certain",
        incident=incident.number,
        why=f"rank {cause.rank} reported {cause.exception}; not waiting for follow-on errors",
    )


def is_evidence_complete(context: EventContext) -> bool:
    """Return whether every node has reported all of its evidence or the wait has timed out."""
    job = context.job
    incident = _current_incident(job)
    if SETTLE not in job.timers or incident is None:
        return True
    if _awaits_second_rank(job, incident):
        return False

    own_failures = [failure for failure in incident.failures if failure.kind is not FailureKind.ENDED_BY_US]
    # If every failure so far only follows from another, the cause has yet to be reported.
    if incident.suspected is None and own_failures and all(weigh(failure) is Weight.ECHO for failure in own_failures):
        return False
    names = job.current.nodes if job.current is not None else ()
    # The order does not change the result. If the nodes report in their order, `all` ends sooner in reverse.
    return all(_has_reported_evidence(job, incident, job.nodes[name]) for name in reversed(names))


def update_verdict(context: EventContext) -> None:
    """Recompute the incident's verdict from all current evidence."""
    incident = _current_incident(context.job)
    if incident is None or _is_planned_departure(incident):
        return

    failures = incident.failures
    # The surviving nodes have stopped their ranks for lack of a coordinator, which is no failure of theirs.
    if incident.lost_nodes and _lost_coordinator(context.job):
        failures = [failure for failure in failures if failure.kind is not FailureKind.NODE]
    # The roll call may show a rank that has exited early with code 0, which no agent has reported as a failure.
    if incident.roll is not None and not incident.lost_nodes:
        failures = [*failures, *find_unreported_exits(failures, incident.roll)]

    verdict = find_root_cause(failures, incident.suspected, incident.lost_nodes, ran_before=_ran_before(context.job))
    if verdict.fault is FaultClass.NODE and len(incident.lost_nodes) > 1 and _lost_coordinator(context.job):
        # Slurm's requeue also ends the agents of healthy nodes, and no coordinator has seen which one failed.
        nodes = ", ".join(incident.lost_nodes)
        verdict = replace(verdict, headline=f"the attempt on {nodes} was lost together with its coordinator")

    # `because` lists the verdict's reasons, the main one first. The roll call's reasons go right after that one, unless
    # the suspicion itself has named the mismatched collectives.
    names_mismatch = incident.suspected is not None and incident.suspected.kind == "mismatched"
    if incident.roll is not None and not (names_mismatch and verdict.fault is FaultClass.HANG):
        verdict = replace(verdict, because=(*verdict.because[:1], *incident.roll.because, *verdict.because[1:]))
    verdict = _explain_patience(incident, verdict)
    verdict = _reclassify(context.job, verdict, incident.lost_nodes, incident.failures)
    verdict = attribute_to_paths(verdict, failures, incident.suspected, incident.roll)

    if verdict != incident.verdict:
        incident.verdict = verdict
        incident.fault = verdict.fault
        incident.headline = _headline(context.job, verdict)
        context.update_incident(incident)
        if context.job.stage is Stage.SETTLING:
            context.set_reason(incident.headline)


def _headline(job: Job, verdict: Verdict) -> str:
    """Return the verdict's headline, unless it blames a lost peer's symptom while other nodes may yet explain it."""
    incident = _current_incident(job)
    # If zrun has waited long after the suspicion (`stood_s`), say how long the hang has lasted in all.
    if verdict.fault is FaultClass.HANG and incident is not None and incident.stood_s >= IDLE_PAUSE_S:
        lasted_s = (incident.detected_s or 0.0) + incident.stood_s  # the roll call only has the time until detection
        return f"{verdict.headline}; ended after {format_duration(lasted_s)}"

    is_symptom = verdict.fault is FaultClass.CRASH and verdict.failure and weigh(verdict.failure) is Weight.ECHO
    awaits_other_nodes = job.current is not None and len(job.current.assignments) > 1 and not job.current.down
    return PEER_LOST if is_symptom and awaits_other_nodes and not verdict.paths else verdict.headline


def _lost_coordinator(job: Job) -> bool:
    """Return whether the coordinator went down with a node. The others are then right to have stopped their ranks."""
    return job.policy >= Policy.V4 and job.current is not None and bool(job.current.missing_since_launch)


def _explain_patience(incident: Incident, verdict: Verdict) -> Verdict:
    """Name the setting that decided, since an idle rank may have been pausing on purpose."""
    stall = incident.suspected
    if verdict.fault is not FaultClass.HANG or stall is None or stall.provable or stall.timed_out or stall.busy:
        return verdict
    reason = f"zrun waited {incident.stood_s:.0f} s for progress (watchdog.patience)"
    return replace(verdict, because=(*verdict.because[:1], reason, *verdict.because[1:]))


def _is_planned_departure(incident: Incident) -> bool:
    """Return whether a node's announced departure explains every failure in the incident."""
    announced = incident.fault is FaultClass.PREEMPTION and incident.verdict is None and incident.suspected is None
    # The weights from ECHO on are those of ranks that have only lost a peer, or that zrun has ended.
    return announced and not incident.lost_nodes and all(weigh(failure) >= Weight.ECHO for failure in incident.failures)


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
    is_single_node = job.current is None or len(job.current.assignments) == 1
    # A single node interrupts no other, so its losses stay unlimited. A Kubernetes pod's do not, because it may be
    # killed for a sudden need of memory at the same point of each attempt, and would then restart forever.
    is_pod = job.policy >= Policy.V8 and job.spec is not None and WORKLOAD in job.spec.placement.labels
    if verdict.fault is not FaultClass.NODE or (is_single_node and not is_pod) or not lost_again:
        return verdict
    because = f"{', '.join(lost_again)} was already lost and rejoined earlier in this launch"
    return replace(verdict, fault=FaultClass.MEMBERSHIP, because=(*verdict.because, because))


def _reclassify(job: Job, verdict: Verdict, lost_nodes: Sequence[str], failures: Sequence[Failure]) -> Verdict:
    """Refine a verdict with what the job knows beyond the failures, such as its history and its nodes' health.

    Each `attribute_to_*` returns the verdict unchanged unless its cause applies. An older policy lacks the later
    causes. A *refusal* is an end that zrun's own code in a rank has chosen, and *growth* is a leak.
    """
    if job.policy >= Policy.V5:
        verdict = attribute_to_refusal(verdict)
    if job.policy >= Policy.V6 and job.spec is not None:
        rule = first_match(job.spec.restart.rules, verdict)
        if rule is None or rule.do != "restart":  # the user may declare a status to be a fault
            verdict = attribute_to_exit(verdict, job.spec)
        verdict = attribute_to_outage(job, verdict, has_lost_node=bool(lost_nodes))
    verdict = attribute_to_container_oom(job, verdict, lost_nodes)
    verdict = attribute_to_growth(_reclassify_flapping(job, verdict, lost_nodes))
    return attribute_to_hardware(verdict, failures, unhealthy_members(job)) if job.policy >= Policy.V2 else verdict


def _ran_before(job: Job) -> bool:
    return any(attempt.started_at is not None for attempt in job.attempts)


def _parse_failure(fields: dict[str, Any]) -> Failure | None:
    try:
        return Failure.from_dict(fields)
    except (KeyError, ValueError, TypeError):
        return None  # from an agent of another version; its report still says FAILED


def _confirm_incident(context: EventContext, failures: Sequence[Failure], lost_node: str, summary: str) -> Incident:
    """Open an incident for a certain fault, or turn the suspicion into one. `summary` is the fallback headline."""
    incident = _current_incident(context.job)
    suspicion = incident.suspected if incident is not None else None
    if incident is not None and incident.suspicion:
        incident.stood_s = context.now - incident.opened_at

    lost_nodes = [lost_node] if lost_node else []
    verdict = find_root_cause(failures, suspicion, lost_nodes, ran_before=_ran_before(context.job))
    verdict = _reclassify(context.job, verdict, lost_nodes, failures)
    verdict = attribute_to_paths(verdict, failures, suspicion, None)
    has_cause = verdict.failure is not None or verdict.fault is FaultClass.OOM
    headline = summary if summary and not has_cause else _headline(context.job, verdict)

    if incident is None:
        incident = context.open_incident(verdict.fault, headline)
    incident.suspicion = False
    incident.fault = verdict.fault
    incident.headline = headline
    incident.verdict = verdict
    incident.failures = list(failures)
    incident.lost_nodes = lost_nodes
    context.update_incident(incident)
    return incident


def _current_incident(job: Job) -> Incident | None:
    incident = job.open_incident
    return incident if incident is not None and incident.attempt == job.attempt else None


def _add_evidence(context: EventContext, node: str, failures: list[Failure]) -> None:
    """Replace the failures of `node` in the incident with its newest list, and reconsider the verdict."""
    incident = _current_incident(context.job)
    if incident is None or incident.suspicion or incident.decision:
        return  # failures after the decision result from the cleanup
    others = [failure for failure in incident.failures if failure.node != node]
    incident.failures = sorted(others + failures, key=lambda failure: (failure.at, failure.rank))
    update_verdict(context)
    _settle_sooner(context, incident)


def _handle_fault_during_stop(context: EventContext, failures: list[Failure]) -> None:
    if _current_incident(context.job) is None:
        _confirm_incident(context, failures, lost_node="", summary="")
    else:
        _add_evidence(context, failures[0].node, failures)
    force_stop(context)


def force_stop(context: EventContext, why: str = "a fault interrupted the stop") -> None:
    """Kill the remaining workers, because a graceful stop has timed out or they can no longer reach a common step."""
    request = context.job.pending_stop
    if request is not None and request.how is not End.KILL:
        context.job.pending_stop = request.as_kill()
        context.set_reason(f"{request.why}; {why}, killing the remaining workers")


def _add_lost_node(context: EventContext, node: Member) -> None:
    """Add a lost node to the incident, since it may explain the secondary failures."""
    incident = _current_incident(context.job)
    if incident is not None and not incident.suspicion and node.name not in incident.lost_nodes:
        incident.lost_nodes.append(node.name)
        update_verdict(context)


def _adopt(current: AttemptRecord, node: Member) -> None:
    """Assign the node's part of the attempt to its new agent."""
    current.assignments = tuple(
        replace(assignment, boot=node.boot) if assignment.node == node.name else assignment
        for assignment in current.assignments
    )


def _close_false_alarm(context: EventContext, event: Suspected) -> None:
    job = context.job
    pause = event.blind_s  # how long the ranks had shown no progress
    if event.kind != "slow":  # a slow rank never paused
        job.pauses += 1
        job.longest_pause_s = max(job.longest_pause_s, pause)
    context.cancel_timers(PATIENCE, BUSY)
    context.close_incident(f"false alarm: it made progress again after {pause:.1f} s")
    context.set_reason(f"attempt {job.attempt} made progress again after {pause:.1f} s")


def _has_reported_evidence(job: Job, incident: Incident, node: Member) -> bool:
    """Return whether no more is expected from the node: its stacks after a suspected hang, and else its failures."""
    if is_lost(job, node) or (node.doing is Doing.IDLE and is_down(job, node)):
        return True
    if incident.suspected is not None:
        return node.collected >= incident.number  # the newest incident for which it has written its evidence
    # The node's state has arrived, but its list of failures has not yet.
    if node.doing is Doing.FAILED and not any(failure.node == node.name for failure in incident.failures):
        return False
    return node.settled
