"""Runs one job on this node: executes the node state machine's actions and feeds the results back as events.

Decisions are made in zrun.agent.decisions; this folder connects them to files (storage.py), the shim (shim.py) and
the start of an attempt (launch.py).
"""

import math
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from signal import Signals
from typing import Final, assert_never

import msgspec
from structlog.typing import FilteringBoundLogger

from zrun.agent.attempt import Attempt
from zrun.agent.decisions import actions as a
from zrun.agent.decisions import events as e
from zrun.agent.decisions import pace
from zrun.agent.decisions.events import SpecChanged
from zrun.agent.decisions.exits import blocks
from zrun.agent.decisions.node import NodeMachine
from zrun.agent.decisions.snapshots import is_persisting
from zrun.agent.host.hardware import HardwareMonitor
from zrun.agent.job import added_ranks, diagnostics
from zrun.agent.job.context import Job
from zrun.agent.job.launch import Launcher
from zrun.agent.job.restart_undo import RestartUndo
from zrun.agent.job.shim import ShimLink
from zrun.agent.job.snapshot_writer import SnapshotWriter
from zrun.agent.job.versions import VersionRecorder
from zrun.agent.reporting import build_job_report, total_steps, urgent_fields
from zrun.agent.shim.client import KeepaliveThread, ShimStarter
from zrun.core.host.storage_thread import StorageStalledError
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.shim_start import start_shim
from zrun.core.storage.path import parse_location
from zrun.decisions.hang.patience import NCCL_TIMEOUT_S
from zrun.formats.checkpoint import pruning
from zrun.spec.copied_job import in_copy
from zrun.spec.job import JobSpec, spec_from_dict
from zrun.wire.final_report import write_final_report
from zrun.wire.metrics import ChartData, sends_chart_data
from zrun.wire.order import JobConfig, JobOrder
from zrun.wire.report import Doing, JobReport, WarnLine

_MAX_POLL_AGE_S: Final = 0.5
"""Heartbeats read longer ago than this predate a stall of the agent, and would make healthy ranks look hung."""
_SNAPSHOT_DELAY_S: Final = 2.0
"""While a snapshot is being written to disk, each poll holds back periodic snapshots for this long."""


class JobRunner(Job):
    """Drives the state machine of one job from the agent's event loop.

    The agent calls `apply_order` for each order, `poll` in its loop, `report` for each report, and `close` at the end.
    Whatever these find reaches the machine through `feed`, and `_execute` carries out the machine's actions. A slow
    action becomes a background task, with `run`, and feeds its result later.

    The base class, Job, holds the spec, the storage, the shim and the `attempt` with its open files.
    """

    def __init__(
        self,
        config: JobConfig,
        node: str,
        boot: str,
        gpus: int,
        hardware: HardwareMonitor,
        beats: KeepaliveThread,
        changed: Callable[[], None],
        log: FilteringBoundLogger,
        starter: ShimStarter = start_shim,
    ) -> None:
        """Set up the job. `changed` will be called whenever the coordinator should get a report at once.

        Raises msgspec.ValidationError for a config of another version, and OSError if the run directory is unusable.
        """
        super().__init__(config, node, boot, log)
        self.released = False
        """Whether the job is over for this node."""
        self.missing_mirror = ""
        self.mirrored_step = 0
        """The agent's SnapshotReplicator sets this and `missing_mirror`, for the report."""

        self._hardware = hardware
        self._request_report = changed
        self._launcher = Launcher(self, gpus, hardware)
        self.snapshot_writer = SnapshotWriter(self)
        self._restart_undo = RestartUndo(self, changed)
        self._version_recorder = VersionRecorder(self)
        self._shim_link = ShimLink(self, self._launcher, self.snapshot_writer, beats, starter)
        self.machine = NodeMachine(config.job, node, self._spec_event(), has_gpus=hardware.gpu_monitor is not None)

        self._events: deque[e.NodeEvent] = deque()
        self._feeding = False
        self._has_warned_of_gpus = False
        self._polled_at = time.monotonic()
        self._urgent_fields: tuple[object, ...] = ()
        """The last seen values of the parts of the state whose change must be reported at once."""
        # The run directory shows that an earlier agent, which may have crashed, has run this job on this node.
        if self.storage.shim_was_here:
            self.feed(e.PreviousAgentFound())

    @property
    def idle(self) -> bool:
        state = self.machine.state
        return state.doing in (Doing.IDLE, Doing.FINISHED) and not is_persisting(state)

    @property
    def is_steady(self) -> bool:
        """Whether the ranks are training and nothing is asked of them. The agent then polls less often."""
        attempt = self._current_attempt()
        if attempt is None or attempt.logs.is_behind or attempt.reported_heartbeats.any_stopped():
            return False
        return pace.is_steady(self.machine.state) and self.machine.deadline() is None

    @property
    def next_poll_at(self) -> float:
        return pace.next_poll_at(self.machine.state, self.machine.deadline(), self._polled_at)

    def _poll_early_if_steady(self) -> None:
        """Poll a steady job ahead of time, because a report or the choice of a stop step needs recent heartbeats."""
        if time.monotonic() > self._polled_at + pace.POLL_S and self.is_steady:
            self.poll()

    def update_config(self, config: JobConfig) -> None:
        """Apply a new job config. Existing secrets are retained if the coordinator sends none.

        Raises msgspec.ValidationError without changing anything.
        """
        self.submitted_spec = in_copy(spec_from_dict(config.spec))
        self.config = msgspec.structs.replace(config, secrets=config.secrets or self.config.secrets)
        self.redactor = self.redactor.with_secrets(config.secrets.values())
        self.feed(self._spec_event())

    def apply_order(self, order: JobOrder, lease_s: float) -> None:
        self._shim_link.set_lease(lease_s)
        self._poll_early_if_steady()
        if order.run is not None and order.run.attempt != self.machine.state.record.attempt:
            # Decide the memory limits before the machine sees the order, so that the launch waits until zrun has freed
            # what exceeds them.
            self.memory.expect_launch(after_oom=order.run.after_oom)
            self._poll_memory()
        self.feed(e.OrderReceived(order))

    def feed(self, event: e.NodeEvent) -> None:
        """Pass an event to the machine, and execute its actions. Events that those actions feed wait in a queue."""
        self._events.append(event)
        if self._feeding:
            return

        self._feeding = True
        try:
            while self._events:
                for action in self.machine.handle(self._events.popleft(), time.monotonic()):
                    self._execute(action)
        finally:
            self._feeding = False

        self._restart_undo.start_if_ordered()
        if self.attempt is not None:
            # A process group that the script has started, as with mp.spawn, is reported in place of the script.
            group = self.machine.state.record.reported_group
            self.attempt.reported_group = group.number if group is not None else 0
        if (fields := urgent_fields(self.machine.state)) != self._urgent_fields:
            self._urgent_fields = fields
            self._request_report()

    def poll(self) -> None:
        """Feed the machine with what has happened. Also called when a rank with urgent news wakes the agent."""
        self._polled_at = time.monotonic()
        attempt = self._current_attempt()
        state = self.machine.state
        self.storage.poll()
        self._restart_undo.poll()
        self._warn_of_unchecked_gpus()

        if attempt is not None and state.doing != Doing.IDLE:
            self._poll_attempt(attempt)
        self._poll_memory()
        due = self.machine.deadline()
        # For a moment after a failure, the machine awaits the other ranks' errors, until a TimeUp ends that wait.
        if (due is not None and time.monotonic() >= due) or not state.are_failures_settled:
            self.feed(e.TimeUp())

    def _warn_of_unchecked_gpus(self) -> None:
        gpu_monitor = self._hardware.gpu_monitor
        if gpu_monitor is not None and gpu_monitor.sample.reader_failure and not self._has_warned_of_gpus:
            self._has_warned_of_gpus = True
            self.warn(f"on {self.node}, {gpu_monitor.sample.reader_failure}")

    def _poll_attempt(self, attempt: Attempt) -> None:
        """Read the ranks' output, activity, events and heartbeats."""
        state = self.machine.state
        # This recreates the attempt's directory if the script has deleted it.
        self.storage.restore(attempt.paths, first_rank=min(attempt.ranks))
        attempt.logs.poll()
        if state.record.is_writing:
            # All nodes' writers must find the same newest snapshot, and the ranks must not overwrite it.
            attempt.heartbeats.delay_snapshots(time.monotonic() + _SNAPSHOT_DELAY_S)

        # Traffic to the rendezvous store is no sign of work, so the monitor must know its port.
        attempt.heartbeats.sampler.store_port = state.record.port
        # A rank writes its stacks to a file, which would pass for a save of the script's cleanup, and never let it end.
        attempt.sample(state.record.living_ranks, takes_stacks=not blocks.ranks_to_measure(state))
        # If the script has started a process group, that sample has covered only the group's ranks. Sample the script
        # too, so that its work at its exit is still seen.
        if attempt.reported_heartbeats is not attempt.heartbeats:
            attempt.heartbeats.sample(
                {script.rank: script.pid for script in state.record.living_workers}, time.monotonic()
            )

        # Heartbeats are read before the events, but fed after them. So when the machine sees step 8, it already has
        # every event that the rank wrote before step 8.
        heartbeats = attempt.heartbeats.read()
        for rank in attempt.ranks:
            self.read_events(rank)
        self.feed(e.HeartbeatsRead(heartbeats))
        if (work := attempt.measure_cleanup(blocks.ranks_to_measure(state))) is not None:
            self.feed(work)

        # A subprocess of the script, such as `pkill`, may explain the death of a rank that the script has started.
        added_ranks.follow_commands(self)
        # Look for leaks. zrun's own memory must not count as the job's.
        attempt.growth_monitor.poll(state.record.living_ranks, self.memory.held_by_zrun, total_steps(state))

    def read_events(self, rank: int) -> None:
        """Feed a rank's new events. Also called before its exit is fed, so that the machine knows its last error."""
        attempt = self.attempt
        if attempt is None:
            return
        for event in attempt.read_events(rank):
            kind = event.get("kind")
            if kind == RankEventKind.STARTED and rank == 0 and "sender" not in event:
                self._version_recorder.on_started(attempt.paths, self.redactor.value(event))
            # These two kinds concern the ranks that the script starts itself.
            if kind == RankEventKind.JOINED:
                added_ranks.admit(self, attempt, event)
            elif kind == RankEventKind.CHILD_EXITED:
                added_ranks.report_reaped(self, attempt, event)
            else:
                self.feed(e.RankEventRead(rank, self.redactor.value(event)))
        added_ranks.read_heartbeats(self, attempt)

    def _poll_memory(self) -> None:
        state = self.machine.state
        shim_pid = self.shim.pid if self.shim is not None else None
        budget_event = self.memory.poll(
            state, self.attempt, shim_pid, self._launcher.ranks.all_standby_pids, time.monotonic()
        )
        if budget_event != state.host_memory:
            self.feed(budget_event)

    def _current_attempt(self) -> Attempt | None:  # None while a new attempt is waiting to launch
        attempt = self.attempt
        return attempt if attempt and attempt.paths.attempt == self.machine.state.record.attempt else None

    def report(self) -> JobReport:
        """Return the job's part of the node's report, with recent heartbeats and without secrets."""
        self._poll_early_if_steady()
        # A job that is not steady needs a new poll too, if the agent has stalled since the last one.
        if time.monotonic() > self._polled_at + _MAX_POLL_AGE_S:
            self.poll()
        # If the poll itself has stalled, that time must not count towards the heartbeats' age.
        now = min(time.monotonic(), self._polled_at + _MAX_POLL_AGE_S)

        standbys = self._launcher.ranks.standby_bytes()
        report = build_job_report(
            self.machine.state,
            self._current_attempt(),
            now=now,
            standbys=standbys,
            held=self.memory.report(),
            missing_mirror=self.missing_mirror,
            mirrored_step=self.mirrored_step,
        )

        if self._hardware.gpu_monitor is not None:
            report = self._hardware.add_to_job(report, self._launcher.select_gpus(self.machine.state.record.plan))
        if self._restart_undo.is_running:  # the job is not over until its files are back
            report = msgspec.structs.replace(report, doing=Doing.STOPPING)

        if not self.redactor.active:
            return report
        hide = self.redactor.value
        return msgspec.structs.replace(report, metrics=hide(report.metrics), warnings=hide(report.warnings))

    def take_alerts(self) -> tuple[list[WarnLine], int]:
        return self.attempt.logs.take_alerts() if self.attempt is not None else ([], 0)

    def take_chart_data(self) -> ChartData | None:
        attempt = self._current_attempt()
        record = self.machine.state.record
        if attempt is None or record.plan is None or not sends_chart_data(record.plan.node_rank, record.plan.nnodes):
            return None
        data = attempt.logs.metrics.take_chart_data()
        # While ranks run, the newest loss is sent even without new points, since a restarted coordinator may lack it.
        return data if data.points or record.living_workers else None

    async def close(self) -> None:
        """Have the shim kill any remaining processes, drain their output and delete unredacted files."""
        for task in [*self._tasks]:
            task.cancel()
        await self._shim_link.close()
        await self._version_recorder.close()
        await self.storage.caught_up()
        self._restart_undo.poll()
        self._launcher.close_attempt()
        self.read_left_over()  # output of earlier attempts that has not reached the logs yet
        await self.storage.close()

    def _execute(self, action: a.NodeAction) -> None:
        launcher = self._launcher
        match action:
            case a.EnsureShim(why):
                self.log.info("starting shim", why=why)
                self.run(self._shim_link.start())
            case a.StartSetup(why):
                self.log.info("starting setup", why=why)
                launcher.start_task = self.run(launcher.start_setup())
            case a.EndSetup(why):
                self.log.warning("stopping setup", why=why)
                launcher.setup_timeout = why
                self._shim_link.kill_all()
            case a.AwaitGpuMemory(plan):
                self.run(launcher.await_gpu_memory(plan))
            case a.CheckSharedDir(plan, why):
                self.log.info("checking shared checkpoint.dir", attempt=plan.attempt, why=why)
                self.run(launcher.check_shared_dir(plan, self._shim_link.lease_s))
            case a.StartTorchrun(plan, number, why):
                self.log.info("launching attempt", attempt=plan.attempt, launch=number, why=why)
                launcher.close_attempt()
                launcher.start_task = self.run(launcher.start_ranks(plan))

            case a.WriteControlBlocks(ask, within_s, why):
                self.log.info("stop request", kind=ask.kind.name, step=ask.step, confirmed=ask.confirmed, why=why)
                if self.attempt is not None:
                    self.attempt.write_order(ask, within_s, why)
            case a.SignalRanks(ranks, name, why):
                self.log.info("signal", ranks=ranks, signal=name, why=why)
                self.feed(e.Signalled(ranks, time.time()))
                if self.attempt is not None:  # as for a dump, the main thread writes a byte to its wakeup pipe
                    self.attempt.reported_heartbeats.sampler.expect_dumps(time.monotonic())
                self._shim_link.signal(ranks, Signals[f"SIG{name}"])
            case a.AbortCommunicators(ranks, why):
                self.log.info("abort communicators", why=why)
                # As after a signal, whatever these ranks do from now on is no cause of failure.
                self.feed(e.Signalled(ranks, time.time()))
                if self.attempt is not None:
                    self.attempt.reported_heartbeats.request_abort()
            case a.KillAll(why):
                self.log.info("kill all", why=why)
                self._shim_link.kill_all()

            case a.Collect(incident, why):
                self.log.info("collect evidence", why=why)
                self.run(diagnostics.collect_evidence(self, incident))
            case a.AppendRankLog(rank, text):
                if self.attempt is not None:
                    self.attempt.logs.append_message(rank, f"[zrun: {text}]", "warning")

            case a.PrepareStandbys(why) if self.shim is not None:
                self.log.info("preparing standbys", why=why)
                launcher.ranks.prepare(self.shim)
            case a.PrepareSpare(plan, why) if self.shim is not None:
                self.log.info("preparing spare standbys", why=why)
                launcher.prepare_spare(self.shim, plan)
            case a.HurryStandbys(why) if self.shim is not None:
                self.log.info("hurrying standbys", why=why)
                self.shim.hurry_standbys()
            case a.DropStandbys(why) if self.shim is not None:
                self.log.warning("dropping standbys", why=why)
                launcher.ranks.forget()
                self.shim.drop_standbys()
            case a.PrepareStandbys() | a.PrepareSpare() | a.HurryStandbys() | a.DropStandbys():
                pass  # the shim is lost

            case a.PersistSnapshot(plan, why, beside_ranks):
                self.log.info("writing the newest snapshot to disk", why=why)
                self.snapshot_writer.start(
                    plan.node_rank, launcher.environment(plan, self.paths), beside_ranks=beside_ranks
                )
            case a.CancelPersist(why):
                self.log.info("cancelling the snapshot's write", why=why)
                self.snapshot_writer.cancel()
            case a.DeleteCheckpoints(steps):
                self.log.info("deleting disposable checkpoints", steps=steps)
                directory = parse_location(self.spec.checkpoint.dir, self.storage.folder.root)
                self.storage.post(partial(pruning.remove_steps, directory, steps))

            case a.Release(why):
                self.log.info("released", why=why)
                self.storage.settle_rescue_save(self.machine.state.record.attempt)
                self.released = True
            case a.LogTransition(previous, current, attempt):
                self.log.info("state changed", attempt=attempt, previous=previous, state=current)
                self._on_transition(current, attempt)
            case a.LogSpareFailure(why):
                self.log.info("cannot prepare spare standbys", why=why)
            case _:
                assert_never(action)

    def _on_transition(self, current: Doing, attempt: int) -> None:
        self.storage.deletion_watch.reset_check_interval()
        if current == Doing.FAILED:
            self._hardware.command.run_soon()  # the user's health command may find the cause
        if current in {Doing.IDLE, Doing.FINISHED}:
            # If zrun has renamed the script's output folder for this attempt, undo that.
            self.storage.put_output_back(attempt)
        # With several nodes, another's ranks may still be saving, so this waits for the job's release.
        if current is Doing.IDLE and (plan := self.machine.state.record.plan) is not None and plan.nnodes == 1:
            self.storage.settle_rescue_save(attempt)
        if current is Doing.FINISHED:
            self._store_final_report()

    def _store_final_report(self) -> None:
        try:
            write = partial(write_final_report, self.storage.folder, self.node, self.boot, self.report())
            self.storage.thread.post(write)
        except OSError as error:
            self.log.warning("cannot store the final report", error=str(error))

    def _spec_event(self) -> e.SpecChanged:
        """Return the settings that the state machine needs from the job spec."""
        # `setup` says whether the job's setup commands have yet to run, which is looked up on the storage.
        try:
            setup = self.spec.setup is not None and self.storage.thread.call(
                lambda: self.setup_markers.setup_wanted(self.spec)
            )
        except StorageStalledError:
            setup = True  # checked again before it runs
        return limits_of(self.spec, setup=setup)


def limits_of(spec: JobSpec, *, setup: bool) -> SpecChanged:
    limits = spec.watchdog
    exit_s = NCCL_TIMEOUT_S if limits.exit_s is None else limits.exit_s
    return SpecChanged(
        setup=setup,
        setup_s=limits.setup_s if limits.enabled and not spec.observe else None,
        # The state machine recognizes `--observe` by this infinite timeout.
        exit_s=math.inf if spec.observe else exit_s,
        standby_bytes=spec.standby.max_memory_bytes if spec.wants_standbys else 0,
    )
