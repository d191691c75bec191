"""Decides when a job's next attempt starts, and on which nodes. running.py follows the attempt from there.

machine.py calls `try_to_start` while the job waits. That creates the attempt once nothing holds it back.

A *launch* begins when the user submits or resumes the job, and its attempts are those after `job.launched_after`.
`spec.torchrun` is set if the job was given as a torchrun command line.
"""

from typing import Final

from zrun.core.states import DIFFERENT_PATHS, REQUESTED, FaultClass, ReasonCode, name_fault
from zrun.decisions.job import persist
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership import relocation
from zrun.decisions.job.membership.addresses import choose_addresses, move_first_node
from zrun.decisions.job.membership.exclusion import READMIT, schedule_readmission
from zrun.decisions.job.membership.node_faults import NODE_CHECK, START_CHECK, request_start_check
from zrun.decisions.job.membership.nodes import all_members_satisfy, describe_active_nodes, describe_stray_nodes
from zrun.decisions.job.membership.placement import MAX_NAMED_NODES, Readiness, choose_nodes, count_ranks
from zrun.decisions.job.membership.silence import RECONNECT
from zrun.decisions.job.membership.size import describe_requirement, narrow_range
from zrun.decisions.job.recovery.late_errors import find_late_error
from zrun.decisions.job.recovery.requests import find_requested_attempt
from zrun.decisions.job.recovery.saved_work import describe_final_save, describe_saves
from zrun.decisions.job.state import AttemptRecord, Conclusion, Incident, Job, Member, NodeAssignment
from zrun.decisions.transitions import Stage

GATHER: Final = "gather"
"""The timer of the brief wait for more nodes than the minimum; see `wait_for_more_nodes`."""
SHORTAGE: Final = "shortage"
"""The timer for `placement.wait`, after which a job that lacks nodes ends as preempted."""
BACKOFF = "backoff"
"""The timer for the delay before a restart."""


def try_to_start(context: EventContext) -> None:
    """In WAITING or RETRYING, start the next attempt or report what it is waiting for."""
    job = context.job
    if relocation.hold_back_start(context):
        return
    if any(timer in job.timers for timer in (BACKOFF, NODE_CHECK, START_CHECK)):
        return  # the delay before a restart, or a health check of the nodes, is not over yet

    readiness = _find_readiness(context)
    # Attempts must not overlap. Wait for the nodes that report running workers, and then for those of the last
    # attempt that may still have some. That attempt is `down` once none can.
    busy_nodes = describe_stray_nodes(job) if readiness.strays else []
    if not busy_nodes and job.latest_attempt is not None and not job.latest_attempt.down:
        busy_nodes = describe_active_nodes(job)
    if busy_nodes:
        reason = f"waiting for the workers of attempt {job.attempt} to exit: {', '.join(busy_nodes)}"
        context.set_reason(reason, ReasonCode.AWAITING_OLD_RANKS)
        return

    previous_nodes = job.latest_attempt.nodes if job.latest_attempt is not None else ()
    size = readiness.attempt_size
    if not size:
        # Waiting is pointless if every node has announced its end, as when the whole allocation is preempted.
        if job.stage is Stage.RETRYING and job.relocation is None and _are_all_leaving(job):
            _end_as_preempted(context, previous_nodes)
        else:
            _wait_for_missing_nodes(context, readiness)
        return

    if wait_for_more_nodes(context, size):
        if size > MAX_NAMED_NODES:
            chosen = f"on {size} of up to {readiness.spec.nodes_max} nodes"
        else:
            chosen = choose_nodes(job.nodes.values(), readiness.spec, previous_nodes, job.spares).reason
        context.set_reason(f"{chosen}: more may join within {context.spec.placement.gather_s:g} s")
        return

    placement = choose_nodes(job.nodes.values(), readiness.spec, previous_nodes, job.spares)
    # If the job asks for a node check before its start, this begins the check, and a later call starts the attempt.
    if not request_start_check(context, placement.nodes):
        _start_attempt(context, placement.nodes, placement.reason)


def _find_readiness(context: EventContext) -> Readiness:
    # The range of nodes narrows to a single size if the job's saved work loads only at that size.
    spec = narrow_range(context.job, context.spec)
    if context.readiness is None or context.readiness.spec != spec:
        context.readiness = Readiness(context.job.nodes.values(), spec)
    return context.readiness


def _are_all_leaving(job: Job) -> bool:
    return all_members_satisfy(job, "leaving", lambda member: member.leaving_in_s is not None)


def _end_as_preempted(context: EventContext, leaving_nodes: tuple[str, ...]) -> None:
    """End a job that cannot restart, because all its nodes have announced that they are leaving."""
    job = context.job
    leaving = f"all nodes of the job are leaving ({', '.join(leaving_nodes)})"
    saves = describe_saves(job)
    if job.latest_attempt is not None and job.latest_attempt.outcome == "stopped":
        saves = describe_final_save(job, job.latest_attempt)
    conclusion = Conclusion(Stage.PREEMPTED, leaving, saves)
    persist.end_job_after_persisting(context, conclusion)


def _wait_for_missing_nodes(context: EventContext, readiness: Readiness) -> None:
    """Report that the job has too few nodes, and set the SHORTAGE timer if the wait for them is limited."""
    job = context.job
    persist.write_while_waiting(context)
    schedule_readmission(context, readiness)

    wait_s = context.spec.placement.wait_s
    # A node that the job has excluded as suspect is taken back at the READMIT timer. Under srun, the wait for
    # missing nodes would expire sooner and end the job, so it does not begin before then.
    readmitting = READMIT in job.timers and context.spec.torchrun is not None
    # Normally only a restart's wait is limited. But if the saved work loads only on a certain number of nodes, a
    # scheduler may have resumed the job on fewer, and that wait must end too.
    size_requirement = describe_requirement(job)
    may_expire = job.stage is Stage.RETRYING or bool(size_requirement)
    if wait_s is not None and may_expire and SHORTAGE not in job.timers and not readmitting:
        context.set_timer(SHORTAGE, wait_s)
    if job.shared:
        clauses = [readiness.describe_queueing(job.waits), size_requirement]
    else:
        clauses = [readiness.describe_shortage(), size_requirement, job.waits]
    context.set_reason("; ".join(filter(None, clauses)))


def wait_for_more_nodes(context: EventContext, node_count: int) -> bool:
    """Return whether to wait for more than `node_count` nodes, although these would be enough to start.

    Agents that start together join at different times, and an elastic job would have to restart to grow. So a launch's
    first attempt waits briefly, but a restart does not.
    """
    job = context.job
    # The user may launch an interrupted job again. That looks like a restart, but its agents are joining anew, so it
    # waits too while some nodes of the old attempt have not reported.
    is_relaunch = job.latest_attempt is not None and bool(job.latest_attempt.missing_since_launch)
    is_restart = job.attempt > job.launched_after and not is_relaunch
    if node_count >= context.spec.nodes_max or is_restart:
        context.cancel_timers(GATHER)
        job.gather_until = None
        return False

    if job.gather_until is None:
        job.gather_until = context.now + context.spec.placement.gather_s
        context.set_timer_at(GATHER, job.gather_until)
    return context.now < job.gather_until


def _start_attempt(context: EventContext, nodes: tuple[str, ...], reason: str) -> None:
    job = context.job
    incident = job.open_incident
    torchrun_form = context.spec.torchrun
    # The restart is not counted if zrun had ended the attempt on purpose, or is waiting for an outage to end.
    is_free = incident is not None and (incident.fault is FaultClass.REFUSAL or incident.waited)
    if job.attempts and not is_free:
        job.restarts += 1
    # The run may have made attempts in a directory that is gone. Its checkpoints bear their numbers, so count on.
    if not job.attempts and torchrun_form is not None:
        job.launched_after = torchrun_form.earlier_attempts
    number = (job.attempt or job.launched_after) + 1

    cause = "" if number == 1 else _describe_cause(job)
    requested_attempt = find_requested_attempt(job, number)
    record = AttemptRecord(
        number=number,
        assignments=_assign_nodes(context, nodes),
        cause=cause,
        ordered_at=context.now,
        best_before=job.best_step,
        follows_incident=incident is not None,
        quarantined=tuple(job.quarantined),
        rollback_step=job.rollback_step,
        # The setup commands are skipped only where the same start of the agent (`boot`) has run them.
        setup_done=frozenset(name for name in nodes if job.setup_done.get(name) == job.nodes[name].boot),
        resume=job.resume,
        fresh=job.fresh,
        committed=max((checkpoint.step for checkpoint in job.checkpoints if checkpoint.tier == "disk"), default=None),
        saves_before=job.save,
        warm=_use_standbys(context, len(nodes)),
        requested_attempt=requested_attempt,
        is_launch_unasked=job.is_launch_unasked and requested_attempt == number,
        late_error=None if requested_attempt == number else find_late_error(job),
    )

    move_remark = relocation.describe_start(job, nodes)
    job.attempts.append(record)
    job.pending_stop = job.gather_until = None
    context.cancel_timers(RECONNECT, READMIT, GATHER, SHORTAGE)

    if cause == REQUESTED:
        after = ", as requested"
    elif cause:
        after = f" after {cause}"
    else:
        after = ""
    context.transition(Stage.STARTING, "; ".join(filter(None, [f"attempt {number} {reason}{after}", move_remark])))
    context.record("attempt-ordered", attempt=number, nodes=list(nodes), cause=cause)


def _describe_cause(job: Job) -> str:
    """Say why the job needs another attempt, as in "incident 3: hang"."""
    incident = job.open_incident
    if incident is not None:
        return f"incident {incident.number}: {_name_cause(incident)}"
    if job.pending_stop is not None:
        return job.pending_stop.why
    return REQUESTED


def _name_cause(incident: Incident) -> str:
    """Name the cause of a restart. It is not called a crash if the ranks have run different code."""
    has_paths = incident.verdict is not None and bool(incident.verdict.paths)
    if has_paths and incident.fault is FaultClass.CRASH:
        return DIFFERENT_PATHS
    return name_fault(incident.fault)


def _use_standbys(context: EventContext, node_count: int) -> bool:
    """Return whether all nodes start from standbys. After an attempt that failed to start, torchrun is used."""
    previous = context.job.latest_attempt
    has_previous_started = previous is not None and previous.started_at is not None
    return node_count > 1 and context.spec.wants_standbys and has_previous_started


def _assign_nodes(context: EventContext, nodes: tuple[str, ...]) -> tuple[NodeAssignment, ...]:
    """Give each node its node rank, its address and its number of ranks."""
    job = context.job
    addresses = choose_addresses([job.nodes[name] for name in nodes], context.spec.placement.interface)
    # The first node is addressed on the network that the other nodes use.
    if context.spec.torchrun is not None and context.spec.placement.interface == "auto":
        addresses = move_first_node(job.nodes[nodes[0]], addresses)

    ranks_per_node = [count_ranks(job.nodes[name], context.spec) for name in nodes]
    if set(ranks_per_node) == {context.spec.nproc_per_node}:
        # Zero stands for the job's own number of ranks.
        ranks_per_node = [0] * len(nodes)
    return tuple(
        _assign(job.nodes[name], node_rank, addresses[name], ranks_per_node[node_rank])
        for node_rank, name in enumerate(nodes)
    )


def _assign(node: Member, node_rank: int, address: str, nproc: int) -> NodeAssignment:
    return NodeAssignment(
        node=node.name,
        boot=node.boot,
        node_rank=node_rank,
        address=address,
        peer_port=node.peer_port,
        devices=node.devices,
        nproc=nproc,
        host=node.host,
    )
