"""The record of one attempt on this node, which is part of the node state machine's state."""

import math
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

from zrun.agent.decisions.events import MemberJoined, RankExited
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.decisions.spawned import SpawnedGroup, choose_group, last_step
from zrun.core.diagnosis.failure import Failure
from zrun.core.ipc.heartbeat import Flag
from zrun.core.ipc.heartbeat_reader import HeartbeatState
from zrun.decisions.stop_step import StopProposal
from zrun.wire.blocks import NO_BLOCKS, BlockStatus
from zrun.wire.metrics import BadLoss
from zrun.wire.order import End, Ending, LaunchPlan
from zrun.wire.report import CheckpointInfo, CommonAnswer, Persisted, Protection, ScriptSave
from zrun.wire.risks import ResumeRisk

_CRASH_SIGNALS: Final = frozenset({"SIGABRT", "SIGSEGV", "SIGBUS"})
MAX_WARNINGS: Final = 20


@dataclass(slots=True)
class BlockWatch:
    """The wait for the script's own cleanup (exits/blocks.py)."""

    since: float | None = None
    """When the attempt failed, or its scripts got Ctrl-C."""
    status: BlockStatus = NO_BLOCKS
    """That of this node's ranks."""
    holds_kill: bool = False
    stranded_since: float | None = None
    """Since when all of the job's blocks have waited for other ranks, of which one is dead or outside its block."""
    stop_until: float = math.inf
    """The end of the grace period of a stop that was requested after the fault."""
    peers_left_at: float = -math.inf
    """The last time at which a rank of the job was in a block, or one on another node was about to exit."""
    only_peers_since: float = math.inf
    """When the kill first had nothing more to wait for, except that further ranks may enter a block."""
    cut: str = ""
    """The warning, if zrun has ended the cleanup of a rank."""


@dataclass(slots=True)
class AttemptRecord:
    """The plan, ranks and progress of one attempt on this node. Times are monotonic.

    Each attempt begins with a new record. rank_events.py stores in it what the ranks report, and the state machine's
    `drive_*` functions note what they have already asked for.
    """

    attempt: int = 0
    plan: LaunchPlan | None = None
    workers: dict[int, WorkerRecord] = field(default_factory=dict)
    """One entry per local rank, created at launch."""

    # The start (start.py)
    setup_running: bool = False
    setup_until: float | None = None
    """The setup deadline; None if there is none or it has already fired."""
    dir_check_requested: bool = False
    folder_shared: bool = False
    """Whether checkpoint.dir was verified to be shared. Single-node attempts skip the check."""
    gpus_awaited: bool = False
    """Whether the wait for free GPU memory has begun. `gpus_ready` says that it is over."""
    gpus_ready: bool = False
    launch_count: int = 0
    is_torchrun_running: bool = False
    """Whether torchrun was requested and is not known to have exited."""
    port: int = 0
    """The store's port, if this node hosts it for other nodes."""
    relaunching: bool = False
    """Whether a relaunch is waiting for the processes that use an outdated port to be killed."""
    pending_launch_failure: Failure | None = None
    """A launch that could not reach the store. It becomes a failure at the deadline, unless the port changes."""
    launch_failure_deadline: float = 0.0

    # Failures
    node_failure: Failure | None = None
    """A failure of the node, launch or setup rather than of a rank."""
    partition_reason: str = ""
    """The reason, if this node stopped the attempt because of a partition."""
    eviction_notice: str = ""
    failed_at: float | None = None

    # The end (stop.py, finish.py)
    ending: Ending | None = None
    """How the ranks are being stopped: by a save, SIGTERM or SIGKILL. They have until `ending_until` for it."""
    ending_since: float = 0.0
    ending_until: float = 0.0
    term_signal_sent_at: float | None = None
    """When the ranks got the signal to end. They are killed at `kill_at`."""
    kill_at: float = 0.0
    is_kill_pending: bool = False
    """Whether the shim has been asked to kill the job's processes, and has not finished yet."""
    is_cleanup_done: bool = False
    """Whether that cleanup has finished."""
    block_watch: BlockWatch = field(default_factory=BlockWatch)
    linger_dump_requested: bool = False
    """Whether stacks were requested of processes that stay alive after their script has finished."""
    linger_dump_at: float = 0.0
    linger_dump_done: bool = False
    linger_named_as: Literal["working", "idle"] | None = None
    """How the lingering processes were last described to the user, or will be once their stacks are there."""
    linger_places: dict[int, str] | None = None
    """By rank, where those stacks show them. None while the stacks are awaited."""

    # Requests to stop or save at a common step
    stop_proposal: StopProposal | None = None
    """The latest request to stop or save. The ranks read it from the *control block* in their heartbeat block."""
    sequence: int = 0
    """This node's own number for that request, by which the ranks acknowledge it."""
    saving: bool = False
    """Whether a requested save is under way."""
    common_step_answer: CommonAnswer | None = None
    applied_proposal_sequence: int = 0
    """The coordinator's number for the proposal that is in the control blocks."""
    saved_at_step: int | None = None
    """The step of the latest requested save."""

    # What the ranks have reported about their resume
    resumed_step: int | None = None
    resumed_from: str | None = None
    resumed_tier: str = ""
    """The kind of storage that the state came from, such as memory or disk."""
    resume_verified: bool | None = None
    """Whether every check has found the restored weights equal to the saved ones; None before the first check."""
    resume_agreed: set[str] = field(default_factory=set)
    """The other parts of the state, "optimizer" or "data", that a rank has found equal to the save."""
    skipped_saves: list[dict[str, str]] = field(default_factory=list)
    """The `path` and `reason` of each save that the resume has passed over."""

    # What they have reported about their training and its saves
    total_steps: int = 0
    checkpoints: list[CheckpointInfo] = field(default_factory=list)
    pruned_steps: list[int] = field(default_factory=list)
    """The steps of the checkpoints that were deleted."""
    disposable_steps: list[int] = field(default_factory=list)
    """The steps of the checkpoints to delete if the job succeeds."""
    script_save: ScriptSave | None = None
    protection: Protection | None = None
    """What saves the script's state, as the ranks have reported it."""
    save_failures: list[dict[str, Any]] = field(default_factory=list)
    resume_risks: list[ResumeRisk] = field(default_factory=list)
    bad_losses: list[BadLoss] = field(default_factory=list)
    sizes_before_append: dict[str, int | None] = field(default_factory=dict)
    """The size of each data file when a rank first opened it for appending; None if a rank had emptied it."""
    warnings: list[str] = field(default_factory=list)

    # Timers and timeouts
    abort_until: float | None = None
    """Set once the ranks were asked to abort their communicators."""
    group_timeouts: dict[int, tuple[float, float]] = field(default_factory=dict)
    """By a process group's code: its timeout, and the one that it would have under torchrun."""
    collective_limit_s: float = 0.0
    """The longest timeout that any process group would have under plain torchrun."""
    collective_timeout_s: float = 0.0
    """The shortest timeout that is in force for any process group."""
    running_since: float | None = None
    snapshot_until: float | None = None
    """The deadline for ranks to finish their snapshots after a fault."""

    # Writing the last snapshot to disk (snapshots.py)
    is_writing: bool = False
    """Whether the snapshot's writer is running."""
    write_until: float | None = None
    """Its deadline, unless the coordinator has ordered the write and keeps the time."""
    write_result: Persisted | None = None
    is_write_early: bool = False
    """Whether the running writer was started before the ranks had gone."""
    early_writes: set[End] = field(default_factory=set)
    """The stages of the stop in which such a writer has been started."""
    early_checkpoint: Persisted | None = None
    """The checkpoint that one has written."""

    # Ranks that the script has started itself (spawned.py)
    groups: list[SpawnedGroup] = field(default_factory=list)
    """The process groups that the script has started, until they expire."""
    group_count: int = 0
    """How many such groups there have been. They are numbered from 1."""

    def worker(self, rank: int) -> WorkerRecord:
        """Return the rank's record, which is created on first use."""
        return self.workers.setdefault(rank, WorkerRecord(rank))

    @property
    def living_workers(self) -> list[WorkerRecord]:
        """Ranks with a process."""
        return [worker for worker in self.workers.values() if worker.alive and worker.pid]

    @property
    def all_seen(self) -> bool:
        """Whether every rank's process has been found, or has ended."""
        return bool(self.workers) and all(worker.pid or not worker.alive for worker in self.workers.values())

    @property
    def all_booted(self) -> bool:
        return bool(self.workers) and all(worker.booted for worker in self.workers.values())

    @property
    def all_ended(self) -> bool:
        """Whether all ranks have exited, including when torchrun exited before starting them all."""
        if not self.launch_count or self.living_workers:
            return False
        if self.relaunching or self.pending_launch_failure is not None:
            return False  # the ranks may yet start again, with another port
        if not self.is_torchrun_running:
            return True
        return bool(self.workers) and not any(worker.alive for worker in self.workers.values())

    @property
    def stopped_at_step(self) -> int | None:
        """The common step at which every rank obeyed a stop request."""
        steps = {worker.stopped_at_step for worker in self.workers.values()}
        return steps.pop() if len(steps) == 1 else None

    def next_sequence(self) -> int:
        self.sequence += 1
        return self.sequence

    def warn(self, text: str) -> None:
        if text not in self.warnings:
            self.warnings = [*self.warnings, text][-MAX_WARNINGS:]

    def rank_exited(self, event: RankExited, now: float) -> None:
        worker = self.worker(event.rank)
        if not worker.alive or worker.pid != event.pid:
            return  # belongs to an earlier launch
        self._record_exit(worker, event, now)

    def _record_exit(self, worker: WorkerRecord, event: RankExited, now: float) -> None:
        worker.ended_at = now
        worker.ended_unix = event.unix
        worker.exit_code = event.exit_code
        worker.signal = event.signal
        worker.oom = event.oom
        if event.exit_code is None and event.signal is None and Flag.FINISHED in worker.flags:
            worker.exit_code = 0  # the sandbox hides exit statuses, but the rank itself reported success
        worker.last_lines = event.last_lines
        worker.eviction_notice = self.eviction_notice
        worker.post_mortem = event.post_mortem
        worker.where = event.post_mortem.where or worker.where

        has_script_and_threads_ended = Flag.FINISHED | Flag.THREADS_JOINED in worker.flags
        if event.signal in _CRASH_SIGNALS and has_script_and_threads_ended and worker.signalled_unix is None:
            # C++ libraries may abort during interpreter teardown, when the script's work is already done.
            # `died_after_success` makes the rank count as successful, whatever its exit status.
            worker.died_after_success = True
            self.warn(f"rank {event.rank}: {event.signal} during interpreter teardown, after the script had succeeded")

    def record_notice(self, text: str) -> None:
        """Record an eviction notice. It applies to ranks killed by an external signal before or after it."""
        self.eviction_notice = text
        for worker in self.workers.values():
            worker.eviction_notice = text

    # Ranks that the script has started itself
    #
    # Normally `workers`, `ranks` and `accountable_workers` are the same processes. But if the script calls mp.spawn,
    # say, then `workers` has only the script, which zrun has launched. The real ranks are the *members* of the script's
    # group. Its *children* are the members other than the script itself.

    @property
    def reported_group(self) -> SpawnedGroup | None:
        """The group that takes the script's place in the reports."""
        return choose_group(self.groups) if self.groups and len(self.workers) == 1 else None

    @property
    def ranks(self) -> dict[int, WorkerRecord]:
        """The processes that are reported as the ranks."""
        group = self.reported_group
        return self.workers if group is None else group.members

    @property
    def living_ranks(self) -> list[WorkerRecord]:
        return [worker for worker in self.ranks.values() if worker.alive and worker.pid]

    @property
    def living_children(self) -> list[WorkerRecord]:
        return [child for group in self.groups for child in group.children if child.alive]

    @property
    def accountable_workers(self) -> dict[int, WorkerRecord]:
        """The processes whose failures are the attempt's: the members of a failed group, or else the `workers`."""
        group = self.reported_group
        if group is None or not group.has_failed:
            return self.workers
        return {rank: member for rank, member in group.members.items() if group.is_accountable(member)}

    def child(self, pid: int) -> WorkerRecord | None:
        """Return the record of a process in the newest group that it has joined."""
        return next((child for group in reversed(self.groups) for child in group.children if child.pid == pid), None)

    def group_number(self, rendezvous: str, size: int, rank: int) -> int:
        """Return the number of the group that awaits this rank, or else that of a new one."""
        awaiting = (group.number for group in self.groups if group.has_slot_for(rendezvous, size, rank))
        return next(awaiting, self.group_count + 1)

    def add_member(self, event: MemberJoined, now: float) -> None:
        """Add a process to a group that the script has started. The first member creates the group."""
        script = self.worker(0)
        # A process that joins another group has finished with its previous one. There, a child counts as having exited
        # successfully. The script has no separate record to end, so its previous group is dropped.
        if (earlier := self.child(event.pid)) is not None and earlier.alive:
            earlier.ended_at = now
            earlier.exit_code = 0
        if event.is_script:
            self.groups = [group for group in self.groups if not group.includes_script]

        if event.group > self.group_count:
            self.group_count = event.group
            self.groups.append(SpawnedGroup(event.group, event.rendezvous, event.size, script, last_step(script)))
        for group in self.groups:
            if group.number == event.group:
                group.members[event.rank] = script if event.is_script else WorkerRecord(event.rank, event.pid)

    def members_read(self, number: int, heartbeats: dict[int, HeartbeatState]) -> None:
        for group in self.groups:
            if group.number == number:
                for child in group.children:
                    child.record_heartbeat(heartbeats[child.rank])

    def command_seen(self, number: int, unix: float) -> None:
        """Note that the script runs an external command, which might kill a member of group `number` on purpose."""
        for group in self.groups:
            if group.number == number:
                group.commands.record(unix)

    def member_exited(self, event: RankExited, now: float) -> None:
        child = self.child(event.pid)
        if child is None:
            return
        # An exit may be reported first without its status, and then again with it. Keep the time of the first report.
        if child.ended_at is not None:
            event = replace(event, unix=child.ended_unix)
        self._record_exit(child, event, child.ended_at or now)
        for group in self.groups:
            group.record_exit(child)
