"""The state of the node state machine: the job's NodeState, its legal transitions and the current AttemptRecord.

AttemptRecord comes first, and is replaced at each attempt. NodeState, at the end, holds it and lasts for the whole job.
A `note` is an event that a rank has written for its agent, as a dict; core/ipc/events.py lists the keys of each kind.
"""

import math
from dataclasses import dataclass, field, replace
from typing import Any, Final, cast

from zrun.agent.decisions.actions import KillAll, LogTransition, NodeAction
from zrun.agent.decisions.events import HostMemoryChanged, MemberJoined, OutlookChanged, RankExited
from zrun.agent.decisions.rank import WorkerRecord, failure_of
from zrun.agent.decisions.spawned import SpawnedGroup, choose_group, last_step
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.ipc.events import RankEvent, RankEventKind
from zrun.core.ipc.first_steps import FIELDS
from zrun.core.ipc.heartbeat import Flag, StopKind
from zrun.core.ipc.heartbeat_reader import HeartbeatState
from zrun.decisions.stop_step import StopProposal
from zrun.wire.metrics import BadLoss, HealthySave, LossCourse, is_news, parse_bad_loss, with_course
from zrun.wire.order import Ending, JobOrder, LaunchPlan
from zrun.wire.report import (
    MAX_FILES,
    CheckpointInfo,
    CommonAnswer,
    Doing,
    MemoryCopy,
    Persisted,
    Protection,
    ScriptSave,
)
from zrun.wire.risks import ResumeRisk, parse_risk, should_add

MAX_CHECKPOINTS: Final = 8
MAX_PRUNED: Final = 64
_CRASH_SIGNALS: Final = frozenset({"SIGABRT", "SIGSEGV", "SIGBUS"})
MAX_WARNINGS: Final = 20


@dataclass(slots=True)
class AttemptRecord:
    """The plan, ranks and progress of one attempt on this node. Times are monotonic.

    Each attempt begins with a new record. Its methods store what the ranks report, and the `drive_*` functions of this
    package note in it what they have already asked for.

    `workers`, `ranks` and `accountable` are normally the same processes. They differ if the script starts a process
    group itself, as with mp.spawn, whose ranks are called *members*:

        workers       the script, which is what zrun has launched and signals
        ranks         the members, whose progress is reported
        accountable   the members if their group has failed, and otherwise the script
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
    gpus_ready: bool = False
    launches: int = 0
    torchrun: bool = False
    """Whether torchrun was requested and is not known to have exited."""
    port: int = 0
    """The store's port, if this node hosts it for other nodes."""
    relaunching: bool = False
    """Whether a relaunch is waiting for the processes that use an outdated port to be killed."""
    lost_launch: Failure | None = None
    """A launch that could not reach the store. It becomes a failure at `lost_until` unless the port changes."""
    lost_until: float = 0.0

    # Failures
    node_failure: Failure | None = None
    """A failure of the node, launch or setup rather than of a rank."""
    cut_off: str = ""
    """The reason, if this node stopped the attempt because of a partition."""
    notice: str = ""
    """The scheduler's eviction notice, if any."""
    failed_at: float | None = None

    # The end (stop.py, finish.py)
    ending: Ending | None = None
    """How the ranks are being stopped: by a save, SIGTERM or SIGKILL. They have until `ending_until` for it."""
    ending_since: float = 0.0
    ending_until: float = 0.0
    termed_at: float | None = None
    """When the ranks got the signal to end. They are killed at `kill_at`."""
    kill_at: float = 0.0
    killing: bool = False
    """Whether the shim has been asked to kill the job's processes, and has not finished yet."""
    swept: bool = False
    """Whether that cleanup has finished."""
    linger_dump_requested: bool = False
    """Whether stacks were requested of processes that stay alive after their script has finished."""
    linger_dump_done: bool = False

    # Requests to stop or save at a common step
    ask: StopProposal | None = None
    """The latest request to stop or save. The ranks read it from the *control block* in their heartbeat block."""
    sequence: int = 0
    """The number of that request, by which the ranks acknowledge it."""
    saving: bool = False
    """Whether a requested save is under way."""
    common: CommonAnswer | None = None
    """This node's latest reply in the negotiation of a common step."""
    common_taken: int = 0
    """The sequence number of the proposal that is in the control blocks."""
    saved_at: int | None = None
    """The step, not a time, of the latest requested save."""

    # What the ranks have reported about their resume
    resumed_step: int | None = None
    resumed_from: str | None = None
    resumed_tier: str = ""
    """The kind of storage that the state came from, such as memory or disk."""
    resume_verified: bool | None = None
    """Whether every check has found the restored weights equal to the saved ones; None before the first check."""
    resume_agreed: set[str] = field(default_factory=set)
    """The other parts of the state, "optimizer" or "data", that a rank has found equal to the save."""
    skipped: list[dict[str, str]] = field(default_factory=list)
    """The `path` and `reason` of each save that the resume has passed over."""

    # What they have reported about their training and its saves
    total_steps: int = 0
    checkpoints: list[CheckpointInfo] = field(default_factory=list)
    pruned: list[int] = field(default_factory=list)
    """The steps of the checkpoints that were deleted."""
    disposable: list[int] = field(default_factory=list)
    """The steps of the checkpoints to delete if the job succeeds."""
    script_save: ScriptSave | None = None
    protection: Protection | None = None
    """What saves the script's state, as the ranks have reported it."""
    save_failures: list[dict[str, Any]] = field(default_factory=list)
    resume_risks: list[ResumeRisk] = field(default_factory=list)
    bad_losses: list[BadLoss] = field(default_factory=list)
    appended: dict[str, int | None] = field(default_factory=dict)
    """The size of each data file when a rank first opened it for appending; None if a rank had emptied it."""
    warnings: list[str] = field(default_factory=list)

    # Timers and timeouts
    abort_until: float | None = None
    """Set once the ranks were asked to abort their communicators."""
    collective_limit_s: float = 0.0
    """The longest timeout that any process group would have under plain torchrun."""
    collective_timeout_s: float = 0.0
    """The shortest timeout that is in force for any process group."""
    running_since: float | None = None
    snapshot_until: float | None = None
    """The deadline for ranks to finish their snapshots after a fault."""

    # Writing the last snapshot to disk (snapshots.py)
    is_writing: bool = False
    """Whether the snapshot's writer is running, after this attempt's ranks have gone."""
    write_until: float | None = None
    """Its deadline, unless the coordinator has ordered the write and keeps the time."""
    write_result: Persisted | None = None

    # Ranks that the script has started itself (spawned.py)
    groups: list[SpawnedGroup] = field(default_factory=list)
    """The process groups that the script has started, until they expire."""
    group_count: int = 0
    """How many such groups there have been. They are numbered from 1."""

    def worker(self, rank: int) -> WorkerRecord:
        """Return the rank's record, which is created on first use."""
        return self.workers.setdefault(rank, WorkerRecord(rank))

    @property
    def living(self) -> list[WorkerRecord]:
        """Ranks with a process."""
        return [worker for worker in self.workers.values() if worker.alive and worker.pid]

    @property
    def spawned(self) -> SpawnedGroup | None:
        """The group that takes the script's place in the reports."""
        return choose_group(self.groups) if self.groups and len(self.workers) == 1 else None

    @property
    def ranks(self) -> dict[int, WorkerRecord]:
        """The processes that are reported as the ranks."""
        group = self.spawned
        return self.workers if group is None else group.members

    @property
    def living_ranks(self) -> list[WorkerRecord]:
        return [worker for worker in self.ranks.values() if worker.alive and worker.pid]

    @property
    def living_children(self) -> list[WorkerRecord]:
        return [child for group in self.groups for child in group.children if child.alive]

    @property
    def accountable(self) -> dict[int, WorkerRecord]:
        """The processes whose failures are the attempt's."""
        group = self.spawned
        if group is None or not group.has_failed:
            return self.workers
        return {rank: member for rank, member in group.members.items() if group.is_accountable(member)}

    def child(self, pid: int) -> WorkerRecord | None:
        """Return the record of a process in the newest group that it has joined."""
        return next((child for group in reversed(self.groups) for child in group.children if child.pid == pid), None)

    def group_number(self, rendezvous: str, size: int, rank: int) -> int:
        """Return the number of the group that awaits this rank, or else that of a new one."""
        awaiting = (group.number for group in self.groups if group.awaits(rendezvous, size, rank))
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
                group.record_command(unix)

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
        if not self.launches or self.living or self.relaunching or self.lost_launch is not None:
            return False
        if not self.torchrun:
            return True
        return bool(self.workers) and not any(worker.alive for worker in self.workers.values())

    @property
    def stopped_at(self) -> int | None:
        """The common step at which every rank obeyed a stop request."""
        steps = {worker.stopped_at for worker in self.workers.values()}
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
        worker.notice = self.notice
        worker.after = event.after
        worker.where = event.after.where or worker.where

        has_script_and_threads_ended = Flag.FINISHED | Flag.THREADS_JOINED in worker.flags
        if event.signal in _CRASH_SIGNALS and has_script_and_threads_ended and worker.signalled_unix is None:
            # C++ libraries may abort during interpreter teardown, when the script's work is already done.
            # `lingered` makes the rank count as successful, whatever its exit status.
            worker.lingered = True
            self.warn(f"rank {event.rank}: {event.signal} during interpreter teardown, after the script had succeeded")

    def record_notice(self, text: str) -> None:
        """Record an eviction notice. It applies to ranks killed by an external signal before or after it."""
        self.notice = text
        for worker in self.workers.values():
            worker.notice = text

    def apply_rank_event(self, rank: int, note: RankEvent, now: float) -> None:
        """Apply a rank event. Unknown kinds are ignored for forward compatibility."""
        worker = self.worker(rank)
        # A member's events arrive among the script's, with the member's pid as `sender`.
        if "sender" in note:
            worker = self.child(note["sender"]) or WorkerRecord(rank)  # its group may have expired
            rank = worker.rank
        for group in self.groups:
            group.apply_event(worker, note, now)
        match note.get("kind"):
            case RankEventKind.ERROR_REPORT:
                worker.record_error(note, now)
            # An exception in flight, the `candidate`, is LEAVING once nothing can catch it. It is CAUGHT while an
            # except clause runs, and HANDLED once the script has gone on.
            case RankEventKind.LEAVING if worker.candidate is not None and worker.leaving_at is None:
                worker.leaving_at = now
                worker.catching = False
            case RankEventKind.CAUGHT:
                worker.leaving_at = None
                worker.catching = True
            case RankEventKind.HANDLED:
                worker.handled()
            case RankEventKind.SYNCHRONIZED:
                worker.synchronized = note
            case RankEventKind.THREAD_ENDED:
                worker.thread = note

            case RankEventKind.SESSION:
                self._take_resume(note)
                worker.record_restore(note)
            case RankEventKind.WEIGHTS_CHECKED:
                self.resume_verified = bool(note.get("equal")) and self.resume_verified is not False
            case RankEventKind.STATE_CHECKED:
                self.resume_agreed.add(str(note.get("part")))
            case RankEventKind.CHECKPOINT:
                self._take_checkpoint(note)
            case RankEventKind.SCRIPT_SAVED:
                self._take_script_save(note)
            case RankEventKind.PROTECTION:
                self.protection = Protection(
                    saver=str(note.get("saver")),
                    loop=str(note.get("loop")),
                    has_loaded=note.get("has_loaded"),
                    ranks=note.get("ranks", 0),
                    global_batches=tuple(note.get("global_batches", ())),
                    reread_s=note.get("reread_s", 0),
                    missing=tuple(note.get("missing", ())),
                )
            case RankEventKind.PRUNED:
                self._take_pruned(note)
            case RankEventKind.DISPOSABLE:
                self.disposable = [int(step) for step in note.get("pruned") or []]
            case RankEventKind.SAVE_FAILED:
                details = {key: note.get(key) for key in ("step", "error", "path", "disk_full")}
                self.save_failures = [*self.save_failures, {**details, "rank": rank}][-MAX_WARNINGS:]
                self._end_save(int(note.get("step") or 0), saved=False)

            case RankEventKind.FINISHED if not note.get("exit_code"):
                worker.over_unix = float(note["at"])
                if worker.candidate is not None:
                    worker.handled()  # the script finished before the watcher saw the exception handled
            case RankEventKind.HOLDS | RankEventKind.HELD:
                worker.record_snapshot_event(note)
            case RankEventKind.STOPPED_AT:
                worker.stopped_at = int(cast("int", note["step"]))

            case RankEventKind.GROUP:
                self._take_process_group(worker, note)
            case RankEventKind.PIPELINE_STAGE:
                worker.stages.add(int(note.get("index") or 0))
            case RankEventKind.SHARDED_MODULE:
                worker.sharded_modules[int(note.get("index") or 0)] = str(note.get("name"))
            case RankEventKind.BOUND:
                worker.bound = [*worker.bound, int(note.get("inode") or 0)][-MAX_FILES:]
            case RankEventKind.APPENDS:
                self._take_append(note)

            case RankEventKind.MEASURED:
                worker.measured = {name: note.get(name) for name in FIELDS}
            case RankEventKind.RESUME_RISK if should_add(risk := parse_risk(note), self.resume_risks):
                self.resume_risks = [*self.resume_risks, risk]
            case RankEventKind.BAD_LOSS:
                self._take_bad_loss(parse_bad_loss(rank, note))
            case RankEventKind.LOSS_COURSE:
                self._take_loss_course(LossCourse(int(note.get("step") or 0), bool(note.get("finite"))))
            case RankEventKind.HEALTHY_SAVE:
                save = HealthySave(int(note.get("step") or 0), str(note.get("path")))
                self._take_loss_course(LossCourse(finite=True, save=save))
            case RankEventKind.WARNING:
                self.warn(f"rank {rank}: {note.get('message')}")

    def _take_process_group(self, worker: WorkerRecord, note: RankEvent) -> None:
        code = int(note.get("code") or 0)
        worker.groups.add(code)
        if note.get("whole"):
            worker.whole_groups.add(code)
        else:
            worker.whole_groups.discard(code)

        worker.record_group(note)
        self._take_timeout(float(note.get("timeout_s") or 0.0))
        self.collective_limit_s = max(self.collective_limit_s, float(note.get("limit_s") or 0.0))

    def _take_bad_loss(self, loss: BadLoss) -> None:
        """Keep the attempt's first bad loss and its latest."""
        if is_news(loss, self.bad_losses[-1] if self.bad_losses else None):
            self.bad_losses = [*self.bad_losses[:1], loss]

    def _take_loss_course(self, course: LossCourse) -> None:
        """Add to the latest bad loss what has become of the loss since."""
        if self.bad_losses:
            self.bad_losses = [*self.bad_losses[:-1], with_course(self.bad_losses[-1], course)]

    def _take_append(self, note: RankEvent) -> None:
        path = str(note.get("path"))
        if note.get("emptied"):
            self.appended[path] = None
        elif len(self.appended) < MAX_FILES:
            self.appended.setdefault(path, int(note.get("size") or 0))

    def _take_timeout(self, seconds: float) -> None:
        """Record a process group's timeout, keeping the shortest."""
        if seconds > 0.0:
            self.collective_timeout_s = min(seconds, self.collective_timeout_s or seconds)

    def _take_resume(self, note: RankEvent) -> None:
        """Record where the training has resumed, from the first rank that says so, and how long it is."""
        if self.resumed_step is None:
            self.resumed_step = int(note.get("resumed_step") or 0)
            self.resumed_from = note.get("checkpoint")
            self.resumed_tier = str(note.get("tier") or "")
            self.skipped = [
                {"path": str(save.get("path")), "reason": str(save.get("reason"))} for save in note.get("skipped") or []
            ]
        self.total_steps = int(note.get("total_steps") or self.total_steps)

    def _take_script_save(self, note: RankEvent) -> None:
        self.script_save = ScriptSave(
            step=int(note.get("step") or 0),
            path=str(note.get("path")),
            obeys=bool(note.get("obeys")),
            next_s=float(note.get("seconds") or 0.0),
            resumable=bool(note.get("resumable", True)),
            how=str(note.get("how") or ""),
            arguments=str(note.get("arguments") or ""),
            lacks=str(note.get("lacks") or ""),
            is_export=bool(note.get("is_export")),
            lead=note.get("lead", 0),
            ranks=int(note.get("ranks") or 0),
            expendable_steps=int(note.get("expendable_steps") or 0),
            origin=str(note.get("origin") or ""),
        )
        self._end_save(self.script_save.step)

    def _take_pruned(self, note: RankEvent) -> None:
        deleted_steps = [int(old) for old in note.get("pruned") or []]
        self.pruned = [*(old for old in self.pruned if old not in deleted_steps), *deleted_steps][-MAX_PRUNED:]
        self.checkpoints = [info for info in self.checkpoints if info.step not in deleted_steps]

    def _take_checkpoint(self, note: RankEvent) -> None:
        step = int(cast("int", note["step"]))
        saved = CheckpointInfo(
            step=step,
            batch=str(note.get("batch") or ""),
            path=str(note.get("path") or ""),
            bytes=int(note.get("bytes") or 0),
            seconds=float(note.get("seconds") or 0.0),
            blocked_s=float(note.get("blocked_s") or 0.0),
        )
        self._take_pruned(note)
        # After a resume from an older checkpoint, a step whose checkpoint was deleted may be saved again.
        self.pruned = [old for old in self.pruned if old != step]
        self.checkpoints = [*(info for info in self.checkpoints if info.step != step), saved][-MAX_CHECKPOINTS:]
        self._end_save(step)

    def _end_save(self, step: int, *, saved: bool = True) -> None:
        """Close the open request for a save, if it was for this step or an earlier one.

        A failed save closes it too, so that the next request can be served.
        """
        ask = self.ask
        if ask is not None and ask.kind == StopKind.SAVE and ask.confirmed and ask.step <= step:
            self.saved_at = step if saved else self.saved_at
            self.saving = False


# --- the state that lasts across attempts

MIN_SETTLE_S: Final = 0.15
"""How long to wait after a failure: a rank's death is often seen after its peers' secondary errors."""
KILLED_SETTLE_S: Final = 0.05
"""The shorter wait that applies if the first failure is a death by signal."""
SETTLE_S: Final = 1.0
"""The longest wait, which applies while another rank's exception is still unwinding."""
MAX_REMOVED: Final = 64

TRANSITIONS: Final[dict[Doing, frozenset[Doing]]] = {
    Doing.IDLE: frozenset({Doing.SETUP, Doing.STARTING, Doing.STOPPING}),
    Doing.SETUP: frozenset({Doing.STARTING, Doing.FAILED, Doing.STOPPING}),
    Doing.STARTING: frozenset({Doing.RUNNING, Doing.FAILED, Doing.FINISHED, Doing.STOPPING}),
    Doing.RUNNING: frozenset({Doing.FAILED, Doing.FINISHED, Doing.STOPPING}),
    Doing.FAILED: frozenset({Doing.STOPPING}),
    Doing.FINISHED: frozenset({Doing.STOPPING}),
    Doing.STOPPING: frozenset({Doing.IDLE}),
}


class IllegalMoveError(Exception):
    """A bug in the node state machine. The message lists the recent transitions."""


class NodeState:
    """The state of one job, for one incarnation of the agent. `now` is the time of the event being handled."""

    def __init__(
        self, job: str, node: str, *, setup: bool, exit_s: float, setup_s: float | None, standby_bytes: int
    ) -> None:
        self.job = job
        self.node = node
        self.has_gpus = False
        self.setup = setup
        """Whether this node must still run the job's setup commands."""
        self.exit_s = exit_s
        """How long an idle process may outlive its script."""
        self.setup_s = setup_s
        """The timeout of the setup commands."""
        self.standby_bytes = standby_bytes
        """The memory limit per standby; 0 disables standbys."""

        self.standbys_requested = False
        self.standbys_hurried = False
        """Whether the standbys were told, after a fault, to finish their imports at full speed."""
        self.spare_requested = False
        """Whether standbys were requested for this node as a spare."""
        self.standby_tries = 0
        self.host_memory = HostMemoryChanged()

        self.now = 0.0
        self.doing = Doing.IDLE
        self.seen = 0
        """The newest attempt that this node has begun or need not begin. Only a later one is started."""
        self.record = AttemptRecord()
        self.order: JobOrder | None = None
        self.shim_ready = False
        self.shim_requested = False

        self.collecting = 0
        """The incident whose diagnostics are being collected, or 0."""
        self.collect_until = 0.0
        self.collect_shortened = False
        """Whether the diagnostics deadline was shortened because a kill is pending."""
        self.collected = 0
        """The latest incident whose collection has ended."""

        self.save_taken = 0
        """The number of the latest save request that was taken up. `persist_taken` is the same for snapshot writes."""
        self.snapshot: MemoryCopy | None = None
        """The newest snapshot that a local rank has taken in any attempt."""
        self.outlook = OutlookChanged()
        """The signs that this node may soon lose its allocation."""
        self.persist_taken = 0
        self.persisted: Persisted | None = None

        self.term_seen = False
        """Whether a preemption signal has reached the agent or a rank in this attempt."""
        self.left_behind: list[str] = []
        """What the last cleanup could not kill or remove."""
        self.removed: list[str] = []
        """Leftover resources removed since the latest attempt began."""
        self.leave = ""
        """Why the agent is exiting at once, or ""."""
        self.alone: Ending | None = None
        """How to stop when the node shuts down without a coordinator."""
        self.released = False
        """Whether the job is over for this node."""

        self.out: list[NodeAction] = []
        """The actions that the current event has caused so far."""
        self._history: list[str] = []

    def transition(self, to: Doing) -> None:
        self._history = [*self._history[-40:], f"{self.now:.3f} {self.doing} -> {to} (attempt {self.record.attempt})"]
        if to not in TRANSITIONS[self.doing]:
            raise IllegalMoveError("\n".join(self._history))
        self.out.append(LogTransition(self.doing, to, self.record.attempt))
        self.doing = to

    def kill(self, why: str) -> None:
        """Request that all of the job's processes be killed, unless that is pending. Answered by CleanupFinished."""
        if not self.record.killing:
            self.record.killing = True
            self.out.append(KillAll(why))

    def record_cleanup(self, left: list[str], removed: list[str]) -> None:
        """Record the result of the shim's cleanup."""
        self.left_behind = left
        self.removed = [*self.removed, *removed][-MAX_REMOVED:]

    def failures(self, *, failing: bool | None = None) -> list[Failure]:
        """Return the attempt's failures in time order.

        `failing` selects whether exceptions still in flight count; by default they do once any rank has failed.
        """
        record = self.record
        job_failing = record.failed_at is not None if failing is None else failing
        why = record.ending.why if record.ending else ""
        outcomes = [
            failure_of(worker, self.node, job_failing=job_failing, why=why) for worker in record.accountable.values()
        ]
        failures = [failure for failure in outcomes if failure is not None]

        if record.node_failure:
            failures.insert(0, record.node_failure)
        # An observed job has no failures until one of the failed processes has exited.
        elif self.observing and all(record.accountable[failure.rank].alive for failure in failures):
            return []
        return sorted(failures, key=lambda failure: failure.at)

    @property
    def observing(self) -> bool:
        """Whether the job runs under `--observe`, which the runner expresses as an infinite exit timeout.

        As under torchrun, such a job fails only when a process has exited with an error.
        """
        return self.exit_s == math.inf

    @property
    def has_peers(self) -> bool:
        """Whether a multi-node attempt is active."""
        plan = self.record.plan
        return plan is not None and plan.nnodes > 1 and self.doing != Doing.IDLE

    @property
    def settled(self) -> bool:
        """Whether the failures are ready for root cause analysis.

        When one rank dies, its peers soon raise errors too, and the agent may see those first. So the coordinator must
        not judge at once. Counted from `failed_at`, the failures are settled after:

            KILLED_SETTLE_S   if the earliest one is a death by signal
            MIN_SETTLE_S      if no live rank still has an exception in flight
            SETTLE_S          otherwise

        Nothing is settled while the check of checkpoint.dir is under way.
        """
        record = self.record
        awaits_dir_check = record.dir_check_requested and not record.folder_shared
        if awaits_dir_check and record.node_failure is None and not record.killing:
            return False
        if record.failed_at is None or self.now >= record.failed_at + SETTLE_S:
            return True

        first = self.failures()[:1]
        if first and first[0].kind == FailureKind.SIGNALED:  # a kill is conclusive, whatever peers report later
            return self.now >= record.failed_at + KILLED_SETTLE_S
        if self.now < record.failed_at + MIN_SETTLE_S:
            return False
        # `fresh_candidate` is an exception in flight, after which its rank has made no progress.
        return not any(worker.error_report is None and worker.fresh_candidate() for worker in record.living_ranks)
