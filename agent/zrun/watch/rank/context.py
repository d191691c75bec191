"""The per-process context of a rank: its heartbeat, event writer and settings.

The bootstrap initializes it, and other code gets it from `current_rank()`. It is a singleton because file descriptors,
signal handlers and the heartbeat belong to the process. A forked child, such as a DataLoader worker, detaches from it
so that it cannot report as the rank. Without an agent, reporting does nothing. This module must not import torch.

A rank reaches its agent in three ways:

    heartbeat        shared memory with its current step, phase and flags, which also brings the agent's requests
    event_writer     a file of events, such as warnings and error reports
    output_streams   its stdout and stderr, with *markers* that say which step and batch the next lines are from

The output is collected in *spools*, the files from which the agent makes the logs.
"""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType
from typing import TYPE_CHECKING, Any, TypeVar

from zrun.core import env
from zrun.core.batches.batch_id import BatchId
from zrun.core.diagnosis.risk_consequences import describe_risk
from zrun.core.diagnosis.risks import ONLY_REPORTED, SPOILING_RESTART, ResumeRiskError
from zrun.core.guard import Guard
from zrun.core.host.private_files import open_append
from zrun.core.ipc import meetings
from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.ipc.events import RankEventFields, RankEventKind, RankEventWriter
from zrun.core.ipc.heartbeat import Flag, Phase, heartbeat_path, wake_path
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter, StopRequest
from zrun.core.ipc.settings import RankSettings
from zrun.core.ipc.time_account import Part
from zrun.formats.batches.records import RecordWriter
from zrun.formats.logs.markers import encode_marker
from zrun.watch.rank.marked_stream import MarkedStream
from zrun.watch.rank.observers import BatchObserver, DeviceProgress, StepProfiler, StepTracer, TrainingProgress

if TYPE_CHECKING:
    from typing_extensions import Unpack

_Part = TypeVar("_Part")


@dataclass
class RankContext:
    """The state of this rank. `heartbeat` and `event_writer` are None without an agent and in a forked child.

    Many fields are not used in this file. They are here so that one feature can set them and another can read them.
    """

    rank: int
    world_size: int
    attempt: int
    settings: RankSettings
    started_at: float = field(default_factory=time.time, kw_only=True)
    """The Unix time at which this process became a rank. A standby has started, and imported zrun, long before."""

    # The ways to the agent
    heartbeat: HeartbeatWriter | None = None
    event_writer: RankEventWriter | None = None
    output_streams: dict[int, MarkedStream] = field(default_factory=dict)
    """stdout and stderr, by file descriptor. Step markers are never written to other files."""
    stderr_spool: Path | None = None
    """Warnings go here directly. The console gets them from the job's status, and they are not the script's output."""

    # A Session's data
    has_loader: bool = False
    """The Session has a Loader, and reports its own waits for data."""
    data_position_unknown: bool = False
    """A Session without a Loader has resumed after step 0, so the script must restore the data position."""

    # Callbacks
    pollers: list[Callable[[bool], None]] = field(default_factory=list)
    """Periodic checks. The training thread calls them with True at the end of each phase, and of a step if they are
    due by this rank's clock. zrun's *watcher* thread calls them with False, every 50 ms."""
    step_pollers: list[Callable[[bool], None]] = field(default_factory=list)
    """Like `pollers`, for the few that need the end of every step."""
    step_listeners: list[Callable[[int], None]] = field(default_factory=list)
    """Called on the training thread with each completed step. What they raise reaches the script. One may remove
    itself."""
    join_listeners: list[Callable[[], object]] = field(default_factory=list)
    """Called if this process, a task of srun, joins the other tasks' job at its first process group. Its rank, the
    world size and the job's folders have then changed, so whatever has stored one of them must read it again."""

    # The script's errors and its end
    script_caller: CodeType | None = None
    """The code of the function that calls the script, where the user's stack ends."""
    reported_error_serial: int = 0
    """The serial number of the last reported exception, or 0 once it was handled. Prevents duplicate reports."""
    catches_errors: bool = False
    """The watcher must report no exception, because zrun will catch it: during an extra save, or a launch."""
    passes_status: bool = False
    """The script is a command with zrun in front of it, so an exit status that it chooses is no failure."""
    has_script_ended: bool = False
    """The script has ended, so later exceptions are not reported."""
    update_count: int = 0
    """This process's calls of `optimizer.step()`, without nested and empty ones. A hang's report gives it."""

    # What kind of process this is
    is_forked_child: bool = False
    """This process is a forked child of the rank."""
    is_spawned_worker: bool = False
    """A worker that the script has started. Until it joins a process group, only its saves are followed."""
    hides_rank_variables: bool = False
    """The command runs once per node, and so sees no RANK or WORLD_SIZE of a launcher."""
    has_own_peers: bool = False
    """The job's only rank has been rank 0 of a larger group. `world_size` stays 1, since its peers save no state."""

    # Optional observers of the steps
    drill_tracer: StepTracer | None = None
    """Records each step of a *drill*, which compares a run with injected faults to an undisturbed one."""
    fault_injector: BatchObserver | None = None
    """Set in a drill that injects faults into this rank."""
    first_steps: StepProfiler | None = None
    """Set until the first steps have been measured."""
    device_steps: DeviceProgress | None = None
    """Tracks which steps the accelerator has finished. Session sets it."""

    # The current step and batch
    is_heartbeat_ahead: bool = False
    """The heartbeat already shows the next step, but the script is still finishing the previous one."""
    last_savable_step: int | None = None
    """The last step after which zrun could have saved. If the script now raises, the next attempt saves there."""
    session_sets_batch_ids: bool = False
    """A Session gives each step its batch id. Otherwise `show_batch` does."""
    batch_record: RecordWriter | None = None
    """Takes the samples of the batches of the script's own DataLoader."""
    is_replaying_batches: bool = False
    """The batches that are being read only return a loader to its position, and are not trained on."""

    command: CommandFolder | None = None
    """Set if zrun takes over the launches that the script makes."""
    training: TrainingProgress | None = None
    """The rank's Training, once there is one, for the modules below steps/. All others call `training_of`."""

    _shown_batch: BatchId | None = None
    """The batch that `show_batch` has last put into the heartbeat."""
    _shown_batch_name: str = ""
    _last_marker: tuple[int, str] = (0, "")
    """The step and the batch of the last marker in the output."""
    _risks: set[tuple[str, str]] = field(default_factory=set)
    _parts: dict[object, Any] = field(default_factory=dict)

    def part(self, create: "Callable[[RankContext], _Part]") -> _Part:
        """Return this rank's one instance of a class, which is created with the context at its first use.

        This is where a feature keeps its own state for the rank, as in `rank.part(StepData)`.
        """
        if create not in self._parts:
            self._parts[create] = create(self)
        part: _Part = self._parts[create]
        return part

    @property
    def is_automatic_restart(self) -> bool:
        """Whether zrun has begun this attempt by itself, and not for a launch, a requeue or a command."""
        return 0 < self.settings.requested_attempt < self.attempt

    def is_fatal(self, risk: str) -> bool:
        """Whether this attempt must end if it finds the risk."""
        return risk in self.settings.fatal_risks and not self._drills_through(risk)

    def is_fatal_at_restart(self, risk: str) -> bool:
        """Whether an automatic restart of this attempt would end if it found the risk."""
        return risk in self.settings.fatal_at_restart and not self._drills_through(risk)

    def _drills_through(self, risk: str) -> bool:
        """A drill lets a restart spoil the training, to show the difference."""
        return self.drill_tracer is not None and risk in SPOILING_RESTART

    def detach_after_fork(self) -> None:
        """Detach a forked child from the rank."""
        self.is_forked_child = True
        self.heartbeat = None
        if self.event_writer is not None:
            self.event_writer.forget()
        self.event_writer = None
        self.output_streams = {}
        self.stderr_spool = None
        self.drill_tracer = self.fault_injector = self.first_steps = self.device_steps = None
        self.batch_record = None
        self.pollers.clear()
        self.step_pollers.clear()
        self.step_listeners.clear()

    # Events and messages
    #
    # The console shows both the ranks' output and their events. So that no message appears twice, the text of an event
    # is written only to the rank's log.

    def note(self, kind: RankEventKind, **fields: "Unpack[RankEventFields]") -> None:
        """Write an event for the agent, if there is one."""
        if self.event_writer is not None:
            self.event_writer.write(kind, **fields)

    def warn(self, message: str) -> None:
        """Send a warning to the agent and add it to the log. Never raises."""
        self.note(RankEventKind.WARNING, message=message)
        self.print_warning(message)

    def print_warning(self, message: str) -> None:
        """Add a warning to the log, but send no event. The agent must learn of the matter in another way."""
        self._append_to_log(f"warning: {message}")

    def say(self, message: str) -> None:
        """Print a message of zrun among the script's output. Never raises.

        The marker before it lets the console and the log begin a new line, if the script has left one unfinished.
        It bypasses whatever the script has put in place of `sys.stderr`, such as a copy to its own log.
        """
        # 2 is stderr. Without an agent, or if the script has redirected it, nothing would remove a marker again.
        if 2 not in self.output_streams or not self.output_streams[2].is_connected:
            _print(message)
            return
        with contextlib.suppress(OSError, ValueError, AttributeError):
            sys.stderr.flush()
        with contextlib.suppress(OSError):
            os.write(
                2,
                encode_marker(*self._last_marker, time.time()) + f"zrun: {message}\n".encode(errors="backslashreplace"),
            )

    def report_change(self, message: str) -> None:
        """Tell the user of a change to their files, which any rank may have made. Never raises."""
        if self.rank == 0:
            self.say(message)
        else:
            self.warn(message)  # the console may show no output of this rank

    def say_in_log(self, message: str) -> None:
        """Like `say`, for something that the job's state also tells. It stays out of the command's own stderr."""
        self._append_to_log(message, encode_marker(*self._last_marker, time.time()).decode())

    def _append_to_log(self, message: str, marker: str = "") -> None:
        if self.stderr_spool is None:
            _print(message)
            return
        # `fdopen` has an import, which fails in a `__del__` during Python's teardown.
        with contextlib.suppress(OSError, ImportError), os.fdopen(open_append(self.stderr_spool), "ab") as spool:
            spool.write(f"{marker}zrun: {message}\n".encode(errors="backslashreplace"))

    # Risks to an exact resume

    def report_risk(self, code: str, what: str, hint: str) -> None:
        """Report, once, a reason why a resumed job may differ from an uninterrupted one.

        Args:
            code: A stable identifier of the kind of risk.
            what: The finding. Equal findings of several ranks or attempts are shown once.
            hint: What the user can do about it.

        Raises:
            ResumeRiskError: If `checkpoint.strict` is set, unless the code is in ONLY_REPORTED.

        """
        if (code, what) not in self._risks:
            self._risks.add((code, what))
            self.note(RankEventKind.RESUME_RISK, code=code, what=what, hint=hint)
            if self.event_writer is None:  # no launcher will print it
                _print(f"{describe_risk(code, what)}\n  {hint}")
        if self.settings.strict and code not in ONLY_REPORTED:
            raise ResumeRiskError(what, hint)

    def count_risks(self) -> int:
        """Return how many different risks this rank has reported."""
        return len(self._risks)

    def has_risk(self, code: str) -> bool:
        return any(reported == code for reported, _ in self._risks)

    # The heartbeat's flags, phase and progress

    def has_flag(self, flag: Flag) -> bool:
        return self.heartbeat is not None and self.heartbeat.has_flag(flag)

    def raise_flag(self, flag: Flag) -> None:
        if self.heartbeat is not None:
            self.heartbeat.raise_flag(flag)

    def lower_flag(self, flag: Flag) -> None:
        if self.heartbeat is not None:
            self.heartbeat.lower_flag(flag)

    def enter_phase(self, phase: Phase, name: str = "") -> None:
        self.poll(at_boundary=True)
        if self.heartbeat is not None:
            self.heartbeat.enter_phase(phase, name)

    def phase(self) -> tuple[Phase, str]:
        """Return the current phase and its name, such as that of a custom phase. The name may be empty."""
        return self.heartbeat.phase if self.heartbeat is not None else (Phase.SETUP, "")

    def report_progress(self) -> None:
        if self.heartbeat is not None:
            self.heartbeat.record_progress()

    def report_alive(self) -> None:
        """Show that the process is alive. Unlike `report_progress`, this does not say that its work has advanced."""
        if self.heartbeat is not None:
            self.heartbeat.record_watcher_alive()

    def stop_request(self) -> StopRequest | None:
        return self.heartbeat.stop_request() if self.heartbeat is not None else None

    @contextlib.contextmanager
    def counting_as_overhead(self) -> Iterator[None]:
        """Count the block's duration as zrun's overhead, and not as the script's time."""
        time_keeper = self.heartbeat.time_keeper if self.heartbeat is not None else None
        start = time_keeper.now() if time_keeper is not None else 0.0
        yield
        if time_keeper is not None:
            time_keeper.add_time_since(Part.ZRUN, start)

    # The current step and batch
    #
    # Both are published twice: in the heartbeat, and by a marker in the output. The two may differ for a moment:
    #
    #     call               heartbeat   output belongs to   is_heartbeat_ahead
    #     announce_step(8)   step 8      step 7              True
    #     begin_step(8)      step 8      step 8              False

    def announce_step(self, step: int) -> None:
        """Show `step` as the next one in the heartbeat. Its output marker is written when it really starts."""
        if self.heartbeat is not None:
            self.is_heartbeat_ahead = True
            self.heartbeat.begin_step(step, None)

    def begin_step(self, step: int, batch: BatchId | None, at: float) -> None:
        """Publish the start of `step`. `at` is the Unix time for the step marker in the output."""
        self.is_heartbeat_ahead = False
        self.session_sets_batch_ids |= batch is not None
        if self.heartbeat is not None:
            self.heartbeat.begin_step(step, batch)
        self.mark_step(step, batch, at)

    def show_batch(self, batch: BatchId | None) -> None:
        """Attribute the following output and failures to a batch that the script has read, or to none."""
        if batch != self._shown_batch and self.heartbeat is not None:
            self._shown_batch = batch
            self._shown_batch_name = "" if batch is None else str(batch)
            step = self.heartbeat.step()
            # None would leave the previous batch in the heartbeat. The id of all zeros stands for no batch.
            self.heartbeat.begin_step(step, batch or BatchId(0, 0, 0))
            output_step = step - 1 if self.is_heartbeat_ahead else step
            self.mark_step(max(0, output_step), None, time.time())

    def mark_step(self, step: int, batch: BatchId | None, at: float) -> None:
        """Write a marker that attributes the following output to `step` and `batch`, unless the last one does so.

        A Session passes the `batch`. For any other script, it is the one that `show_batch` has last named.
        """
        if not self.output_streams:
            return
        default_batch_name = "" if self.session_sets_batch_ids else self._shown_batch_name
        step_and_batch = (step, default_batch_name if batch is None else str(batch))
        if step_and_batch != self._last_marker:
            self._last_marker = step_and_batch
            marker = encode_marker(*step_and_batch, at)
            marked_destination = None
            for stream in self.output_streams.values():
                # stdout and stderr may have the same destination, which needs the marker only once.
                if stream.identity != marked_destination and stream.mark(marker):
                    marked_destination = stream.identity

    # Periodic checks

    def poll(self, *, at_boundary: bool, due: bool = True) -> None:
        """Call the step pollers, and the others if they are `due`. One that fails is removed, with a warning."""
        for poller in (*self.step_pollers, *(self.pollers if due else ())):
            try:
                poller(at_boundary)
            except Exception:
                # A guard for each call would cost more than most pollers do.
                # So the error is raised again inside a guard, which turns it into a warning.
                with Guard(f"monitor {getattr(poller, '__qualname__', type(poller).__name__)}", self.warn):
                    raise
                self.remove_poller(poller)

    def remove_poller(self, poller: Callable[[bool], None]) -> None:
        """Stop calling a poller of either kind, unless that has happened already."""
        for pollers in (self.pollers, self.step_pollers):
            with contextlib.suppress(ValueError):
                pollers.remove(poller)


def _print(message: str) -> None:
    try:
        sys.stderr.write(f"zrun: {message}\n")
        sys.stderr.flush()
    except (OSError, ValueError, AttributeError):
        pass  # stderr is closed, full or None


_here: list[RankContext] = []
"""Holds the process's one context, once that exists."""


def current_rank() -> RankContext:
    """Return this process's context. Without the bootstrap, it is built from torchrun's variables and has no agent."""
    if not _here:
        _here.append(_from_environment())
    return _here[0]


def armed_rank() -> RankContext | None:
    """Return the context if the bootstrap has made this process a rank. Unlike `current_rank`, this creates none."""
    if _here and _here[0].heartbeat is not None:
        return _here[0]
    return None


def _from_environment() -> RankContext:
    return RankContext(
        rank=int(env.get(env.ADDED_RANK) or env.of_rank("RANK") or 0),
        world_size=int(env.of_rank("WORLD_SIZE") or 1),
        attempt=int(env.get(env.ATTEMPT) or 0),
        settings=RankSettings.from_json(env.get(env.SETTINGS)),
    )


def spool_folder() -> Path | None:
    """Return the folder of the rank's raw output, events and stacks, or None without an agent."""
    folder = env.get(env.SPOOL_DIR) or env.get(env.ATTEMPT_DIR)
    return Path(folder) if folder else None


def spool_file(rank: RankContext, suffix: str) -> Path:
    """Return one of the rank's files in the spool directory. Call it only under an agent."""
    return Path(spool_folder() or "", f"rank-{rank.rank}.{suffix}")


def arm() -> tuple[RankContext, Path | None]:
    """Map the heartbeat and open the event file. The bootstrap calls this once.

    Returns:
        The context, and the spool directory if there is one.

    Raises:
        OSError, ValueError: If the agent's heartbeat file is missing or invalid.

    """
    rank = current_rank()
    shm_dir = env.get(env.SHM_DIR)
    folder = spool_folder()
    os.register_at_fork(after_in_child=rank.detach_after_fork)
    if shm_dir:
        path = heartbeat_path(Path(shm_dir), rank.rank)
        rank.heartbeat = HeartbeatWriter(path)
        env.put(env.HEARTBEAT, str(path))
    if folder:
        open_writers(rank, folder)
    return rank, folder


def open_writers(rank: RankContext, folder: Path) -> None:
    """Open the rank's files for events and batches in the spool directory. Raises OSError."""
    shm_dir = env.get(env.SHM_DIR)
    wake = wake_path(Path(shm_dir)) if shm_dir else None
    rank.event_writer = RankEventWriter(folder / f"rank-{rank.rank}.notes", wake)
    is_in_run_dir = folder == Path(env.get(env.ATTEMPT_DIR))  # the node has no local folder for its spools
    rank.batch_record = RecordWriter(folder, rank.rank, may_stall=is_in_run_dir)


@contextlib.contextmanager
def _in_meeting(channel: int) -> Iterator[None]:
    """Show the watchdog that this rank waits in a *meeting*, one of zrun's own exchanges among all ranks.

    The watchdog compares how many meetings each rank has completed. It counts only those that no rank can leave before
    all have entered. For those, `channel` numbers the connections that are used, and for any other it is 0.
    """
    rank = current_rank()
    rank.poll(at_boundary=True)
    heartbeat = rank.heartbeat
    if heartbeat is None:
        yield
        return

    heartbeat.enter_meeting(channel)
    counts = False
    try:
        yield
        counts = channel != 0  # not after an error, since some ranks may never have come
    finally:
        heartbeat.leave_meeting(counts=counts)


meetings.observers.append(_in_meeting)
