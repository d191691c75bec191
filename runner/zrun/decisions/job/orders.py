"""Derives each node's desired state, or *order*, from the job. No other part of the machine creates one.

After every event, the desired state is compared with the one last sent to the node, and sent if it differs.

The field that is set in a `JobOrder` says what the node should do:

    run        run the attempt, by this launch plan
    ending     end its ranks in this way
    persist    write its snapshot to disk
    spare      keep standbys ready, to replace a node that may be lost
    release    leave the job, which is over
    (none)     stay idle

Beside these, `collect` names an incident whose evidence is wanted, `save` counts the requests for a save, and `common`
proposes the step of a stop or save.
"""

from typing import Final, TypeAlias

from msgspec.structs import replace

from zrun.core.diagnosis.risks import DAMAGING_RESTART
from zrun.core.states import FaultClass
from zrun.decisions.actions import SendDesiredState
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.launch_plan import build_launch_plan, build_spare_plan
from zrun.decisions.job.membership.node_faults import nodes_under_start_check
from zrun.decisions.job.membership.nodes import is_member
from zrun.decisions.job.persist import is_writer, should_write_early
from zrun.decisions.job.recovery.late_errors import is_stopped_undecided
from zrun.decisions.job.state import AttemptRecord, Incident, Job, Member, NodeAssignment
from zrun.decisions.transitions import ACTIVE_STAGES, TRAINING, Stage
from zrun.spec.job import STOP_GRACE_S
from zrun.wire.blocks import NO_BLOCKS, BlockStatus
from zrun.wire.order import End, Ending, JobOrder
from zrun.wire.report import Doing

DesiredStateKey: TypeAlias = tuple[object, ...]

KILL_S: Final = 2.0
"""The time allowed for killing the workers."""
TORCHRUN_GRACE_S: Final = 30.0
"""The time that torchrun leaves between SIGTERM and SIGKILL after a crash."""


def send_desired_states(
    context: EventContext, reporting_node: str = "", previous_key: DesiredStateKey | None = None
) -> DesiredStateKey:
    """Send the desired states that have changed, and return the job's `desired_state_key`.

    If the event is a report, `reporting_node` has sent it. That node gets its order again if it is not following it.

    While the key equals `previous_key`, only the reporting node is checked. Otherwise a round of reports would take
    time quadratic in the number of nodes.
    """
    job = context.job
    key = desired_state_key(context.job)
    if key != previous_key:
        nodes_to_check = list(job.nodes.values())
    elif reporting_node:
        nodes_to_check = [job.nodes[reporting_node]]
    else:
        nodes_to_check = []

    for node in nodes_to_check:
        order = derive_desired_state(job, node)
        if order is None:
            continue
        last_order = _last_order(node)
        has_changed = last_order is None or _differs(last_order, order)
        if has_changed or (node.name == reporting_node and disagrees(node, order)):
            order = replace(order, because=context.number)  # the number of the event that has caused the order
            node.order = order
            node.order_boot = node.boot
            context.actions.append(SendDesiredState(node.name, node.boot, order, context.number))
    return key


def _last_order(node: Member) -> JobOrder | None:
    """Return the order last sent to the node, unless its agent has restarted since. `boot` is the id of a start."""
    return node.order if node.order_boot == node.boot else None


def disagrees(node: Member, order: JobOrder) -> bool:
    """Return whether the node is neither in the desired state nor moving toward it."""
    # The node has reported what it is `doing`, and the newest attempt whose order it has `seen`.
    if order.run is not None:
        return node.seen < order.run.attempt
    if order.release:
        return node.doing is not Doing.IDLE
    if order.ending is not None:
        return node.seen < order.attempt or node.doing not in {Doing.IDLE, Doing.FINISHED, Doing.STOPPING}
    return node.doing is not Doing.IDLE


def desired_state_key(job: Job) -> DesiredStateKey:
    """Return everything that a node's desired state depends on, apart from the node itself."""
    current = job.latest_attempt
    attempt_fields = current and (
        current.number,
        current.assignments,
        current.cause,
        current.resume,
        current.fresh,
        current.quarantined,
        current.setup_done,
        current.warm,
        current.master_port,
        current.common,
    )

    requests = (
        job.save,
        job.persist_requests,
        should_write_early(job),
        job.spent.sync_steps,
        _incident_to_collect(job),
        _normalize_ending(_ending(job)),
        _blocks(job),
        _is_to_be_undone(job),
        is_stopped_undecided(job),
        _standby_nodes(job),
        nodes_under_start_check(job),
        job.is_handing_over,
    )
    return attempt_fields, job.spec, job.has_ended, job.stage, job.attempt, *requests


# --- deriving one node's order


def derive_desired_state(job: Job, node: Member) -> JobOrder | None:
    """Return the node's desired state, or None if it needs none."""
    order = _derive_work(job, node)
    is_job_stopping = job.stage in {Stage.STOPPING, Stage.PERSISTING}
    # A node that is about to shut down is asked to stay, because it may still have to write its snapshot (persist.py).
    stay = is_job_stopping and node.leaving_in_s is not None
    hand_over = job.is_handing_over and is_member(job, node.name)
    if order is None or (order.stay, order.hand_over) == (stay, hand_over):
        return order
    return replace(order, stay=stay, hand_over=hand_over)


def _derive_work(job: Job, node: Member) -> JobOrder | None:
    """Return what the node should do: run the attempt, end it, write a snapshot, stay idle or leave the job."""
    current = job.latest_attempt
    # The nodes may be checked before the first attempt. For that, an agent needs the job's environment, which comes
    # with any order. So it gets an order to stay idle.
    if node.name in nodes_under_start_check(job):
        return JobOrder(attempt=job.attempt, why=job.reason)
    if current is None:
        return _order_before_first_attempt(job, node)
    if not node.boot:  # there is no agent to send an order to
        return None
    if job.has_ended:
        return _release_order(job, current, node)
    if is_writer(job, node):  # it was chosen to write its snapshot to disk
        return JobOrder(attempt=current.number, persist=job.persist_requests, why=job.reason)

    assignment = current.assignment_of(node.name)
    if assignment is None or job.stage not in ACTIVE_STAGES:
        return _idle_order(job, node)
    # In SETTLING, a fault is still being examined, so the remaining ranks are not ended yet.
    if job.stage in TRAINING or job.stage is Stage.SETTLING:
        return _running_order(job, current, assignment, node)
    ending = _ending(job)
    return JobOrder(
        ending=ending,
        attempt=current.number,
        collect=_incident_to_collect(job),
        why=ending.why,
        common=current.common,
        persist_early=should_write_early(job),
        blocks=_blocks(job),
        undo=_is_to_be_undone(job),
        undo_unless_resumed=is_stopped_undecided(job),
    )


def _order_before_first_attempt(job: Job, node: Member) -> JobOrder | None:
    """Return None, unless the node has something to undo."""
    # The job has ended already, but the nodes that were checked have an order to withdraw.
    if job.has_ended and job.start_check is not None and node.name in job.start_check.nodes:
        return JobOrder(release=True, why=job.reason)
    # This job has begun no attempt, so one that the node's agent reports is left over from a lost journal.
    if node.boot and node.attempt and not job.has_ended:
        return _idle_order(job, node)
    return None


def _release_order(job: Job, current: AttemptRecord, node: Member) -> JobOrder | None:
    """Return the order to leave a job that is over, or None if the node never took part in it."""
    was_involved = node.order is not None or node.attempt > 0
    if not was_involved:
        return None
    # The flag tells a node to delete its `disposable` checkpoints, which only a restart would have needed, and to spare
    # what the script has left running.
    succeeded = job.stage is Stage.SUCCEEDED
    return JobOrder(
        attempt=current.number, release=True, why=job.reason, succeeded=succeeded, undo=_is_to_be_undone(job)
    )


def _running_order(job: Job, current: AttemptRecord, assignment: NodeAssignment, node: Member) -> JobOrder:
    if node.boot != assignment.boot:
        # The ranks have ended with the previous agent, and new ones could not join the others. So the node stays idle.
        return JobOrder(
            attempt=current.number,
            collect=_incident_to_collect(job),
            why="the agent restarted after this attempt began",
        )
    return JobOrder(
        run=build_launch_plan(job, current, assignment),
        attempt=current.number,
        collect=_incident_to_collect(job),
        save=job.save,
        why=f"attempt {current.number}",
        common=current.common,
    )


def _idle_order(job: Job, node: Member) -> JobOrder | None:
    """Return the order for a node without work: kill what is left of an old attempt, stand by, or do nothing."""
    last_order = _last_order(node)
    has_leftover_ranks = node.doing not in {Doing.IDLE, Doing.FINISHED} and node.attempt > 0
    if has_leftover_ranks:
        if last_order is not None and last_order.ending is not None and last_order.attempt == node.attempt:
            return last_order  # it has been told to end them already
        why = f"attempt {node.attempt} is over"
        return JobOrder(ending=Ending(End.KILL, KILL_S, why), attempt=node.attempt, why=why)

    if node.name in _standby_nodes(job):
        return JobOrder(attempt=job.attempt, spare=build_spare_plan(job, node), why="standing by as a spare")
    # No order, an ending and a release all leave the node idle already. Any other order must be replaced.
    if last_order is None or last_order.ending is not None or last_order.release:
        return last_order
    return JobOrder(attempt=job.attempt, why=job.reason)


def _standby_nodes(job: Job) -> tuple[str, ...]:
    """Return the spares that run standby workers: only after the job's first steps, and not on another job's node."""
    if not job.spares or job.spec is None or not job.spec.wants_standbys:
        return ()
    has_job_started = any(attempt.started_at is not None for attempt in job.attempts)
    return tuple(name for name in job.spares if has_job_started and not job.nodes[name].gone)


def _ending(job: Job) -> Ending:
    """Return how the ranks end: as a stop requests, as under torchrun if zrun only observes, or else by a kill."""
    incident = job.open_incident
    if (stop := job.pending_stop) is not None:
        # If a signal or a preemption has caused the stop, the script's own handler gets the signal after the save.
        is_preempted = stop.what == "preempt" or (incident is not None and incident.fault is FaultClass.PREEMPTION)
        names_signal = stop.signal != "TERM"  # TERM is the default, so it does not show that a signal came
        signalled = stop.how is End.SAVE and (is_preempted or names_signal)
        return Ending(
            stop.how,
            stop.within_s,
            stop.why,
            keep=stop.what == "restart" and incident is not None and incident.ended_on_request,
            signal=stop.signal,
            signalled=signalled,
            hold_s=stop.hold_s,
            save_s=stop.save_s,
            spares_work=stop.spares_work,
        )

    if incident is None:
        return Ending(End.KILL, KILL_S, job.reason)
    blamed = _blamed_ranks(incident)
    if job.spec is not None and job.spec.observe:
        grace_s = TORCHRUN_GRACE_S if job.spec.stop_grace_s == STOP_GRACE_S else job.spec.stop_grace_s
        return Ending(End.TERM, grace_s, incident.headline, blamed=blamed)
    # With `keep`, the ranks may first finish a snapshot, because another attempt may follow the fault.
    return Ending(End.KILL, KILL_S, incident.headline, keep=True, blamed=blamed)


def _blamed_ranks(incident: Incident) -> tuple[int, ...]:
    """Return the ranks whose own failure is the incident's headline, and not just a symptom of what that names."""
    verdict = incident.verdict
    if verdict is None or incident.awaits_cause or verdict.paths or verdict.fault is FaultClass.HARDWARE:
        return ()
    return verdict.alike


def _blocks(job: Job) -> BlockStatus | None:
    """Return the status of the script's cleanup on all nodes, if there is one that they may wait for."""
    is_immediate = job.pending_stop is not None and job.pending_stop.by_force
    if job.latest_attempt is None or is_immediate:
        return None
    status = job.latest_attempt.blocks
    return None if status == NO_BLOCKS else status


def _is_to_be_undone(job: Job) -> bool:
    """Return whether zrun has ended the latest attempt for the damage that it would do."""
    risk = None if job.latest_attempt is None else job.latest_attempt.fatal_risk
    return risk is not None and risk.code in DAMAGING_RESTART


def _incident_to_collect(job: Job) -> int:
    """Return the number of this attempt's open incident, for which nodes collect evidence, or 0."""
    incident = job.open_incident
    return incident.number if incident is not None and incident.attempt == job.attempt else 0


# --- comparing orders


def _differs(old: JobOrder, new: JobOrder) -> bool:
    """Compare desired states, ignoring explanations (`why`, `because`) and how the state is reached (`keep`)."""
    return _normalize(old) != _normalize(new)


def _normalize(order: JobOrder) -> JobOrder:
    return replace(order, ending=order.ending and _normalize_ending(order.ending), why="", because=0)


def _normalize_ending(ending: Ending) -> Ending:
    return Ending(
        ending.how, ending.within_s, "", hold_s=ending.hold_s, save_s=ending.save_s, spares_work=ending.spares_work
    )
