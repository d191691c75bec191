"""Records what is known about a rank, and combines its exit status, error report and heartbeat into a Failure.

The first cause wins: an error reported before zrun signalled the rank remains its failure, whatever killed it later.

`WorkerRecord` is the record, and `failure_of` draws the conclusion. A `RankEvent` is a dict that the rank has written
for its agent, such as an error report. The *watcher* is zrun's thread in the rank, which writes regular heartbeats.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Final

from zrun.agent.decisions.exhaustion import Shortages, blame_growth
from zrun.core.diagnosis.error_codes import ErrorCode
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.measurements import Measurements
from zrun.core.ipc.events import RankEvent, RankEventKind
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.ipc.heartbeat_reader import HeartbeatState
from zrun.core.strings.text import shorten_strings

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
    """One rank in one attempt. Times ending in `_at` are monotonic; `_unix` times are for display and ordering.

    The node machine fills it from the rank's heartbeats, events and exit. A rank reports an exception before it knows
    whether the script will catch it. The exception's state is spread over these fields:

        the exception                      is held in     and marked by
        unwinds the stack                  candidate
        is in an except clause             candidate      catching
        was handled; the script went on    caught
        can no longer be caught            candidate      leaving_at
        has ended the script               error_report   raised_at

    A successful end has two moments: the script ends (`over_unix`, `finished_at`), and then the process exits
    (`ended_unix`, `ended_at`). `left_unix` is the earlier of the two.
    """

    rank: int
    pid: int = 0
    heartbeat: HeartbeatState | None = None

    # Exceptions, and the events that help to locate them
    error_report: RankEvent | None = None
    """The final error report."""
    candidate: RankEvent | None = None
    """An exception seen in flight; may still be handled by the script."""
    leaving_at: float | None = None
    """When the candidate was first reported as certain to be uncaught."""
    catching: bool = False
    """Whether the candidate is in an except clause, from which the script may continue."""
    collectives_at_error: int | None = None
    """Collectives completed when the candidate was first seen; None until the next heartbeat is read."""
    synchronized: RankEvent | None = None
    """The event that names the latest step in which the rank waited for its GPU, and that step's data."""
    caught: RankEvent | None = None
    """The report of an exception that was later handled."""
    thread: RankEvent | None = None
    """The exception that ended a background thread."""

    # What the rank has set up
    groups: set[int] = field(default_factory=set)
    """The numeric codes of the process groups that the rank is a member of."""
    whole_groups: set[int] = field(default_factory=set)
    """The codes of the groups that include every rank of the attempt."""
    stages: set[int] = field(default_factory=set)
    """The pipeline stages that it runs."""
    sharded_modules: dict[int, str] = field(default_factory=dict)
    """The names of its FSDP modules, by their numbers in the heartbeat."""
    bound: list[int] = field(default_factory=list)
    """The inodes of the newest sockets that its Python code has bound."""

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
    after: PostMortem = NOTHING_FOUND
    """What the agent has found out just after the exit."""
    notice: str = ""
    """The scheduler's eviction notice, if any."""
    signalled_unix: float | None = None
    """When zrun first sent a terminating signal. Anything later is a consequence."""

    # Clues to a hang, mostly from its latest stack
    where: str | None = None
    """The line of user code in the latest stack, if one was taken."""
    loader_where: str | None = None
    """The line of a busy worker of the loader that the rank was then waiting for."""
    call: str | None = None
    """The library function below `where`."""
    working: bool = False
    """Whether it was at work when that stack was taken."""
    own_timeout: tuple[float, list[str]] | None = None
    """The shortest timeout that the script has given a process group, and the libraries that created the group."""
    in_save: bool = False
    """Whether the latest stack showed a thread in the middle of a save."""

    # How its script began and ended
    early: bool = False
    """Whether the rank exited with code 0 while others needed it."""
    over_unix: float | None = None
    """When its script ended with code 0; its process may take a while longer."""
    lingered: bool = False
    """Whether the process was killed while idle, or crashed in teardown, after its script had succeeded."""
    restored_unix: float | None = None
    """When it had its state and could begin its first step."""
    restore_s: float | None = None
    """How long it took to restore the state."""
    finished_at: float | None = None
    """When its heartbeat first showed that the script had ended with code 0."""
    raised_at: float | None = None
    """When its final error report arrived."""
    stopped_at: int | None = None
    """The step, not a time, at which it has obeyed a stop request."""

    # Snapshots and measurements
    can_snapshot: bool = False
    """Whether the rank has memory for snapshots."""
    may_be_copying: bool = False
    """Whether a snapshot may be under way: the rank takes snapshots, and has not reported that it has stopped."""
    measured: dict[str, Any] = field(default_factory=dict)
    """Measurements of the first steps; empty until reported."""

    @property
    def alive(self) -> bool:
        return self.ended_at is None

    @property
    def booted(self) -> bool:
        return self.heartbeat is not None and self.heartbeat.pid != 0

    @property
    def fatal_error(self) -> RankEvent | None:
        """The report of the exception that is terminating the rank."""
        return self.error_report or (None if self.catching else self.fresh_candidate())

    def record_group(self, note: RankEvent) -> None:
        """Remember a new process group's timeout, if it is the script's own choice and the shortest so far."""
        # `timeout_s` is the timeout in force, and `limit_s` the one that would apply under plain torchrun. If they are
        # equal, zrun has not changed it.
        seconds = float(note.get("timeout_s") or 0.0)
        if seconds and seconds == note.get("limit_s") and (self.own_timeout is None or seconds < self.own_timeout[0]):
            self.own_timeout = (seconds, list(note.get("libraries") or []))

    def record_restore(self, note: RankEvent) -> None:
        """Record when the loop was ready for its first step, from an event that says at which step it begins.

        The event has `seconds` if zrun has restored the state, and `total_steps` if a framework has begun to train. One
        with neither is of a script's own resume. That may be noticed only in the first step, so its time is not used.
        """
        if "seconds" in note and self.restore_s is None:
            self.restored_unix = note.get("at")
            self.restore_s = note["seconds"]
        elif note.get("total_steps") and self.restored_unix is None:
            self.restored_unix = note.get("at")

    def is_responsive(self, now: float) -> bool:
        """Whether the watcher thread has run recently. If not, the rank cannot respond to requests."""
        return self.alive and self.heartbeat is not None and self.heartbeat.beat_at >= now - STILL_S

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
        return self.lingered or (self.ended_at is not None and self.exit_code == 0 and not self.early)

    @property
    def left_unix(self) -> float | None:
        """When the rank finished with code 0, or None if it has not."""
        if self.ended_at is not None and self.exit_code != 0:
            return None
        return self.over_unix if self.ended_at is None else min(self.ended_unix, self.over_unix or self.ended_unix)

    def fresh_candidate(self) -> RankEvent | None:
        """Return the exception in flight, unless the rank has since made progress, even inside its except clause."""
        collectives_done = self.heartbeat.coll_done if self.heartbeat is not None else 0
        if self.catching and self.collectives_at_error is not None:
            collectives_since_error = collectives_done - self.collectives_at_error
            if collectives_since_error > _MAX_CLEANUP_COLLECTIVES:
                return None
        return self.if_current_step(self.candidate)

    def record_heartbeat(self, heartbeat: HeartbeatState) -> None:
        self.heartbeat = heartbeat
        if self.candidate is not None and self.collectives_at_error is None:
            self.collectives_at_error = heartbeat.coll_done

    def if_current_step(self, event: RankEvent | None) -> RankEvent | None:
        """Return the event unless the rank has since begun a later step."""
        if event is None:
            return None
        # In an error report, "reached" is the step that the heartbeat showed when the exception was first seen.
        event_step = int(event.get("reached") or event.get("step") or 0)
        if self.heartbeat is not None and self.heartbeat.step > event_step:
            return None
        return event

    def record_error(self, event: RankEvent, now: float) -> None:
        """Record an error report. The first final one wins; updates about the same exception keep its timers."""
        if event.get("final"):
            if self.error_report is None or not self.error_report.get("final"):
                self.error_report = event
                self.raised_at = now
            return
        # An exception is identified by its time, `at`.
        if self.candidate is None or self.candidate.get("at") != event.get("at"):
            self.leaving_at = None
            self.catching = False
            self.collectives_at_error = None
        self.candidate = event

    def record_snapshot_event(self, event: RankEvent) -> None:
        """Apply HOLDS, "I take snapshots from now on", or HELD, "I have no snapshot under way"."""
        self.can_snapshot = True
        self.may_be_copying = event["kind"] == RankEventKind.HOLDS

    def handled(self) -> None:
        """The exception in flight was caught."""
        self.caught = self.candidate
        self.candidate = None
        self.leaving_at = None
        self.catching = False


# --- from a record to a failure

OOM_NAMES: Final = ("OutOfMemoryError", "MemoryError")
LONGEST_LINE: Final = 4_000
"""Length limit for each of a failure's last lines. The log has the full text."""


def failure_of(worker: WorkerRecord, node: str, *, job_failing: bool, why: str) -> Failure | None:
    """Return the rank's failure, or None if it is healthy or succeeded.

    With `job_failing`, an exception that is still in flight counts as a failure.

    `why` is zrun's reason for ending the attempt, if it has one. The first case that applies decides:

    1. The rank has saved for a stop, and its script's signal handler has taken over: no failure.
    2. It has reported an error before zrun signalled it: that error.
    3. It has exited with code 0 while others needed it: EARLY.
    4. Its script had finished, but zrun killed it in the middle of a stalled save: HUNG.
    5. It is alive, or its script had succeeded: no failure.
    6. Otherwise, its exit status decides.
    """
    if Flag.HANDED_OVER in worker.flags:
        return None  # the state is saved, and a handler may end its rank in any way, also before the peers expect it

    # An exception in flight might yet be caught. It counts only once the job is failing or the process has died.
    in_flight = None
    if (job_failing or not worker.alive) and not _killed_in_handler(worker):
        in_flight = worker.fresh_candidate()
    report = worker.error_report or in_flight or _thread_error(worker)
    if report is not None and _precedes_signal(worker, float(report.get("at") or 0.0)) and not worker.lingered:
        return _build_failure(worker, node, _classify_report(report, worker), float(report["at"]), report, None)

    if worker.early:
        at = worker.left_unix or worker.over_unix or worker.ended_unix
        return _build_failure(
            worker, node, FailureKind.EARLY, at, {}, "exited with code 0 before the other ranks finished"
        )
    if worker.lingered and worker.in_save and ended_by_us(worker):
        reason = "its last save had stalled and is incomplete: zrun ended the process"
        return _build_failure(
            worker, node, FailureKind.HUNG, worker.ended_unix, {"code": ErrorCode.SAVE_CUT_OFF}, reason
        )

    if worker.alive or worker.lingered:
        return None
    kind, message = _classify_exit(worker, why)
    return None if kind is None else _build_failure(worker, node, kind, worker.ended_unix, {}, message)


def _killed_in_handler(worker: WorkerRecord) -> bool:
    """Whether an external signal, unrelated to the exception being handled, killed the rank."""
    # SIGABRT is not external: a process sends it to itself, as when native code fails during the cleanup.
    return worker.catching and not ended_by_us(worker) and worker.signal not in {None, "SIGABRT"}


def _thread_error(worker: WorkerRecord) -> RankEvent | None:
    """Return a background thread's exception if the process then failed by itself, not by an external signal."""
    failed_by_itself = not worker.alive and not ended_by_us(worker) and (worker.exit_code or worker.signal == "SIGABRT")
    event = worker.if_current_step(worker.thread) if failed_by_itself else None
    # The thread's report says nothing about the exit code of the process.
    return None if event is None else {**event, "exit_code": None}


def _describe_context(worker: WorkerRecord, report: RankEvent) -> str | None:
    """Describe an exception that may explain a stall, as in "had caught ValueError: bad row (train.py:40)".

    If the failure has an error `report`, only that exception is considered. Otherwise it may be one that has ended a
    thread, that was being handled, or that was caught in this step.
    """
    if report:
        if worker.catching and report is worker.candidate:
            return _describe_exception("was still handling", report)
        return None

    if (event := worker.if_current_step(worker.thread)) is not None:
        return _describe_exception(f"had lost its thread {event.get('thread') or '(unnamed)'} to", event)
    if _killed_in_handler(worker) and (handled := worker.fresh_candidate()) is not None:
        return _describe_exception("was still handling", handled)
    event = worker.if_current_step(worker.caught)
    return None if event is None else _describe_exception("had caught", event)


def _describe_exception(how: str, event: RankEvent) -> str:
    error = ": ".join(str(event[key]) for key in ("exception", "message") if event.get(key)) or "an exit"
    return f"{how} {error}" + (f" ({event['where']})" if event.get("where") else "")


def _precedes_signal(worker: WorkerRecord, at: float) -> bool:
    return worker.signalled_unix is None or at <= worker.signalled_unix


def ended_by_us(worker: WorkerRecord) -> bool:
    """Whether the process exited after zrun signalled it, in which case its exit status is not a cause."""
    return (
        worker.signalled_unix is not None and worker.ended_at is not None and worker.ended_unix >= worker.signalled_unix
    )


def _classify_report(report: RankEvent, worker: WorkerRecord) -> FailureKind:
    name = str(report.get("exception") or "")
    if name.endswith(OOM_NAMES) or worker.oom or report.get("oom"):
        return FailureKind.OOM
    return FailureKind.RAISED if name else FailureKind.EXITED


def _classify_exit(worker: WorkerRecord, why: str) -> tuple[FailureKind | None, str | None]:
    if worker.exit_code == 0:
        return None, None
    if ended_by_us(worker):
        how = worker.signal or ("" if worker.exit_code is None else f"code {worker.exit_code}")
        return FailureKind.ENDED_BY_US, "ended by zrun" + (f" ({how})" if how else "") + (f": {why}" if why else "")
    if worker.oom:
        whom = "" if worker.signal else "a child process was "
        return FailureKind.OOM, f"{whom}killed by the kernel: out of memory"
    if worker.signal is not None and worker.notice:
        return FailureKind.PREEMPTED, worker.notice
    if worker.signal is not None:
        return FailureKind.SIGNALED, f"killed by {worker.signal}, not by zrun"
    if worker.exit_code is None:
        return FailureKind.EXITED, "exited with an unknown status"
    return FailureKind.EXITED, None


def _measurements(worker: WorkerRecord, report: RankEvent, *, uses_stack: bool) -> Measurements:
    """Return the report's details for the diagnosis, and add those that the agent knows.

    `uses_stack` means that the failure's line comes from the rank's latest stack, whose details then apply too.
    """
    measurements = report.get("measurements", Measurements()).copy()
    if uses_stack and worker.call:
        measurements["inside"] = worker.call
    if uses_stack and worker.working:
        measurements["working"] = True
    if worker.own_timeout is not None:
        measurements["timeout_s"], measurements["timeout_libraries"] = worker.own_timeout
    return measurements


def _build_failure(
    worker: WorkerRecord, node: str, kind: FailureKind, at: float, report: RankEvent, message: str | None
) -> Failure:
    """Fill each field from the error report, which may be empty, or else from the heartbeat and the exit."""
    heartbeat = worker.heartbeat
    collective = None
    batch = None
    phase = None
    if heartbeat is not None:
        if heartbeat.in_collective or heartbeat.device_stalled:
            collective = f"{heartbeat.coll_op} #{heartbeat.coll_seq}"
        if heartbeat.batch is not None:
            batch = str(heartbeat.batch)
        phase = heartbeat.phase_name or heartbeat.phase.label

    # The status after zrun's own kill says nothing. A rank without a status gets the code that its error implies.
    exit_code = worker.exit_code
    signal = worker.signal
    if ended_by_us(worker):
        exit_code = signal = None
    if kind is FailureKind.EARLY:
        exit_code = 0  # even if the process had not exited yet
        signal = None
    if exit_code is None and signal is None and report:
        exit_code = report.get("exit_code") or (1 if report.get("exception") else None)

    related_exception = _describe_context(worker, report)
    failure = Failure(
        rank=worker.rank,
        node=node,
        kind=kind,
        at=at,
        exit_code=exit_code,
        signal=signal,
        exception=report.get("exception"),
        message=report.get("message") or message,
        # After a handled exception or one in a thread, the latest stack shows best where the rank stands.
        where=(worker.where if related_exception else None) or report.get("where") or worker.where,
        traceback=report.get("traceback") or worker.after.stack or None,
        step=report.get("step") or (heartbeat.step if heartbeat and heartbeat.step else None),
        batch=report.get("batch") or batch,
        phase=report.get("phase") or phase,
        collective=report.get("collective") or collective,
        pid=worker.pid or None,
        noticed=related_exception,
        last_lines=shorten_strings(worker.last_lines[-50:], LONGEST_LINE),
        peak_rss_bytes=worker.after.peak_rss_bytes or None,
        memory_limit_bytes=worker.after.memory_limit_bytes or None,
        held_bytes=worker.after.held_bytes,
        full_disks=list(report.get("full_disks") or worker.after.full_disks),
        code=str(report.get("code") or ""),
        failed_ranks=list(report.get("failed_ranks") or []),
        changed_keys=list(report.get("changed_keys") or []),
        device_step=report.get("device_step"),
        # Within a step, this would always be the step before, and so is left out.
        completed_step=(heartbeat.completed or None) if heartbeat and heartbeat.phase is not Phase.STEP else None,
        after_step=report.get("after_step"),
        in_first_step=bool(report.get("in_first_step")),
        sample=report.get("sample"),
        failed_read=report.get("failed_read"),
        step_data=report.get("step_data"),
        data=report.get("data"),
        epoch=report.get("epoch"),
        boundary=report.get("boundary"),
        measurements=_measurements(worker, report, uses_stack=bool(related_exception or not report.get("where"))),
        outage=report.get("outage"),
    )
    return _correct_blamed_data(failure, worker, report)


def _correct_blamed_data(failure: Failure, worker: WorkerRecord, report: RankEvent) -> Failure:
    """A failure names the batch that the rank was processing. Replace or remove that where it would mislead."""
    # A DataLoader worker has died. The rank's own line and batch are only where it has noticed that.
    if report.get("in_worker"):
        failure = replace(failure, where=report.get("where"), batch=report.get("batch"))
    # Every rank raises for a bad loss, even if another rank's samples have caused it.
    if failure.code == ErrorCode.BAD_LOSS:
        failure = replace(failure, data=None)
    failure = _locate_device_error(failure, worker.synchronized)
    # If a leak has used up a resource, such as memory or open files, that takes the blame instead of the data.
    failure = blame_growth(failure, report.get("shortages") or worker.after.shortages)

    # A GPU's error may stem from an earlier batch. But allocation is synchronous, so for out-of-memory it is this one.
    if failure.batch_is_suspect or failure.code == ErrorCode.DEVICE_OOM:
        return failure
    return replace(failure, batch=None, data=None)


def _locate_device_error(failure: Failure, announcement: RankEvent | None) -> Failure:
    """Add the step and the data of a GPU error, if they are known for certain.

    A GPU runs behind its host, so an error usually surfaces later than the step that caused it. In a *synchronized*
    step the rank waits for its GPU, and announces the step's data beforehand. An error there belongs to that step,
    whether the rank has raised or was aborted.
    """
    if announcement is None or failure.code != ErrorCode.DEVICE_ERROR or failure.step != announcement.get("step"):
        return failure
    if failure.phase not in {Phase.FIRST_STEP.label, Phase.STEP.label}:
        return failure

    return replace(
        failure,
        device_step=announcement.get("device_step"),
        step_data=announcement.get("step_data"),
        data=announcement.get("data"),
    )
