"""The event pipeline: journal an event, let the state machines decide, then act.

The machines see an event immediately, but their actions wait until the journal has committed it. If a local journal
cannot be written (disk full or stalled), that is logged once and actions run uncommitted, because ending a broken
attempt must not wait for a disk. With a shared journal another coordinator may have taken over, so actions always wait.

An `Entry` is an event with its number `n` in the journal. Its `job` is None if the event concerns the whole cluster. A
job's *run files* are events.jsonl, verdict.json and its incidents' directories.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol

from zrun.coordinator.cluster.dispatcher import Dispatcher
from zrun.coordinator.cluster.forgetting import FORGET, drop_job
from zrun.coordinator.cluster.scheduler import Scheduler
from zrun.coordinator.cluster.state import ClusterState
from zrun.coordinator.jobs.record import JobRecord
from zrun.coordinator.jobs.write_queue import WriteQueue
from zrun.coordinator.jobs.writer import FileWriter
from zrun.coordinator.journal.log import Entry
from zrun.coordinator.watch_gaps import find_interruption
from zrun.decisions.actions import (
    Action,
    FinishJob,
    OpenIncident,
    PublishState,
    RecordNodeFault,
    SendDesiredState,
    StrikeNode,
)
from zrun.decisions.events import (
    Command,
    Event,
    FilesSeen,
    JoinAllowed,
    NodeCleared,
    NodeDrained,
    NodeGone,
    NodeHeard,
    NodeJoined,
    NodeSilent,
    NodeStruck,
    Submitted,
)
from zrun.decisions.hang.roll_call import describe_rank
from zrun.migrations.replay import ReplayCheck


class Appender(Protocol):
    """The part of the journal that a running cluster uses."""

    @property
    def shared(self) -> bool: ...
    def append(self, job: str | None, at: float, event: Event) -> Entry: ...


class EventPipeline:
    """Holds each event's actions back until the event is durable.

    `emit` hands the event to the journal's writer thread, lets the machines decide, and queues their actions in
    `_pending`. The journal later calls `handle_commit`, which runs them in order. `replay` makes the same decisions for
    a stored event, but only restores the orders and completes the run files.
    """

    def __init__(
        self,
        state: ClusterState,
        journal: Appender,
        file_writer: FileWriter,
        write_queue: WriteQueue,
        dispatcher: Dispatcher,
        scheduler: Scheduler,
    ) -> None:
        self._state = state
        self._dispatcher = dispatcher
        self._scheduler = scheduler
        self._write_queue = write_queue
        self._journal = journal
        self._file_writer = file_writer

        self.journal_error: str | None = None
        """The error while the journal cannot be written."""
        self.committed_n = self.last_n = 0
        """The numbers of the last committed event, and of the last one whether committed or not."""
        self.event_count = 0
        """The number of events processed, including replayed ones."""
        self.on_decided: Callable[[str | None], None] = lambda _job: None
        """Called after each new event, so that the loop can set its timer to the job's new deadline."""
        self.last_replayed: Entry | None = None
        self.replay_check = ReplayCheck()
        """Knows what the replayed events of another release prove."""
        self._commit_waiters: list[tuple[int, asyncio.Future[None]]] = []
        self._pending: deque[tuple[Entry, list[tuple[JobRecord, list[Action]]]]] = deque()
        """The uncommitted events, oldest first, each with the actions that every affected job has decided on."""

    def replay(self, entry: Entry) -> None:
        """Apply a journal entry during replay, without sending anything."""
        self.committed_n = entry.n
        self.last_replayed = entry
        self.replay_check.note(entry.job, entry.event, entry.at)
        for job, actions in self._decide(entry):
            self._run_actions(job, entry, actions, live=False)

    def emit(self, job: str | None, event: Event) -> int:
        """Journal an event and return its number. The resulting actions run once it is committed."""
        # Any event fires the job's due timers. After a suspension, the wait for a hang must be stopped before that.
        jobs = self._state.unfinished_jobs
        if job is None:
            for record in list(jobs.values()):
                self.report_interruption(record)
        elif job in jobs:
            self.report_interruption(jobs[job])
        return self._append(job, event)

    def report_interruption(self, job: JobRecord) -> None:
        """Tell a job that waits for a suspected hang if zrun has lost sight of its ranks."""
        if (event := find_interruption(job, self._state.clock.now())) is not None:
            self._append(job.id, event)

    def _append(self, job: str | None, event: Event) -> int:
        entry = self._journal.append(job, self._state.clock.now(), event)
        decisions = self._decide(entry)
        self._pending.append((entry, decisions))
        for record, _actions in decisions:
            record.views.follow_stage()
        if self.journal_error and not self._journal.shared:
            # The local journal is failing. Run the actions now, as if the event had been committed.
            self.handle_commit(entry.n)
        self.on_decided(job)
        return entry.n

    def handle_commit(self, upto: int) -> None:
        """Run the pending actions of all events up to `upto`, which the journal has committed."""
        while self._pending and self._pending[0][0].n <= upto:
            entry, decisions = self._pending.popleft()
            for job, actions in decisions:
                self._run_actions(job, entry, actions, live=True)

        self.committed_n = max(self.committed_n, upto)
        due = [future for n, future in self._commit_waiters if n <= upto and not future.done()]
        self._commit_waiters = [(n, future) for n, future in self._commit_waiters if n > upto]
        for future in due:
            future.set_result(None)

    async def until_committed(self, n: int) -> None:
        """Wait until event `n` is committed and its actions have run."""
        if n > self.committed_n:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._commit_waiters.append((n, future))
            await future

    def set_journal_error(self, text: str | None) -> None:
        """Record that commits started failing with this error, or recovered (None)."""
        self.journal_error = text
        what = "the journal cannot be written" if text else "the journal is written again"
        self._state.log.warning(what, why=text or "a commit succeeded")
        for job in self._state.unfinished_jobs.values():
            job.run_files.append_remark(self.committed_n, what, error=text)
        if text and self._pending and not self._journal.shared:
            # Release the actions that were waiting for the failed commit.
            self.handle_commit(self._pending[-1][0].n)

    def _decide(self, entry: Entry) -> list[tuple[JobRecord, list[Action]]]:
        """Pass the event to each job that it concerns, and return those jobs with their actions.

        A job that was restored from a saved state already reflects the events up to its `restored_event_number`, and
        does not get them again.
        """
        self.event_count += 1
        self.last_n = entry.n

        if isinstance(entry.event, Submitted):
            record = self._state.environments.open(entry, self._file_writer, self._state.node_table, self._state.clock)
            self._state.jobs[record.id] = record
            recipients = [record]
        elif isinstance(entry.event, JoinAllowed | NodeJoined | NodeStruck | NodeCleared | NodeDrained):
            # The registry keeps the join tokens, the drained nodes, and the faults that count towards a quarantine.
            self._state.node_registry.handle(entry.event, entry.at)
            # Of these events, jobs need only NodeCleared, which lets them use an excluded node again.
            recipients = self._jobs_excluding(entry.event.node, entry.n) if isinstance(entry.event, NodeCleared) else []
        elif isinstance(entry.event, Command) and entry.event.what == FORGET and entry.job is not None:
            drop_job(self._state, entry.job)
            recipients = []
        elif entry.job is None:
            # Include finished jobs: a resume must not rely on stale node reports.
            recipients = [job for job in self._state.jobs.values() if job.restored_event_number < entry.n]
        else:
            recipients = [self._state.jobs[entry.job]] if entry.job in self._state.jobs else []

        if isinstance(entry.event, Command) and entry.event.what == "resume":
            for link in self._state.agent_links.values():
                link.configured_jobs.discard(entry.job or "")  # agents have no config for the job, or an outdated one

        decisions = []
        for job in recipients:
            previous_stage = job.state.stage
            actions = job.handle(entry)
            decisions.append((job, actions))
            affects_allocation = isinstance(entry.event, Submitted | NodeHeard | NodeGone | NodeSilent | FilesSeen)
            if affects_allocation or previous_stage is not job.state.stage:
                self._scheduler.mark_outdated()
            self._state.update_live(job)
        return decisions

    def _jobs_excluding(self, node: str, n: int) -> list[JobRecord]:
        """Return the unfinished jobs that have excluded this node, and whose saved state precedes event `n`."""
        jobs = (
            job
            for job in self._state.unfinished_jobs.values()
            if job.restored_event_number < n and node in job.state.nodes
        )
        return [job for job in jobs if job.state.nodes[node].excluded]

    def _run_actions(self, job: JobRecord, entry: Entry, actions: list[Action], *, live: bool) -> None:
        """Carry out a job's actions, and record them in its run files. `live` is false during a replay."""
        for action in actions:
            match action:
                case OpenIncident() if live:
                    job.run_files.roll_calls[action.number] = self._roll_call(job, action.attempt)
                case StrikeNode() if live:
                    self.emit(None, NodeStruck(action.node, action.why, action.hardware))
                case SendDesiredState():
                    # `set_order` stores the node's order, during a replay too, and returns whether it has changed.
                    if self._state.order_book.set_order(action.node, action.boot, job.id, action.order) and live:
                        self._dispatcher.send_order(action.node)
                case RecordNodeFault() if live:
                    self.emit(None, NodeStruck(action.node, f"it could not start {job.id}"))
                case FinishJob() if live:
                    job.log.info("job finished", state=action.state, why=action.reason)
                case PublishState() if live:
                    job.log.info("job state changed", state=action.state, why=action.reason, because=action.because)
                case _:
                    pass  # the other actions only affect run files

        if entry.job is None and job.state.has_ended and not actions:
            return  # an event for all jobs has left this finished one unchanged
        if job.run_files.is_folder_deleted and not live:
            return  # a replay must not write to a deleted run directory
        if not live and self.replay_check.is_of_other_release and job.run_files.has_event(entry.n):
            return  # today's rules may give more lines for it, with decisions that were never made
        if live:
            self._write_queue.put(job, entry, actions)
            self._state.on_job_changed(job.id)
        else:
            self._write_queue.write(job, entry, actions, live=False)

    def _roll_call(self, job: JobRecord, attempt: int) -> str:
        """Format each rank's last reported state, one line per rank."""
        current = job.state.latest_attempt
        nodes = current.nodes if current is not None and current.number == attempt else ()
        node_entries = [self._state.node_table.nodes[node] for node in nodes if node in self._state.node_table.nodes]

        line_by_rank = {}
        for node_entry in node_entries:
            phases = node_entry.phase_names(job.id)
            collective_positions = node_entry.collective_positions(job.id)
            for row in node_entry.last_rows(job.id, attempt):
                text = describe_rank(row, phases.get(row.rank, ""), collective_positions.get(row.rank, ()))
                line_by_rank[row.rank] = f"{text}, node {node_entry.node}\n"
        return "".join(line_by_rank[rank] for rank in sorted(line_by_rank))
