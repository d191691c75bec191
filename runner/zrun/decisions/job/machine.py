"""The job state machine, which makes every decision about one job.

Rules
-----
1. A job changes only in `JobMachine.handle(event, number, now)`, which returns actions for the caller to carry out.
2. Nothing here reads a clock, a file or a socket. Time is an argument, and the caller sends `TimerFired` at
   `deadline()`.
3. New and replayed events are handled identically, so replaying the journal rebuilds the job. The journal of an
   earlier release is replayed under today's rules too, and stored_facts.py corrects what that gets wrong.

Theory of operation
-------------------
A job runs as a series of attempts, each one launch of all workers. Its stage changes only along the table in
decisions/transitions.py. The main paths are:

    success    WAITING -> STARTING -> RUNNING -> SUCCEEDED
    fault      RUNNING -> SETTLING -> ENDING -> RETRYING -> STARTING, or ENDING -> FAILED
    restart    RUNNING -> RENEWING -> RETRYING -> STARTING
    stop       RUNNING -> STOPPING -> STOPPED or PREEMPTED, or RENEWING if a new launch comes first (relaunch.py)

Before any end but success, the job passes through PERSISTING if a snapshot is newer than every checkpoint (persist.py).

`handle` processes every event in the same five steps:

1. Apply the event. Its handler records the facts and may cause a transition, as a failed rank or a stop request does.
2. Fire all timers that are due, whatever the event was.
3. Take the transitions that depend on a condition, such as "all workers have exited", until the stage is stable. No
   handler needs to know whether its event was the last one missing.
4. Update the spare nodes and the negotiation of a common stop or save step (common_step.py).
5. Derive each node's desired state from the job and send what changed (orders.py). Agents receive states instead of
   commands, so a message can safely be repeated.

A fault opens an incident (recovery/faults.py). When one rank dies its peers fail too, and their reports may arrive
first, so SETTLING briefly collects evidence for the verdict (decisions/root_cause). ENDING kills the workers, and
recovery/restart_policy.py then chooses between another attempt and failure. The incident closes when the next attempt
is running or the job ends. A suspected hang also opens an incident, but the attempt continues until the hang is proved
or patience runs out.

Attempts must not overlap: the next starts only when every node of the previous one has reported its workers gone or has
been declared lost (membership/nodes.py).

An elastic job shrinks when placement finds fewer nodes for the next attempt. It grows right after a checkpoint, which
costs no restart budget because its progress has just been saved. It does neither if its saved work would not load at
the new size (membership/size.py).
"""

from collections import deque
from typing import Final

from zrun.core.ids import JobId
from zrun.core.states import ReasonCode
from zrun.decisions.actions import Action, PublishState
from zrun.decisions.events import (
    AttemptStarted,
    BadLossReported,
    CheckpointCommitted,
    CheckpointsPruned,
    Command,
    CoordinatorStarted,
    DurationOver,
    Event,
    FactsRestored,
    FilesSeen,
    FindingReported,
    JoinAllowed,
    LeasesExtended,
    NodeCleared,
    NodeDrained,
    NodeGone,
    NodeHeard,
    NodeJoined,
    NodesChecked,
    NodeSilent,
    NodeStruck,
    ProgressVerified,
    ProtectionReported,
    RankEnded,
    RiskReported,
    RollCalled,
    SaveFailed,
    ScriptSaved,
    SparesFailed,
    StragglersChanged,
    Submitted,
    Suspected,
    Suspended,
    TimerFired,
    Waits,
    WatchInterrupted,
)
from zrun.decisions.job import (
    commands,
    end,
    hung_restart,
    last_save,
    losses,
    persist,
    progress,
    risks,
    running,
    start,
    stop,
    stop_hangs,
)
from zrun.decisions.job.common_step import negotiate_common_step
from zrun.decisions.job.context import EventContext
from zrun.decisions.job.findings import handle_finding
from zrun.decisions.job.incidents import evidence, suspicions
from zrun.decisions.job.membership import drain, exclusion, node_faults, nodes, relocation, reports, silence
from zrun.decisions.job.membership.placement import Readiness, choose_spares, find_available_nodes
from zrun.decisions.job.membership.size import required_nodes
from zrun.decisions.job.orders import DesiredStateKey, send_desired_states
from zrun.decisions.job.recovery import faults
from zrun.decisions.job.recovery.restart_policy import forbids_restarts
from zrun.decisions.job.recovery.script_saves import handle_script_save
from zrun.decisions.job.relaunch import await_missing_nodes, give_up_missing_nodes, handle_survivor
from zrun.decisions.job.state import Job
from zrun.decisions.job.stop import restart_gracefully
from zrun.decisions.job.stored_facts import restore_facts
from zrun.decisions.job.termination_notice import handle_termination_notice
from zrun.decisions.transitions import LEAVING, TRAINING, Stage
from zrun.spec.job import spec_from_dict

HISTORY_LINES: Final = 60
"""The number of history lines included in the error for an illegal transition."""


class JobMachine:
    """The state machine of one job. Callers may read `job` but must not modify it."""

    def __init__(self, job: JobId) -> None:
        self.job = Job(job)
        self._history: deque[str] = deque(maxlen=HISTORY_LINES)
        self._desired_state_key: DesiredStateKey | None = None
        """What the nodes' orders were last derived from. While it is unchanged, most nodes need no new check."""
        self._readiness: Readiness | None = None
        """The previous event's `EventContext.readiness`."""

    def deadline(self) -> float:
        """Return the machine time at which `TimerFired` is due, or inf if no timer is set."""
        return self.job.due

    def handle(self, event: Event, number: int, now: float) -> list[Action]:
        """Apply an event and return the actions to carry out, in order.

        `number` is the event's journal number. `now` is machine time in seconds and must never decrease. Events before
        `Submitted` are ignored. Raises IllegalTransitionError only if the machine has a bug.
        """
        job = self.job
        self._history.append(f"{number} at {now:.3f} s, {job.stage}: {event}")
        context = EventContext(job, number, now, self._history)
        published_state = (job.state, job.reason)

        if job.spec is not None or isinstance(event, Submitted):
            self._process(context, event)

        if (job.state, job.reason) != published_state:
            context.actions.append(PublishState(job.state, job.reason, number, job.reason_code))
        return context.actions

    def _process(self, context: EventContext, event: Event) -> None:
        """Apply the event, fire the timers, take the transitions, and bring the spares and the orders up to date."""
        job = context.job
        stage_and_attempt = (job.stage, job.attempt)
        # A report changes only its own node. Any other event, or one that raises, may change all.
        if isinstance(event, NodeHeard):
            context.readiness = self._readiness
        self._readiness = None
        reporting_node = _dispatch(context, event)
        # A report is routine if it comes from one of the attempt's own nodes, and no timer is due.
        is_routine_report = nodes.is_member(job, reporting_node) and job.due > context.now
        _fire_timers(context)
        give_up_missing_nodes(context)
        _advance(context)

        # Spares are the nodes that stand by to replace a failed one. They are not chosen anew at every routine report.
        are_spares_current = is_routine_report and (job.stage, job.attempt) == stage_and_attempt
        if not are_spares_current:
            _update_spares(job)
        negotiate_common_step(job, reporting_node)
        self._desired_state_key = send_desired_states(context, reporting_node, self._desired_state_key)
        self._readiness = context.readiness


def _dispatch(context: EventContext, event: Event) -> str:
    """Dispatch the event. Return the name of the reporting node, or "" if it is not an accepted node report."""
    match event:
        case Submitted():
            _handle_submitted(context, event)
        case NodeHeard():
            return _handle_report(context, event)

        case NodeGone():
            silence.handle_disconnect(context, event)
        case NodeSilent():
            if silence.mark_silent(context, event):
                faults.handle_node_lost(context, context.job.nodes[event.node])
        case LeasesExtended():
            faults.handle_leases_extended(context, event)

        case RankEnded():
            faults.handle_rank_ended(context, event)
        case AttemptStarted():
            running.handle_attempt_started(context, event)
            if why := losses.check_rollback(context.job, event):
                stop.abort(context, why)
        case ProgressVerified():
            progress.handle_progress(context, event)

        case CheckpointCommitted():
            progress.handle_checkpoint(context, event)
            if event.attempt == context.job.attempt:
                grow(context, event.step)
        case ScriptSaved():
            handle_script_save(context, event)
            # Growing needs one more save before the restart. `obeys` says that the script saves when zrun asks.
            if event.attempt == context.job.attempt and event.save.obeys:
                grow(context, event.save.step)
        case CheckpointsPruned():
            progress.handle_pruned(context, event)
        case SaveFailed():
            progress.handle_save_failed(context, event)

        case ProtectionReported():
            risks.handle_protection(context, event)
        case RiskReported():
            risks.handle_risk(context, event)
        case BadLossReported():
            losses.handle_bad_loss(context, event)
        case FindingReported():
            handle_finding(context, event)

        case Suspected():
            # During a stop or restart, a hang only decides whether the ranks can still save.
            if context.job.stage in LEAVING:
                stop_hangs.handle_suspicion(context, event)
            else:
                suspicions.handle_suspicion(context, event)
        case RollCalled():
            evidence.handle_roll_call(context, event)
        case Suspended():
            running.handle_suspension(context, event)
        case WatchInterrupted():
            suspicions.handle_interruption(context, event)
            hung_restart.handle_interruption(context, event)

        case Command():
            commands.handle_command(context, event)
        case DurationOver():
            stop.handle_time_limit(context)
        case CoordinatorStarted():
            context.job.stage_missed_s += event.missed_s
            silence.await_reports(context)
            await_missing_nodes(context)
        case FactsRestored():
            restore_facts(context, event)

        # The check before a job's start belongs to no incident.
        case NodesChecked(incident=0):
            node_faults.handle_start_checked(context, event)
        case NodesChecked():
            node_faults.handle_nodes_checked(context, event)
        case FilesSeen():
            relocation.handle_files_seen(context.job, event)
        case SparesFailed():
            node_faults.handle_spares_failed(context, event)
        case StragglersChanged():
            drain.handle_stragglers(context, event)
        case NodeCleared():
            exclusion.readmit(context, event.node, f"cleared by {event.who}")

        case Waits():
            context.job.waits = event.why
        # Timers fire after every event anyway. The other four events concern the cluster, not this job.
        case TimerFired() | JoinAllowed() | NodeJoined() | NodeStruck() | NodeDrained():
            pass
    return ""


def _handle_submitted(context: EventContext, event: Submitted) -> None:
    job = context.job
    if job.spec is not None:
        context.record("submitted-again", job=event.job)
        return

    job.spec = spec_from_dict(event.spec)
    job.run_dir = event.run_dir
    job.fresh = event.fresh
    job.shared = event.shared
    job.counts_unsaved_steps = event.counts_unsaved_steps
    job.resume = job.spec.checkpoint.resume
    job.submitted_at = job.stage_since = context.now
    job.reason = "submitted"


def _handle_report(context: EventContext, event: NodeHeard) -> str:
    handle_survivor(context, event)
    node = reports.apply_report(context, event)
    if node is None:
        return ""
    if context.readiness is not None:
        context.readiness.update(node)
    faults.check_member(context, node)
    running.track_setup(context, node)
    handle_termination_notice(context, node, term_seen=event.term_seen, hands_over=event.hands_over)
    return event.node


def grow(context: EventContext, step: int) -> None:
    """After the checkpoint of `step`, restart an elastic job if more nodes have become available."""
    job = context.job
    current = job.latest_attempt
    spec = context.spec
    if current is None or job.stage is not Stage.RUNNING:
        return
    if len(current.assignments) >= spec.nodes_max:
        return
    if step <= (current.resumed_step or 0):  # this attempt has saved no progress yet
        return
    if forbids_restarts(job):
        return
    if required_nodes(job) is not None:  # the saved work would not load at another size
        return

    free_places = spec.nodes_max - len(current.assignments)
    new_nodes = find_available_nodes(job.nodes.values(), spec, current.nodes)[:free_places]
    if new_nodes:
        count = len(current.assignments) + len(new_nodes)
        context.record("grows", attempt=current.number, step=step, nodes=new_nodes)
        restart_gracefully(
            context,
            spec.stop_grace_s,
            f"{', '.join(new_nodes)} available: growing from {len(current.assignments)} to {count} nodes",
        )


def _update_spares(job: Job) -> None:
    """Choose spares while an attempt runs. Between attempts, any of them may be needed as a replacement."""
    if job.spec is not None and job.latest_attempt is not None and job.stage in TRAINING:
        job.spares = choose_spares(job.nodes.values(), job.spec, job.latest_attempt.nodes, job.spares)


def _fire_timers(context: EventContext) -> None:
    """Fire all due timers. The comparison includes `now`, so an event at exactly `deadline()` fires its timer."""
    timers = context.job.timers
    while due := [name for name, at in timers.items() if at <= context.now]:
        for name in due:
            # An earlier handler in this round may have cancelled the timer.
            if timers.pop(name, None) is not None:
                _handle_timer(context, name)


def _handle_timer(context: EventContext, name: str) -> None:
    """Act on a timer that has fired. One without a branch here, such as the backoff, only delays `_advance`."""
    context.readiness = None
    if name == silence.RECONNECT:
        silence.end_reconnect_grace(context)
        for node in nodes.members(context.job):
            if node.silent:
                faults.handle_node_lost(context, node)
    elif name.startswith(silence.LEASE):
        node = context.job.nodes[name.removeprefix(silence.LEASE)]
        if silence.expire_disconnected(context, node):
            faults.handle_node_lost(context, node)
    elif name in {faults.PATIENCE, faults.BUSY}:
        if context.job.stage in LEAVING:
            stop_hangs.handle_patience_expired(context)
        else:
            suspicions.handle_patience_expired(context)
    elif name == hung_restart.SKIP_SAVE:
        hung_restart.skip_save(context)
    elif name == start.SHORTAGE:
        why = f"placement.wait expired: {context.job.reason}"
        stop.preempt(context, None, why, reason_code=ReasonCode.WAIT_EXPIRED)
    elif name == exclusion.READMIT:
        exclusion.readmit_all(context)
    elif name in {persist.DEADLINE, persist.WRITER_ABSENT}:
        persist.handle_timer(context, name)
    elif name == end.STOP:
        stop.handle_grace_expired(context)


def _advance(context: EventContext) -> None:
    """Take every transition whose condition now holds, until the stage is stable."""
    stage = None
    while stage is not context.job.stage:
        stage = context.job.stage

        match stage:
            case Stage.WAITING | Stage.RETRYING:
                # A job that waits for nodes may be writing its snapshot. Record that checkpoint before starting.
                persist.take_result(context)
                start.try_to_start(context)
            case Stage.SETTLING:
                end.advance_settling(context)
            case Stage.ENDING:
                end.advance_ending(context)
            case Stage.STOPPING | Stage.RENEWING:
                end.advance_stopping(context)
            case Stage.PERSISTING:
                persist.advance_persisting(context)
            case _ if stage in TRAINING:
                last_save.fail_if_lost(context)
                running.finish_if_done(context)
                # Restart without an unhealthy or slow node, if another can take its place.
                drain.drain_nodes(context)
            case _:
                pass
