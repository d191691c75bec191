"""Starts an attempt and tracks its setup, first step and successful completion.

machine.py calls these functions in the course of an attempt:

1. `try_to_start` chooses the nodes, and creates the attempt once nothing holds it back.
2. `track_setup` follows the job's setup commands on the nodes.
3. `handle_attempt_started` records where the ranks have resumed. Only now is it known how much time and how many steps
   the previous fault has cost, so that fault's incident is closed here.
4. `finish_if_done` ends the job once all nodes have finished.

A *launch* begins when the user submits or resumes the job, and its attempts are those after `job.launched_after`.
`spec.torchrun` is set if the job was given as a torchrun command line. A test such as `job.policy >= Policy.V7` is true
for every new job: its other branch only lets the journal of an older release replay unchanged.
"""

from functools import partial
from typing import Final

from zrun.core.batches.batch_id import any_batch_at
from zrun.core.diagnosis.risks import describe_checks
from zrun.core.states import DIFFERENT_PATHS, REQUESTED, FaultClass, name_fault
from zrun.decisions.events import (
    AttemptStarted,
    CheckpointsPruned,
    Suspended,
)
from zrun.decisions.job import persist
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.membership.addresses import choose_addresses, move_first_node
from zrun.decisions.job.membership.exclusion import READMIT, schedule_readmission
from zrun.decisions.job.membership.node_faults import NODE_CHECK, START_CHECK, request_start_check
from zrun.decisions.job.membership.nodes import (
    all_members,
    describe_active_nodes,
    describe_stray_nodes,
    is_member,
    members,
)
from zrun.decisions.job.membership.placement import choose_nodes, count_ranks
from zrun.decisions.job.membership.silence import RECONNECT
from zrun.decisions.job.membership.size import describe_requirement, narrow_range
from zrun.decisions.job.progress import adopt_checkpoint, handle_pruned, record_progress, record_step
from zrun.decisions.job.recovery.saved_work import describe_final_save, describe_saves
from zrun.decisions.job.state import AttemptRecord, Conclusion, Incident, Job, Member, NodeAssignment
from zrun.decisions.policy import Policy
from zrun.decisions.transitions import TRAINING, Stage
from zrun.wire.report import Doing

GATHER: Final = "gather"
"""The timer of the brief wait for more nodes than the minimum; see `wait_for_more_nodes`."""
SHORTAGE: Final = "shortage"
"""The timer for `placement.wait`, after which a job that lacks nodes ends as preempted."""
BACKOFF = "backoff"
"""The timer for the delay before a restart."""
_IN_MEMORY = {"memory": " from memory", "peer": " from the memory of other nodes"}
"""Message suffixes for a resume from a snapshot, by where that was kept."""


def try_to_start(context: EventContext) -> None:
    """In WAITING or RETRYING, start the next attempt or report what it is waiting for."""
    job = context.job
    if any(timer in job.timers for timer in (BACKOFF, NODE_CHECK, START_CHECK)):
        return

    # Attempts must not overlap. Wait for the nodes that report running workers, and then for those of the last
    # attempt that may still have some. That attempt is `down` once none can.
    busy_nodes = describe_stray_nodes(job)
    if not busy_nodes and job.current is not None and not job.current.down:
        busy_nodes = describe_active_nodes(job)
    if busy_nodes:
        context.set_reason(f"waiting for the workers of attempt {job.attempt} to exit: {', '.join(busy_nodes)}")
        return

    previous_nodes = job.current.nodes if job.current is not None else ()
    # The range of nodes narrows to a single size if the job's saved work loads only at that size.
    placement = choose_nodes(job.nodes.values(), narrow_range(job, context.spec), previous_nodes, job.spares)
    if not placement.nodes:
        if job.stage is Stage.RETRYING and all(member.leaving_in_s is not None for member in members(job)):
            _end_as_preempted(context, previous_nodes)
        else:
            _wait_for_missing_nodes(context, placement.reason)
        return

    if wait_for_more_nodes(context, len(placement.nodes)):
        context.set_reason(f"{placement.reason}: more may join within {context.spec.placement.gather_s:g} s")
        return
    # If the job asks for a node check before its start, this begins the check, and a later call starts the attempt.
    if not request_start_check(context, placement.nodes):
        _start_attempt(context, placement.nodes, placement.reason)


def _end_as_preempted(context: EventContext, leaving_nodes: tuple[str, ...]) -> None:
    """End a job that cannot restart, because all its nodes have announced that they are leaving."""
    job = context.job
    leaving = f"all nodes of the job are leaving ({', '.join(leaving_nodes)})"
    saves = describe_saves(job)
    if job.policy >= Policy.V8 and job.current is not None and job.current.outcome == "stopped":
        saves = describe_final_save(job, job.current)
    conclusion = Conclusion(Stage.PREEMPTED, leaving, saves)
    # Before V8, the job ended here without writing its snapshot to disk.
    persist.conclude(context, conclusion, at_once=job.policy < Policy.V8)


def _wait_for_missing_nodes(context: EventContext, reason: str) -> None:
    """Report that the job has too few nodes, and set the SHORTAGE timer if the wait for them is limited."""
    job = context.job
    persist.write_while_waiting(context)
    schedule_readmission(context)

    wait_s = context.spec.placement.wait_s
    # A node that the job has excluded as suspect is taken back at the READMIT timer. Under srun, the wait for
    # missing nodes would expire sooner and end the job, so since V3 it does not begin before then.
    readmitting = READMIT in job.timers and context.spec.torchrun is not None and job.policy >= Policy.V3
    # Normally only a restart's wait is limited. But if the saved work loads only on a certain number of nodes, a
    # scheduler may have resumed the job on fewer, and that wait must end too.
    size_requirement = describe_requirement(job)
    may_expire = job.stage is Stage.RETRYING or bool(size_requirement)
    if wait_s is not None and may_expire and SHORTAGE not in job.timers and not readmitting:
        context.set_timer(SHORTAGE, wait_s)
    context.set_reason("; ".join(filter(None, [reason, size_requirement, job.waits])))


def wait_for_more_nodes(context: EventContext, node_count: int) -> bool:
    """Return whether to wait for more than `node_count` nodes, although these would be enough to start.

    Agents that start together join at different times, and an elastic job would have to restart to grow. So a launch's
    first attempt waits briefly, but a restart does not.
    """
    job = context.job
    # A launch that takes over an unfinished job waits too, while some nodes of the old attempt have not reported.
    is_relaunch = job.policy >= Policy.V7 and job.current is not None and bool(job.current.missing_since_launch)
    is_restart = job.attempt > job.launched_after and not is_relaunch
    if node_count >= context.spec.nodes_max or is_restart:
        context.cancel_timers(GATHER)
        job.gather_until = None
        return False

    if job.gather_until is None:
        job.gather_until = context.now + context.spec.placement.gather_s
        context.set_timer_at(GATHER, job.gather_until)
    return context.now < job.gather_until


def _name_cause(job: Job, incident: Incident) -> str:
    """Name the cause of a restart. Since V7, it is not called a crash if the ranks have run different code."""
    has_paths = incident.verdict is not None and bool(incident.verdict.paths)
    if has_paths and incident.fault is FaultClass.CRASH and job.policy >= Policy.V7:
        return DIFFERENT_PATHS
    return name_fault(incident.fault)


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

    if number == 1:
        cause = ""
    elif incident is not None:
        cause = f"incident {incident.number}: {_name_cause(job, incident)}"
    elif job.pending_stop is not None:
        cause = job.pending_stop.why
    else:
        cause = REQUESTED

    addresses = choose_addresses([job.nodes[name] for name in nodes], context.spec.placement.interface)
    # Since V3, the first node is addressed on the network that the other nodes use.
    if torchrun_form is not None and job.policy >= Policy.V3 and context.spec.placement.interface == "auto":
        addresses = move_first_node(job.nodes[nodes[0]], addresses)
    ranks_per_node = [count_ranks(job.nodes[name], context.spec) for name in nodes]
    if set(ranks_per_node) == {context.spec.nproc_per_node}:
        # Zero stands for the job's own number of ranks.
        ranks_per_node = [0] * len(nodes)

    record = AttemptRecord(
        number=number,
        assignments=tuple(
            _assign(job.nodes[name], rank, addresses[name], ranks_per_node[rank]) for rank, name in enumerate(nodes)
        ),
        cause=cause,
        ordered_at=context.now,
        best_before=job.best_step,
        quarantined=tuple(job.quarantined),
        rollback_step=job.rollback_step,
        # The setup commands are skipped only where the same start of the agent (`boot`) has run them.
        setup_done=frozenset(name for name in nodes if job.setup_done.get(name) == job.nodes[name].boot),
        resume=job.resume,
        fresh=job.fresh,
        committed=max((checkpoint.step for checkpoint in job.checkpoints if checkpoint.tier == "disk"), default=None),
        saves_before=job.save,
        warm=_use_standbys(context, len(nodes)),
    )

    job.attempts.append(record)
    job.pending_stop = job.gather_until = None
    context.cancel_timers(RECONNECT, READMIT, GATHER, SHORTAGE)

    if cause == REQUESTED:
        after = ", as requested"
    elif cause:
        after = f" after {cause}"
    else:
        after = ""
    context.transition(Stage.STARTING, f"attempt {number} {reason}{after}")
    context.record("attempt-ordered", attempt=number, nodes=list(nodes), cause=cause)


def _use_standbys(context: EventContext, nodes: int) -> bool:
    """Return whether all nodes start from standbys. After an attempt that failed to start, torchrun is used."""
    before = context.job.current
    return nodes > 1 and context.spec.wants_standbys and before is not None and before.started_at is not None


def _assign(node: Member, rank: int, address: str, nproc: int) -> NodeAssignment:
    return NodeAssignment(
        node=node.name,
        boot=node.boot,
        node_rank=rank,
        address=address,
        peer_port=node.peer_port,
        devices=node.devices,
        nproc=nproc,
        host=node.host,
    )


def track_setup(context: EventContext, node: Member) -> None:
    """Keep the job in SETUP while any node runs the setup commands."""
    job = context.job
    if job.current is None or node.attempt != job.attempt:
        return
    if node.doing in {Doing.STARTING, Doing.RUNNING, Doing.FINISHED} and job.stage in TRAINING:
        job.setup_done[node.name] = node.boot
    if job.stage is Stage.STARTING and node.doing is Doing.SETUP and is_member(job, node.name):
        names = ", ".join(member.name for member in members(job) if _is_in_setup(job, member))
        context.transition(Stage.SETUP, f"running setup commands on {names}")
    elif job.stage is Stage.SETUP and not any(_is_in_setup(job, member) for member in members(job)):
        context.transition(Stage.STARTING, f"attempt {job.attempt}: setup finished, starting workers")


def _is_in_setup(job: Job, node: Member) -> bool:
    return node.attempt == job.attempt and node.doing is Doing.SETUP


def handle_attempt_started(context: EventContext, event: AttemptStarted) -> None:
    """Move to RUNNING and close the previous incident, now that the attempt has started.

    The event may come again for the same attempt. A script with slow imports, for example, gets two:

    1. `first_step=0`: the ranks are alive, but show no steps. The job becomes RUNNING, and the incident is closed.
    2. `first_step=101, resumed_step=100`: they have resumed and taken a step after all. This is a *correction*, which
       rewrites the attempt's record and the cost of the closed incident.
    """
    job = context.job
    current = job.current
    if current is None or event.attempt != current.number:
        return

    # A repeated event matters only if it brings the first step or the resumed step, which the earlier one lacked.
    looked_stepless = current.first_step == 0 and event.first_step != 0
    is_resume_news = current.resumed_step is None and bool(event.resumed_step)
    is_correction = current.started_at is not None
    if is_correction and not (looked_stepless or is_resume_news):
        return

    current.started_at = context.now
    current.first_step = event.first_step
    current.last_step = max(current.last_step or 0, event.first_step)
    current.resumed_step = event.resumed_step
    current.resumed_from = event.resumed_from
    current.restore_s = event.restore_s
    current.first_step_s = event.first_step_s
    # The tier is where the state came from. An attempt that starts from the beginning has none.
    tier = event.resumed_tier if event.resumed_tier in _IN_MEMORY else "disk"
    current.resumed_tier = tier if tier in _IN_MEMORY or event.resumed_step else None
    current.resume_verified = event.verified
    weights = {} if event.verified is None else {"weights": event.verified}
    # Such as {"weights": True, "data": False}. A result that was recorded before this event takes precedence.
    current.resume_checks = weights | dict.fromkeys(event.agreed, True) | current.resume_checks
    current.skipped = list(event.skipped)

    _forget_skipped_checkpoints(context, current)
    _credit_previous_attempt(context, current)
    adopt_checkpoint(context, current)
    _record_cost_of_stop(context, current)
    for skipped in event.skipped:
        context.record("checkpoint-passed-over", attempt=current.number, **skipped)

    origin = _describe_origin(job, current, event, tier)
    if is_correction:
        _correct_cost(context, current, origin)
    if job.stage not in {Stage.STARTING, Stage.SETUP}:
        return
    record_recovery(context, origin)
    context.transition(Stage.RUNNING, f"attempt {current.number} {origin}")


def _describe_origin(job: Job, current: AttemptRecord, event: AttemptStarted, tier: str) -> str:
    """Say where the attempt has started, in words that follow "attempt 2", such as "resumed at step 100"."""
    if event.resumed_step:
        previous = job.attempts[-2] if len(job.attempts) > 1 else current
        is_clean = previous is not current and previous.outcome != "fault" and previous.reached == event.resumed_step
        checks = describe_checks(current.resume_checks, after_clean_stop=is_clean)
        return f"resumed at step {event.resumed_step}{_IN_MEMORY.get(tier, '')}{checks}"
    if not event.first_step and current.delegated:  # a rank has left its work to other processes
        return "is running; its steps are not watched"

    origin = f"began at step {event.first_step}" if event.first_step else "is running; no step seen yet"
    # The first step is one that zrun leaves out because of bad data.
    if any_batch_at(event.first_step) in current.quarantined:
        origin += " and skipped it"
    return origin


def _forget_skipped_checkpoints(context: EventContext, current: AttemptRecord) -> None:
    """A checkpoint that could not be resumed from no longer counts, unless this attempt has already replaced it."""
    job = context.job
    paths = {skipped.get("path") for skipped in current.skipped}
    job.checkpoints = [
        checkpoint
        for checkpoint in job.checkpoints
        if checkpoint.path not in paths or checkpoint.attempt >= current.number
    ]


def _credit_previous_attempt(context: EventContext, current: AttemptRecord) -> None:
    """Credit the previous attempt with a checkpoint that it saved while no coordinator was running.

    If this attempt resumes from step 200, and the journal knows only of step 150, the previous attempt has reached 200.
    This one then makes progress only beyond step 200, which `best_before` records.
    """
    earlier = [attempt for attempt in context.job.attempts if attempt.number < current.number]
    step = current.resumed_step or 0
    resumes_from_newest = current.resume == "auto" and current.rollback_step is None
    if earlier and resumes_from_newest and step > max(attempt.completed for attempt in earlier):
        record_step(earlier[-1], step)
        record_progress(context, step)
        current.best_before = max(current.best_before, step)


def record_recovery(context: EventContext, origin: str) -> None:
    """Close the incident that preceded the current attempt, and record its cost."""
    incident = context.job.open_incident
    current = context.job.current
    if incident is None or current is None or incident.attempt >= current.number:
        return
    _record_cost(context, incident, current)
    context.close_incident(f"attempt {current.number} {origin}")


def _record_cost(context: EventContext, incident: Incident, current: AttemptRecord) -> None:
    """Record the time that the recovery took, and the steps that must be repeated.

    Both stay unknown while a job that has trained before has shown no step yet. The steps also stay unknown if zrun has
    not seen where the failed attempt ended, or where this one has resumed.
    """
    failed_attempt = next(attempt for attempt in context.job.attempts if attempt.number == incident.attempt)
    if current.first_step == 0 and context.job.best_step:  # 0 means that it has started without showing a step
        return

    incident.recovered_s = context.now - incident.opened_at
    # Say attempt 1 fails after step 120, attempt 2 before its first step, and attempt 3 resumes from step 100. The 20
    # lost steps show only now, so they go to the incident of attempt 2, although attempt 1 has trained them.
    last_trained = next(
        (
            attempt
            for attempt in reversed(context.job.attempts)
            if attempt.number <= failed_attempt.number and attempt.first_step
        ),
        failed_attempt,
    )
    # If that attempt has ended without an incident, as in a clean stop, its steps do not count as lost.
    reached = max(failed_attempt.reached, last_trained.reached if last_trained.incident else 0)
    if failed_attempt.end_unseen or last_trained.end_unseen:
        return
    if current.resumed_step is not None:
        incident.steps_lost = max(0, reached - current.resumed_step)
    elif current.first_step is not None and not reached:
        incident.steps_lost = 0


def _record_cost_of_stop(context: EventContext, current: AttemptRecord) -> None:
    """An incident during a stop or preemption closes with the job, but only the resume shows the steps that it cost."""
    attempts = context.job.attempts
    ended = attempts[-2] if len(attempts) > 1 else current
    if ended.incident and ended.outcome != "fault" and current.resumed_step and current.rollback_step is None:
        incident = context.job.incidents[ended.incident - 1]
        incident.steps_lost = max(0, ended.reached - current.resumed_step)
        context.update_incident(incident)


def _correct_cost(context: EventContext, current: AttemptRecord, origin: str) -> None:
    """Correct an incident that was closed before the attempt's first step and resume point were known."""
    previous_faults = [
        incident
        for incident in context.job.incidents
        if incident.attempt == current.number - 1 and not incident.suspicion
    ]
    if previous_faults and current.cause.startswith("incident"):
        _record_cost(context, previous_faults[-1], current)
        previous_faults[-1].resolution = f"attempt {current.number} {origin}"
        context.update_incident(previous_faults[-1])
    if context.job.stage is Stage.RUNNING:
        context.set_reason(f"attempt {current.number} {origin}")
        # The time that the job has so far spent in RUNNING was really part of its start.
        context.attribute_time(Stage.STARTING)


def handle_suspension(context: EventContext, event: Suspended) -> None:
    """Enter or leave SUSPENDED. An external suspension of all ranks is never a hang."""
    job = context.job
    if event.attempt != job.attempt or job.current is None:
        return
    if event.stopped and job.stage in TRAINING and job.stage is not Stage.SUSPENDED:
        incident = job.open_incident
        if incident is not None and incident.attempt == job.attempt:
            context.close_incident("not a hang: all ranks were suspended externally")
        # These timers would end the attempt as hung.
        context.cancel_timers("patience", "busy")
        context.transition(Stage.SUSPENDED, "all ranks were suspended externally (by a scheduler or debugger)")
    elif not event.stopped and job.stage is Stage.SUSPENDED:
        began = job.current.started_at is not None
        if began:
            record_recovery(context, "is running again")
        context.transition(Stage.RUNNING if began else Stage.STARTING, f"attempt {job.attempt} is running again")


def finish_if_done(context: EventContext) -> None:
    """Move to SUCCEEDED once every node of the attempt has finished."""
    job = context.job
    current = job.current
    if current is None or job.stage not in TRAINING or not all_members(job, "done", partial(_has_finished, job)):
        return

    current.outcome = "finished"
    current.ended_at = context.now
    current.down = True
    record_recovery(context, "finished")
    # After a success, the nodes delete the checkpoints that zrun has kept only as a cache. Drop them from the list now.
    disposable_steps = [step for node in members(job) for step in node.disposable]
    handle_pruned(context, CheckpointsPruned(current.number, disposable_steps))

    only_resumed = current.resumed_step and current.completed <= current.resumed_step  # its training was already over
    last_step = current.resumed_step if only_resumed else current.last_step
    step = f" at step {last_step}" if last_step else ""
    warnings = [text for node in members(job) for text in node.warned]
    ended = "every rank's script ended with code 0" if warnings else "every rank ended by itself with code 0"
    context.finish(Stage.SUCCEEDED, "; ".join([f"{ended}{step}", *warnings, *_describe_failed_saves(job)]))


def _describe_failed_saves(job: Job) -> list[str]:
    """Describe this launch's failed saves, which matter even if the job succeeds."""
    failed = [failure for failure in job.save_failures if failure["attempt"] > job.launched_after]
    if not failed:
        return []
    newest = max((checkpoint.step for checkpoint in job.checkpoints), default=None)
    checkpoint = f"newest checkpoint is step {newest}" if newest is not None else "there is no checkpoint"
    many = "1 save" if len(failed) == 1 else f"{len(failed)} saves"
    return [f"{many} failed ({failed[-1]['error'][:200]}), {checkpoint}"]


def _has_finished(job: Job, node: Member) -> bool:
    return node.doing is Doing.FINISHED and node.attempt == job.attempt
