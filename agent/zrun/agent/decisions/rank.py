"""Records what the agent knows about a rank. From this record, attempt/rank_failure.py decides how it has failed.

A `RankEvent` is a dict that the rank has written for its agent, such as an error report. The *watcher* is zrun's thread
in the rank, which writes regular heartbeats.
"""

import math
from dataclasses import dataclass, field
from typing import Any, Final

from zrun.agent.decisions.exhaustion import Shortages
from zrun.core.diagnosis.measurements import Measurements
from zrun.core.ipc.events import RankEvent, RankEventKind
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.ipc.heartbeat_reader import HeartbeatState
from zrun.wire.report import ScriptSave

STILL_S: Final = 0.75
"""A rank without a heartbeat for this long is unresponsive. Its watcher thread beats over ten times as often."""
_MAX_CLEANUP_COLLECTIVES: Final = 30
"""After this many collectives, an except clause is considered to be training, not cleaning up."""


@dataclass(frozen=True, slots=True)
class PostMortem:
    """Facts gathered just after a rank's process exited."""

    peak_rss_bytes: int = 0
    memory_limit_bytes: int = 0
    """The cgroup limit; 0 if unlimited."""
    full_disks: tuple[str, ...] = ()
    """Descriptions of full file systems."""
    stack: str = ""
    """The stack that faulthandler wrote on the fatal signal."""
    where: str | None = None
    """The line of user code in that stack."""
    held_bytes: dict[str, int] | None = None
    """The host memory that zrun itself held shortly before, by use."""
    shortages: Shortages = field(default_factory=Shortages)


NOTHING_FOUND: Final = PostMortem()


@dataclass(slots=True)
class WorkerRecord:
    """One rank in one attempt. The node machine fills it from the rank's heartbeats, events and exit.

    Times ending in `_at` are monotonic. Those ending in `_unix` are for display and ordering.
    """

    rank: int
    pid: int = 0
    heartbeat: HeartbeatState | None = None

    # Exceptions. A rank reports one before it knows whether the script will catch it. So an exception is first the
    # `in_flight_error`, and then becomes either `caught_error` or the `error_report`.
    in_flight_error: RankEvent | None = None
    known_uncaught_at: float | None = None
    """When the error in flight was first reported as certain to be uncaught."""
    is_in_except_clause: bool = False
    """Whether the error in flight is in an except clause, from which the script may continue."""
    has_begun_leaving: bool = False
    """Like `known_uncaught_at`, but it stays set while the cleanup code raises and handles errors of its own."""
    collectives_at_error: int | None = None
    """Collectives completed when the error in flight was first seen; None until the next heartbeat is read."""
    caught_error: RankEvent | None = None
    error_report: RankEvent | None = None
    """The final report, of the error that has ended the script."""
    raised_at: float | None = None
    """When its final error report arrived."""
    thread_error: RankEvent | None = None
    """The exception that ended a background thread."""
    last_gpu_sync: RankEvent | None = None
    """The event that names the latest step in which the rank waited for its GPU, and that step's data."""

    # What the rank has reported when it stalled or ended
    evidence: Measurements = field(default_factory=Measurements)
    found_save: ScriptSave | None = None
    """A save of the script that looks complete, but that no step has followed."""

    # What the rank has set up
    groups: set[int] = field(default_factory=set)
    """The numeric codes of the process groups that the rank is a member of."""
    whole_groups: set[int] = field(default_factory=set)
    """The codes of the groups that include every rank of the attempt."""
    group_arguments: str = ""
    """How the numbers that it has passed to `init_process_group` differ from the launcher's."""
    pipeline_stages: set[int] = field(default_factory=set)
    sharded_modules: dict[int, str] = field(default_factory=dict)
    """The names of its FSDP modules, by their numbers in the heartbeat."""
    bound_socket_inodes: list[int] = field(default_factory=list)
    """The inodes of the newest sockets that its Python code has bound."""
    own_timeout: tuple[float, list[str]] | None = None
    """The shortest timeout that the script has given a process group, and the libraries that created the group."""
    restored_unix: float | None = None
    """When it had its state and could begin its first step."""
    restore_s: float | None = None
    """How long it took to restore the state."""

    # Its work while the attempt ends (exits/blocks.py)
    block_since: float | None = None
    awaits_since: float | None = None
    """Since when it has been waiting for other ranks."""
    computed_at: float = -math.inf
    moved_data_at: float = -math.inf
    wrote_at: float = -math.inf
    printed_at: float = -math.inf
    measured_from_step: int | None = None
    """The step that it had completed when these measurements began."""

    # The end of its script, which comes before the exit of its process
    script_finished_unix: float | None = None
    """When its script ended with code 0; its process may take a while longer."""
    handles_signals: bool = False
    """At that end, its script had a handler for a scheduler's signals."""
    finished_at: float | None = None
    """When its heartbeat first showed that the script had ended with code 0."""
    exited_early: bool = False
    """Whether the rank exited with code 0 while others needed it."""
    died_after_success: bool = False
    """Whether the process was killed while idle, or crashed in teardown, after its script had succeeded."""
    stopped_at_step: int | None = None
    """The step at which it has obeyed a stop request."""

    # The exit of its process
    summary_written: bool = False
    """Whether the exit summary has been appended to the rank's log."""
    ended_at: float | None = None
    ended_unix: float = 0.0
    exit_code: int | None = None
    signal: str | None = None
    last_lines: list[str] = field(default_factory=list)
    oom: bool = False
    """Whether the kernel's OOM killer killed the rank."""
    post_mortem: PostMortem = NOTHING_FOUND
    eviction_notice: str = ""
    signalled_unix: float | None = None
    """When zrun first sent a terminating signal. Anything later is a consequence."""

    # Clues to a hang, mostly from its latest stack
    where: str | None = None
    """The line of user code in the latest stack, if one was taken."""
    loader_where: str | None = None
    """The line of a busy worker of the loader that the rank was then waiting for."""
    library_call: str | None = None
    """The library function below `where`."""
    working: bool = False
    """Whether it was at work when that stack was taken."""
    in_save: bool = False
    """Whether the latest stack showed a thread in the middle of a save."""

    # Snapshots and measurements
    can_snapshot: bool = False
    """Whether the rank has memory for snapshots."""
    may_be_copying: bool = False
    """Whether a snapshot may be under way: the rank takes snapshots, and has not reported that it has stopped."""
    step_measurements: dict[str, Any] = field(default_factory=dict)
    """Measurements of the first steps; empty until reported."""

    # Its process and its heartbeat

    @property
    def alive(self) -> bool:
        return self.ended_at is None

    @property
    def booted(self) -> bool:
        return self.heartbeat is not None and self.heartbeat.pid != 0

    def is_responsive(self, now: float) -> bool:
        """Whether the watcher thread has run recently. If not, the rank cannot respond to requests."""
        return self.alive and self.heartbeat is not None and self.heartbeat.watcher_ran_at >= now - STILL_S

    @property
    def flags(self) -> Flag:
        return self.heartbeat.flags if self.heartbeat else Flag(0)

    @property
    def worked_at(self) -> float:
        """When the process last showed work after its script had ended, or 0."""
        return self.heartbeat.worked_at if self.heartbeat else 0.0

    @property
    def phase(self) -> Phase:
        return self.heartbeat.phase if self.heartbeat else Phase.BOOT

    @property
    def finished(self) -> bool:
        """Whether the script succeeded, even if its process then had to be killed."""
        return self.died_after_success or (self.ended_at is not None and self.exit_code == 0 and not self.exited_early)

    @property
    def left_unix(self) -> float | None:
        """When its script or its process ended with code 0, whichever came first. None if it runs or has failed."""
        if self.ended_at is not None and self.exit_code != 0:
            return None
        if self.ended_at is None:
            return self.script_finished_unix
        return min(self.ended_unix, self.script_finished_unix or self.ended_unix)

    def record_heartbeat(self, heartbeat: HeartbeatState) -> None:
        self.heartbeat = heartbeat
        if self.in_flight_error is not None and self.collectives_at_error is None:
            self.collectives_at_error = heartbeat.collectives_finished

    # Its exceptions

    def record_error(self, event: RankEvent, now: float) -> None:
        """Record an error report. The first final one wins; updates about the same exception keep its timers."""
        if event.get("final"):
            if self.error_report is None or not self.error_report.get("final"):
                self.error_report = event
                self.raised_at = now
            return
        # An exception is identified by its time, `at`. For a new one, forget what was known of the previous one.
        if self.in_flight_error is None or self.in_flight_error.get("at") != event.get("at"):
            self.known_uncaught_at = None
            self.is_in_except_clause = False
            self.collectives_at_error = None
        self.in_flight_error = event

    def mark_error_caught(self) -> None:
        self.caught_error = self.in_flight_error
        self.in_flight_error = None
        self.has_begun_leaving = False
        self.known_uncaught_at = None
        self.is_in_except_clause = False

    def if_current_step(self, event: RankEvent | None) -> RankEvent | None:
        """Return the event unless the rank has since begun a later step."""
        if event is None:
            return None
        # In an error report, "reached" is the step that the heartbeat showed when the exception was first seen.
        event_step = int(event.get("reached") or event.get("step") or 0)
        if self.heartbeat is not None and self.heartbeat.step > event_step:
            return None
        return event

    def current_in_flight_error(self) -> RankEvent | None:
        """Return the exception in flight, unless the rank has since made progress, even inside its except clause."""
        collectives_done = self.heartbeat.collectives_finished if self.heartbeat is not None else 0
        if self.is_in_except_clause and self.collectives_at_error is not None:
            collectives_since_error = collectives_done - self.collectives_at_error
            if collectives_since_error > _MAX_CLEANUP_COLLECTIVES:
                return None
        return self.if_current_step(self.in_flight_error)

    @property
    def is_in_block(self) -> bool:
        """Whether the script's cleanup code is running for an exception, and is going to pass that on."""
        if not self.alive or self.raised_at is not None or self.in_flight_error is None:
            return False
        return self.has_begun_leaving or (not self.is_in_except_clause and self.current_in_flight_error() is not None)

    @property
    def trains_on(self) -> bool:
        """Whether it has completed more than the step in progress since its attempt began to end."""
        if self.heartbeat is None or self.measured_from_step is None:
            return False
        return self.heartbeat.completed_step > self.measured_from_step + 1

    @property
    def fatal_error(self) -> RankEvent | None:
        """The report of the exception that is terminating the rank."""
        return self.error_report or (None if self.is_in_except_clause else self.current_in_flight_error())

    # Its other events

    def record_group(self, event: RankEvent) -> None:
        """Remember a new process group's timeout, if it is the script's own choice and the shortest so far."""
        # `timeout_s` is the timeout in force, and `limit_s` the one that would apply under plain torchrun. If they are
        # equal, zrun has not changed it.
        seconds = float(event.get("timeout_s") or 0.0)
        if seconds and seconds == event.get("limit_s") and (self.own_timeout is None or seconds < self.own_timeout[0]):
            self.own_timeout = (seconds, list(event.get("libraries") or []))

    def record_restore(self, event: RankEvent) -> None:
        """Record when the loop was ready for its first step, from an event that says at which step it begins.

        The event has `seconds` if zrun has restored the state, and `total_steps` if a framework has begun to train. One
        with neither is of a script's own resume. That may be noticed only in the first step, so its time is not used.
        """
        if "seconds" in event and self.restore_s is None:
            self.restored_unix = event.get("at")
            self.restore_s = event["seconds"]
        elif event.get("total_steps") and self.restored_unix is None:
            self.restored_unix = event.get("at")

    def record_snapshot_event(self, event: RankEvent) -> None:
        """Apply HOLDS, "I take snapshots from now on", or HELD, "I have no snapshot under way"."""
        self.can_snapshot = True
        self.may_be_copying = event["kind"] == RankEventKind.HOLDS


def ended_by_us(worker: WorkerRecord) -> bool:
    """Whether the process exited after zrun signalled it, in which case its exit status is not a cause."""
    return (
        worker.signalled_unix is not None and worker.ended_at is not None and worker.ended_unix >= worker.signalled_unix
    )


def killed_in_handler(worker: WorkerRecord) -> bool:
    """Whether an external signal, unrelated to the exception being handled, killed the rank."""
    # SIGABRT is not external: a process sends it to itself, as when native code fails during the cleanup.
    return worker.is_in_except_clause and not ended_by_us(worker) and worker.signal not in {None, "SIGABRT"}
