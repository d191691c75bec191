"""The state machine that makes every decision about one job on one node.

`handle(event, now)` returns actions, and `deadline()` returns the next timeout. Like the rest of this package it is
pure: it uses no clock, file, process or log. It is level-triggered: after each event it examines the whole state and
does what is due, so lost or duplicated orders are harmless. Restart budgets and root causes belong to the coordinator.

`state.doing` goes through these states in each attempt:

    IDLE -> SETUP -> STARTING -> RUNNING -> FINISHED or FAILED -> STOPPING -> IDLE

SETUP is skipped unless the job has setup commands to run, and a failure or an order to stop can cut the way short.
`state.record` holds what belongs to the current attempt. An `Ending` says how to stop its ranks: by a save, SIGTERM or
SIGKILL.
"""

from dataclasses import asdict
from typing import Final, assert_never

from zrun.agent.decisions import abort, background, exit_summary, fault_snapshot, finish, snapshots, start, stop
from zrun.agent.decisions import events as e
from zrun.agent.decisions.actions import EnsureShim, LogSpareFailure, NodeAction, Release, SignalRanks
from zrun.agent.decisions.attempt import diagnostics
from zrun.agent.decisions.attempt.rank_events import apply_rank_event
from zrun.agent.decisions.exits import blocks, group_failures, last_writes, lingering, premature
from zrun.agent.decisions.state import ACTIVE_STATES, NodeState
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.heartbeat import Flag
from zrun.core.ipc.heartbeat_reader import HeartbeatState
from zrun.wire.order import End, Ending, JobOrder
from zrun.wire.report import Doing

MAX_SHIM_DEATHS: Final = 3
"""Per attempt. After that, only a new attempt starts a shim, so the coordinator's backoff applies."""


class NodeMachine:
    """The state machine of one job, for one incarnation of the agent.

    Each event is handled in two passes. `_apply` records it in the NodeState. `_drive` then asks each topic's module
    for what is due, whatever the event was. Both append to `state.pending_actions`, which `handle` returns.
    """

    def __init__(self, job: str, node: str, limits: e.SpecChanged, *, has_gpus: bool = False) -> None:
        self.state = NodeState(job, node, **asdict(limits))
        self.state.has_gpus = has_gpus
        self._shim_deaths = 0

    def handle(self, event: e.NodeEvent, now: float) -> list[NodeAction]:
        """Apply an event and return the actions to execute. `now` is monotonic time, as in the heartbeats."""
        state = self.state
        state.now = max(state.now, now)
        state.pending_actions = []
        self._apply(event)
        self._drive()

        actions = state.pending_actions
        state.pending_actions = []
        return actions

    # First pass: record the event

    def _apply(self, event: e.NodeEvent) -> None:
        state = self.state
        match event:
            case e.OrderReceived(order):
                self._order_received(order)
            case e.PreviousAgentFound():
                self._request_cleanup("cleaning up after a previous agent")
            case e.ShimReady(left, removed):  # a new shim first cleans up, and lists what it has left and removed
                state.shim_ready = True
                state.shim_requested = False
                state.record_cleanup(left, removed)
                if state.record.is_kill_pending:  # the new shim has killed what its predecessor left
                    self._cleanup_finished()
            case e.ShimLost():
                self._shim_lost(event)
            case e.AgentStalled(stood_s, unix):
                self._agent_stalled(stood_s, unix)
            case e.SetupEnded(failure):
                state.record.setup_running = False
                state.record.setup_until = None
                # `state.setup` says that the setup commands must still run, as they must again after a failure.
                state.setup = failure is not None
                # Outside SETUP, the attempt is being stopped, so the end of the commands is no failure of the node.
                state.record.node_failure = failure if state.doing == Doing.SETUP else None
            case e.SpecChanged(setup, setup_s, exit_s, standby_bytes):
                state.setup = setup
                state.setup_s = setup_s
                state.exit_s = exit_s
                state.standby_bytes = standby_bytes

            case e.HostMemoryChanged():
                state.host_memory = event
            case e.GpusReady(attempt):
                # The answer may be a late one, for an earlier attempt.
                state.record.gpus_ready |= attempt == state.record.attempt
            case e.SharedDirChecked(attempt, problem):
                if attempt == state.record.attempt:
                    state.record.folder_shared = problem is None
                    state.record.node_failure = problem
            case e.LaunchRefused(failure):
                self._launch_refused(failure)

            case e.Launched(ranks, port):
                state.record.port = port
                background.reset_after_launch(state)
                for rank in ranks:
                    state.record.worker(rank)  # creates the rank's record
            case e.RankSeen(rank, pid):
                state.record.worker(rank).pid = pid
            case e.RankExited():
                state.record.rank_exited(event, state.now)
            case e.HeartbeatsRead(heartbeats):
                self._heartbeats_read(heartbeats)
            case e.WorkMeasured():
                blocks.record_work(state, event)
            case e.RankEventRead(rank, note):
                apply_rank_event(state.record, rank, note, state.now)

            # A *member* is a rank that the script has started itself, as with mp.spawn.
            case e.MemberJoined():
                state.record.add_member(event, state.now)
            case e.MembersRead(group, heartbeats):
                state.record.members_read(group, heartbeats)
            case e.CommandSeen(group, unix):
                state.record.command_seen(group, unix)
            case e.MemberExited():
                state.record.member_exited(event.exit, state.now)

            case e.Signalled(ranks, unix):
                self._mark_signalled(ranks, unix)
            case e.TorchrunExited():
                start.torchrun_exited(state, event)
            case e.CollectEnded():
                diagnostics.collect_ended(state, event)
            case e.CleanupFinished(left, removed):
                state.record_cleanup(left, removed)
                self._cleanup_finished()
            case e.StuckProcessExited(left, removed):
                state.record_cleanup(left, removed)

            case e.PreemptRequested():
                state.term_seen = True
            case e.GracefulShutdown(within_s, why):
                # A job's only node can save and stop by itself. Several nodes need the coordinator to agree on a step.
                if not state.has_peers:
                    state.ending_without_coordinator = Ending(End.SAVE, within_s, why, signalled=True)
            case e.ImmediateShutdown(why):
                state.exit_reason = why
            case e.Partitioned(why, unix):
                stop.fence_partitioned_node(state, why, unix)
            case e.NoticeRead(text):
                state.record.record_notice(text)

            case e.StandbyReady() | e.StandbyLost():
                background.handle_standby_event(state, event)
            case e.SnapshotPersisted(result):
                snapshots.end_write(state, result)
            case e.OutlookChanged():  # the signs that this node may soon lose its allocation
                state.allocation_outlook = event
            case e.TimeUp():
                pass
            case _:
                assert_never(event)

    def _order_received(self, order: JobOrder) -> None:
        self.state.order = order
        if order.run is None:
            # The node is to run nothing. Count the attempt as seen, so that a delayed older order cannot start it.
            self.state.newest_attempt_seen = max(self.state.newest_attempt_seen, order.attempt)
        elif order.run.attempt == self.state.record.attempt and order.run != self.state.record.plan:
            start.plan_changed(self.state, order.run)  # as when the rendezvous store has got a new port

    def _heartbeats_read(self, heartbeats: dict[int, HeartbeatState]) -> None:
        state = self.state
        record = self.state.record
        for rank, heartbeat in heartbeats.items():
            worker = record.worker(rank)
            worker.record_heartbeat(heartbeat)
            if Flag.FINISHED in heartbeat.flags and worker.finished_at is None:
                worker.finished_at = state.now
            # A SIGTERM that zrun has not sent is a preemption.
            has_zrun_signalled = worker.signalled_unix is not None or record.term_signal_sent_at is not None
            if Flag.TERM_SEEN in heartbeat.flags and not has_zrun_signalled:
                state.term_seen = True

    def _mark_signalled(self, ranks: list[int], unix: float) -> None:
        """Record when zrun first signalled these ranks. What happens to them afterwards is not a cause of failure."""
        record = self.state.record
        # A signal for the script also reaches the ranks that it has started itself.
        for worker in (*map(record.worker, ranks), *record.living_children):
            if worker.signalled_unix is None:
                worker.signalled_unix = unix

    # Second pass: do what is due

    def _drive(self) -> None:
        """Do what is due. Every `drive_` function looks at the state, and does nothing unless its turn has come."""
        state = self.state
        diagnostics.drive_collect(state)  # takes the ranks' stacks for an incident
        self._drive_outcome()
        self._drive_ending()

        stop.drive_save(state)  # carries out a requested save
        exit_summary.drive_last_lines(state)  # says how each rank has exited
        background.drive_standbys(state)
        self._drive_begin()
        snapshots.drive_early_write(state)
        if state.doing == Doing.IDLE:
            snapshots.drive_persist(state)  # writes the snapshot to disk, on request or if it is at risk

    def _drive_outcome(self) -> None:
        """Move the attempt to RUNNING, FAILED or FINISHED, by what its processes have done."""
        state = self.state
        start.drive_lost(state)  # fails a launch that cannot reach the rendezvous store
        group_failures.drive_groups(state)  # judges ranks that the script has started itself, as with mp.spawn
        finish.drive_phase(state)  # RUNNING once all ranks have started, or FAILED if one has failed
        finish.drive_end_of_ranks(state)  # FINISHED once all have exited, and their leftovers are killed

    def _drive_ending(self) -> None:
        """End the ranks if that is wanted, once they have done what they are still needed for.

        After a crash, the coordinator orders a kill. The other ranks may first give their stacks, finish a snapshot,
        run the script's cleanup and abort their communicators. The shim is then told to kill them, and its
        CleanupFinished leads to IDLE.
        """
        state = self.state
        ending = stop.wanted_ending(state)
        fault_snapshot.drive_snapshot(state, ending)
        blocks.drive_blocks(state, ending)
        last_writes.drive_last_writes(state, ending)
        abort.drive_abort(state, ending)
        background.drive_hurry(state, ending)  # after a fault, the standbys may import at full speed
        if ending is None:
            return

        if ending.how == End.KILL:
            diagnostics.shorten_collection(state)
        # An agent that must exit, or that is cut off from the others, cannot afford any delay.
        if state.exit_reason or state.record.partition_reason or not self._delays_ending(ending):
            stop.drive_ending(state, ending)

    def _delays_ending(self, ending: Ending) -> bool:
        """Whether the ranks must live on for diagnostics, a snapshot, the abort of communicators or their cleanup."""
        state = self.state
        return (
            bool(state.collecting_incident)
            or fault_snapshot.is_pending(state)
            or state.record.block_watch.holds_kill
            or abort.abort_deadline(state) is not None
            or last_writes.cleanup_deadline(state, ending) is not None
        )

    def _drive_begin(self) -> None:
        """Have an idle node follow its order, unless the agent must exit. Then advance any start."""
        state = self.state
        order = self.state.order
        if state.doing == Doing.IDLE and order is not None and not state.exit_reason:
            self._follow_order_while_idle(order)
        if state.doing in (Doing.SETUP, Doing.STARTING) and state.shim_ready:
            start.drive_start(state)

    def _follow_order_while_idle(self, order: JobOrder) -> None:
        state = self.state
        if order.release:  # the job is over for this node
            if not state.released:
                state.released = True
                snapshots.drive_disposal(state, order)
                state.pending_actions.append(Release(order.why or "the job is over"))
        elif order.run is not None:  # the node has a part in that attempt
            if order.run.attempt > state.newest_attempt_seen:
                self._shim_deaths = 0
                snapshots.cancel_write(state, f"attempt {order.run.attempt} begins")
                start.begin(state, order.run)
        elif order.ending is None and not order.persist and self._shim_deaths < MAX_SHIM_DEATHS:
            # With nothing to run, stop or write, the node may keep standbys, as a *spare* to replace another node.
            background.drive_spare(state, order)

    def deadline(self) -> float | None:
        """Return the earliest time at which something falls due. The agent then sends the event TimeUp.

        Each time must be computed exactly as in the check that acts on it, or TimeUp could come with nothing to do.
        """
        state = self.state
        record = self.state.record
        # A rank that has exited before the others, or is still unwinding an exception, counts as failed after a while.
        due = [at for _, at in (*premature.early_exit_deadlines(state), *finish.unwind_deadlines(state))]
        if state.collecting_incident:
            due.append(state.collect_until)
        elif record.ending is not None and not record.is_kill_pending and state.doing == Doing.STOPPING:
            # Before SIGTERM, the next deadline is the end of the stop's current stage. After SIGTERM, it is the kill.
            due.append(record.ending_until if record.term_signal_sent_at is None else record.kill_at)
        if record.setup_until is not None and state.doing == Doing.SETUP:
            due.append(record.setup_until)
        if record.pending_launch_failure is not None:
            # A launch that could not reach the rendezvous store fails then, unless a new port arrives.
            due.append(record.launch_failure_deadline)

        waits = (
            lingering.linger_at(state),  # for processes that outlive their script
            last_writes.cleanup_deadline(state, stop.wanted_ending(state)),  # for ranks that complete their files
            blocks.block_deadline(state),
            fault_snapshot.snapshot_deadline(state),
            abort.abort_deadline(state),
            snapshots.early_write_at(state),
            record.write_until,  # for the write of a snapshot to disk
        )
        due += [at for at in waits if at is not None]
        return min(due) if due else None

    # Cleanup, and failures of the shim or the agent
    #
    # A *cleanup* is the shim's killing of all the job's processes. `record.is_kill_pending` is set until it ends.
    # A new shim begins with a cleanup, so starting one also clears away what a dead shim or agent has left.

    def _request_cleanup(self, why: str) -> None:
        """Start a shim to clean up. The node is not idle until then, because job processes may still be alive."""
        state = self.state
        if state.doing == Doing.IDLE:
            state.transition(Doing.STOPPING)
        state.record.is_kill_pending = state.shim_requested = True
        state.pending_actions.append(EnsureShim(why))

    def _cleanup_finished(self) -> None:
        """Record that the job's processes are gone. That completes a stop, or clears the way for a relaunch."""
        state = self.state
        record = self.state.record
        record.is_kill_pending = False
        record.is_torchrun_running = False
        record.is_cleanup_done = True
        snapshots.track_snapshots(state)

        for worker in (*record.workers.values(), *record.living_children):
            if worker.alive:  # the shim never saw this rank start, or missed its exit
                worker.ended_at = state.now
                # An exit at or after zrun's signal counts as zrun's doing, and not as a cause of failure. These two
                # times make that true of this rank, even if it was never signalled.
                worker.signalled_unix = worker.signalled_unix or 0.0
                worker.ended_unix = max(worker.ended_unix, worker.signalled_unix)

        if state.doing == Doing.STOPPING:
            state.transition(Doing.IDLE)
        elif record.relaunching and state.doing == Doing.STARTING:
            # The ranks were killed only because they had an outdated port for the store.
            start.reset_for_relaunch(state)

    def _shim_lost(self, event: e.ShimLost) -> None:
        """End the attempt and start another shim to clean up its processes."""
        state = self.state
        orphans = [worker.rank for worker in state.record.living_workers] if state.shim_ready else []
        state.shim_ready = state.shim_requested = False
        self._shim_deaths += 1
        background.forget(state)
        snapshots.forget_snapshots(state)
        if state.doing == Doing.IDLE:
            return

        # The shim's death ends the attempt, unless all ranks have already succeeded.
        if not finish.all_succeeded(state):
            if state.doing in (Doing.SETUP, *ACTIVE_STATES):
                self._blame_shim(event)
            stop.begin_ending(state, Ending(End.KILL, 0.0, "the shim died"))

        if self._shim_deaths < MAX_SHIM_DEATHS:
            # The ranks are frozen and not killed yet, because the cleanup reads which shared memory they have mapped.
            if orphans:
                state.pending_actions.append(
                    SignalRanks(orphans, "STOP", "without a shim, their further output would be lost")
                )
            self._request_cleanup("cleaning up after a shim that died")
        else:
            state.record_cleanup(["the shim keeps crashing, so the job's processes could not be cleaned up"], [])
            self._cleanup_finished()

    def _blame_shim(self, event: e.ShimLost) -> None:
        """Record the shim's death as the attempt's failure, and the ranks' coming exits as its consequences."""
        state = self.state
        self._mark_signalled([worker.rank for worker in state.record.living_workers], event.unix)
        cause = f" (keeper.log: {event.last_lines[-1]})" if event.last_lines else ""
        state.record.node_failure = Failure(
            rank=-1,  # the node itself
            node=state.node,
            kind=FailureKind.NODE,
            at=event.unix,
            code=ErrorCode.SHIM_DIED.value,
            message=f"the shim on {state.node} died{cause}",
            last_lines=list(event.last_lines),
        )

    def _agent_stalled(self, stood_s: float, unix: float) -> None:
        """Record a node failure. Any later rank errors and exits are consequences of it."""
        state = self.state
        record = self.state.record
        self._mark_signalled([worker.rank for worker in record.workers.values() if worker.alive], unix)
        if state.doing in (Doing.SETUP, *ACTIVE_STATES):
            record.is_torchrun_running = False
            record.node_failure = Failure(
                rank=-1,
                node=state.node,
                kind=FailureKind.NODE,
                at=unix,
                message=f"the agent on {state.node} was unresponsive for {stood_s:g} s, so its shim killed the workers",
            )

    def _launch_refused(self, failure: Failure) -> None:
        state = self.state
        record = self.state.record
        # Either the shim or torchrun could not be started. Clear both flags that say that one was requested.
        state.shim_requested = False
        record.is_torchrun_running = False
        if state.doing == Doing.IDLE:  # a spare node only loses its standbys; no attempt has failed
            state.pending_actions.append(LogSpareFailure(failure.message or "the shim cannot be started"))
        else:
            record.node_failure = failure
        if record.is_kill_pending and not state.shim_ready:  # without a shim, nothing can be killed
            state.record_cleanup([failure.message or "the shim cannot be started"], [])
            self._cleanup_finished()
