"""Runs one job on this node: executes the node state machine's actions and feeds the results back as events.

Decisions are made in zrun.agent.machine; this module connects them to the shim, processes and files.
"""

import asyncio
import contextlib
import os
import time
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from signal import Signals
from typing import Any, Final, TypeVar, assert_never, cast

import msgspec
from structlog.typing import FilteringBoundLogger

from zrun.agent import attempt as agent_attempt
from zrun.agent.attempt import Attempt, drain_leftover_output
from zrun.agent.host import vitals
from zrun.agent.host.gpus import VISIBLE_DEVICES, count_visible, installed
from zrun.agent.host.hardware import HardwareMonitor
from zrun.agent.host.local_storage import LocalFolder
from zrun.agent.host_memory import HostMemory
from zrun.agent.launch import connectivity_check, preflight, shared_dir_check, torchrun
from zrun.agent.launch.ranks import LaunchConfig, RankLauncher
from zrun.agent.launch.setup import SetupMarkers, SetupRun
from zrun.agent.launch.setup_environment import SetupEnvironment, take_changes
from zrun.agent.launch.torchrun import AttemptPaths, describe_error
from zrun.agent.machine import actions as a
from zrun.agent.machine import events as e
from zrun.agent.machine.limits import limits_of
from zrun.agent.machine.node import NodeMachine
from zrun.agent.monitor import stacks as monitor_stacks
from zrun.agent.reporting import MemoryOverhead, build_job_report, urgent_fields
from zrun.agent.run_storage import RunStorage
from zrun.agent.shim.client import KeepaliveThread, ShimClient
from zrun.agent.shim.lease import MAX_PAUSE_S
from zrun.agent.shim.messages import ProcessExit, RankExit, ShimMessage, SpawnFailed, StandbyMessage
from zrun.core.env import select
from zrun.core.errors import LaunchError
from zrun.core.failure import Failure, FailureKind
from zrun.core.host.deleted_files import DeletionWatch, restore_own_log
from zrun.core.host.private_files import make_folder, make_unversioned_folder, open_append, write_text
from zrun.core.host.storage_thread import StorageStalledError
from zrun.core.ipc.events import RankEventKind
from zrun.core.logs.process_log import format_for_display
from zrun.core.redact import Redactor
from zrun.core.run_dir import RunFolder
from zrun.core.shadows import find_shadows
from zrun.spec.job import JobSpec, spec_from_dict
from zrun.wire.final_report import write_final_report
from zrun.wire.metrics import ChartData, sends_chart_data
from zrun.wire.order import JobConfig, JobOrder, LaunchPlan
from zrun.wire.report import Doing, JobReport, WarnLine

_FRESH_S: Final = 0.5
"""Heartbeats read longer ago than this predate a stall of the agent, and would make healthy ranks look hung."""
_REDACTED_FIELDS: Final = ("left", "removed", "holder")
"""Fields of shim messages that quote command lines or file names, which may contain secrets."""
_T = TypeVar("_T")


class JobRunner:
    """Drives the state machine of one job from the agent's event loop.

    Raises msgspec.ValidationError for a job config of another version, and OSError if the run directory is unusable.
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
    ) -> None:
        self._written_spec = spec_from_dict(config.spec)
        self.config = config
        self._redactor = Redactor(config.secrets.values())
        self.released = False
        self._shim_log_start = 0
        """Earlier bytes of the log are from previous shims."""
        self.memory = HostMemory(self._warn)
        self._node, self._boot, self._gpus, self._keepalives, self._changed = node, boot, gpus, beats, changed
        self._installed_gpus = cache(installed)
        self._hardware = hardware
        self._gpu_baseline: dict[int, int] = {}
        """The memory in use on the job's GPUs before its latest launch."""
        self._log = log.bind(job=config.job)
        self._folder = RunFolder(Path(config.run_dir))
        self._node_dir = self._folder.node(node)
        self._local = LocalFolder(config.job, self._node_dir)
        self.storage = RunStorage(self._folder.root, self._local.path, self._warn)
        self._deletion = DeletionWatch(self._folder.root)
        self._launching: asyncio.Task[None] | None = None
        """Prepares the files for setup or torchrun, and then starts it."""
        self._markers = SetupMarkers(self._node_dir)
        self._setup = SetupRun(self._node_dir)
        self._ranks = RankLauncher(config.job, self._node_dir, self._warn, self.storage.post)
        try:
            shim_was_here = self.storage.thread.call(self._open_node_dir)
        except StorageStalledError:
            shim_was_here = True  # a new shim finds out, once the storage answers
        except OSError:
            self._local.close(self._node_dir)
            self.storage.thread.close()
            raise
        self.machine = NodeMachine(config.job, node, has_gpus=hardware.gpus is not None, **self._limits())
        self._attempt: Attempt | None = None
        self._shim: ShimClient | None = None
        self._kills = 0
        self._events: deque[e.NodeEvent] = deque()
        self._feeding = False
        self._tasks: set[asyncio.Task[None]] = set()
        self._closing = False
        self._lease_s = 0.0
        self._polled_at = time.monotonic()
        self._urgent_fields: tuple[object, ...] = ()
        if shim_was_here:
            self.feed(e.PreviousAgentFound())

    def _open_node_dir(self) -> bool:
        """Create this node's part of the run directory, and return whether an earlier shim has used it."""
        make_folder(self._node_dir)
        return self._folder.node_lock(self._node).exists()

    # -- called by the agent's loop --------------------------------------------------------------------------------

    @property
    def spec(self) -> JobSpec:
        """The job's spec, with the variables and the interpreter that its setup commands have left on this node."""
        return self._markers.environment_of(self._written_spec).apply(self._written_spec, self.config.secrets)

    @property
    def _submitted_env(self) -> dict[str, str]:
        return self._markers.environment_of(self._written_spec).without_removed(self.config.env)

    @property
    def idle(self) -> bool:
        return self.machine.state.doing in (Doing.IDLE, Doing.FINISHED)

    @property
    def shim(self) -> ShimClient | None:
        return self._shim

    def update_config(self, config: JobConfig) -> None:
        """Apply a new job config. Existing secrets are retained if the coordinator sends none.

        Raises msgspec.ValidationError without changing anything.
        """
        self._written_spec = spec_from_dict(config.spec)
        self.config = msgspec.structs.replace(config, secrets=config.secrets or self.config.secrets)
        self._redactor = self._redactor.also(config.secrets.values())
        self.feed(e.SpecChanged(**self._limits()))

    def apply_order(self, order: JobOrder, lease_s: float) -> None:
        self._set_lease(lease_s)
        if order.run is not None and order.run.attempt != self.machine.state.record.attempt:
            self.memory.expect_launch(after_oom=order.run.after_oom)
            self._poll_memory()
        self.feed(e.OrderReceived(order))

    def feed(self, event: e.NodeEvent) -> None:
        """Pass an event to the state machine and execute its actions. Events raised meanwhile are queued."""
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
        if (now := urgent_fields(self.machine.state)) != self._urgent_fields:
            self._urgent_fields = now
            self._changed()

    def poll(self) -> None:  # every 50-100 ms: read output, rank events and heartbeats, and fire timers
        self._polled_at = time.monotonic()
        attempt, state = self._current_attempt(), self.machine.state
        self.storage.poll()
        if attempt is not None and state.doing != Doing.IDLE:
            self._restore_folders(attempt.paths, min(attempt.ranks))
            attempt.logs.poll()
            attempt.heartbeats.activity.store_port = state.record.port
            attempt.sample(state.record.living)
            heartbeats = attempt.heartbeats.read()  # first: no step may be seen before the events that precede it
            for rank in attempt.ranks:
                self._read_events(rank)
            self.feed(e.HeartbeatsRead(heartbeats))
        self._poll_memory()
        due = self.machine.deadline()
        if (due is not None and time.monotonic() >= due) or not state.settled:
            self.feed(e.TimeUp())

    def _restore_folders(self, paths: AttemptPaths, first_rank: int) -> None:
        """The ranks and standbys write to the node's directory, which the script may have deleted."""

        def restore() -> bool:
            if not self._deletion.is_deleted(paths.attempt_dir, time.monotonic()):
                return False
            self._folder.root.parent.parent.stat()  # a deleted project stays deleted
            make_unversioned_folder(self._folder.root)
            make_folder(paths.attempt_dir)
            write_text(self._folder.first_rank(self._node, paths.attempt), f"{first_rank}\n")
            restore_own_log()
            return True

        with contextlib.suppress(OSError):  # tried again at the next check
            if self._deletion.is_due(time.monotonic()) and self.storage.thread.call(restore):
                self._warn("the run directory was deleted, with its earlier logs and checkpoints; see --run-dir")

    def _poll_memory(self) -> None:
        state, shim = self.machine.state, self._shim.pid if self._shim is not None else None
        room = self.memory.poll(state, self._attempt, shim, self._ranks.pids, time.monotonic())
        if room != state.host_memory:
            self.feed(room)

    def _current_attempt(self) -> Attempt | None:  # None while a new attempt is waiting to launch
        here = self._attempt
        return here if here and here.paths.attempt == self.machine.state.record.attempt else None

    def report(self) -> JobReport:
        if time.monotonic() > self._polled_at + _FRESH_S:
            self.poll()
        now = min(time.monotonic(), self._polled_at + _FRESH_S)
        held = self.memory.report()
        overhead = MemoryOverhead(self._ranks.standby_bytes(), held.mirrors)
        report = build_job_report(self.machine.state, self._current_attempt(), now, overhead)
        report = msgspec.structs.replace(report, held=held)
        if not self._redactor.active:
            return report
        hide = self._redactor.value
        return msgspec.structs.replace(report, metrics=hide(report.metrics), warnings=hide(report.warnings))

    def take_alerts(self) -> tuple[list[WarnLine], int]:
        return self._attempt.logs.take_alerts() if self._attempt is not None else ([], 0)

    def take_chart_data(self) -> ChartData | None:
        attempt, record = self._current_attempt(), self.machine.state.record
        if attempt is None or record.plan is None or not sends_chart_data(record.plan.node_rank, record.plan.nnodes):
            return None
        sizes = (vitals.resident_bytes(worker.pid) for worker in record.living)
        data = attempt.logs.metrics.take_chart_data([size for size in sizes if size])
        return data if data.points or data.rank_memory else None

    async def stacks(self, into: str) -> None:
        """Dump the stacks of all live ranks into a subdirectory of the run, at a user's request."""
        if self._attempt is None:
            return
        targets = self._attempt.targets(self.machine.state.record.living)
        try:
            with self.storage.staged(self._folder.root / into) as staging:
                await monitor_stacks.take_stacks(targets, staging, self._node, self._redactor)
        except OSError as error:
            self._log.warning("cannot write stacks", error=str(error))

    async def close(self) -> None:
        """Have the shim kill any remaining processes, drain their output and delete unredacted files."""
        self._closing = True
        for task in [*self._tasks]:
            task.cancel()
        if self._shim is not None:
            await self._shim.close()
        await self.storage.caught_up()
        self._close_attempt()
        self._read_left_over()
        self.storage.post(partial(self._local.close, self._node_dir))
        await self.storage.caught_up()
        self.storage.thread.close()

    # -- state machine actions -------------------------------------------------------------------------------------

    def _execute(self, action: a.NodeAction) -> None:
        match action:
            case a.EnsureShim(why):
                self._log.info("starting shim", why=why)
                self._run(self._start_shim())
            case a.StartSetup(why):
                self._log.info("starting setup", why=why)
                self._launching = self._run(self._start_setup())
            case a.EndSetup(why):
                self._log.warning("stopping setup", why=why)
                self._setup.timeout_message = why
                self._kill_all()
            case a.AwaitGpuMemory(plan):
                self._run(self._await_gpu_memory(plan))
            case a.CheckSharedDir(plan, why):
                self._log.info("checking shared checkpoint.dir", attempt=plan.attempt, why=why)
                self._run(self._check_shared_dir(plan))
            case a.StartTorchrun(plan, number, why):
                self._log.info("launching attempt", attempt=plan.attempt, launch=number, why=why)
                self._close_attempt()
                self._launching = self._run(self._start_torchrun(plan))
            case a.WriteControlBlocks(ask, within_s, why):
                self._log.info("stop request", kind=ask.kind.name, step=ask.step, confirmed=ask.confirmed, why=why)
                if self._attempt is not None:
                    self._attempt.write_order(ask, within_s, why)
            case a.SignalRanks(ranks, name, why):
                self._log.info("signal", ranks=ranks, signal=name, why=why)
                self.feed(e.Signalled(ranks, time.time()))
                if self._shim is not None:
                    self._shim.signal(ranks, Signals[f"SIG{name}"])
            case a.AbortCommunicators(ranks, why):
                self._log.info("abort communicators", why=why)
                self.feed(e.Signalled(ranks, time.time()))
                if self._attempt is not None:
                    self._attempt.heartbeats.request_abort()
            case a.KillAll(why):
                self._log.info("kill all", why=why)
                self._kill_all()
            case a.Collect(incident, why):
                self._log.info("collect evidence", why=why)
                self._run(self._collect(incident))
            case a.AppendRankLog(rank, text):
                if self._attempt is not None:
                    self._attempt.logs.append_message(rank, f"[zrun: {text}]", "warning")
            case a.BuildRecorder(why):
                if self._shim is not None:
                    self._log.info("building recorder", why=why)
                    self._ranks.build_recorder(self._shim)
            case a.PrepareStandbys(why):
                if self._shim is not None:
                    self._log.info("preparing standbys", why=why)
                    self._ranks.prepare(self._shim)
            case a.PrepareSpare(plan, why):
                if self._shim is not None:
                    self._log.info("preparing spare standbys", why=why)
                    self._prepare_spare(self._shim, plan)
            case a.DropStandbys(why):
                if self._shim is not None:
                    self._log.warning("dropping standbys", why=why)
                    self._ranks.forget()
                    self._shim.drop_standbys()
            case a.Release(why):
                self._log.info("released", why=why)
                self.released = True
            case a.LogTransition(previous, current, attempt):
                self._log.info("state changed", attempt=attempt, previous=previous, state=current)
                self._deletion.hurry()
                if current == Doing.FAILED:
                    self._hardware.command.run_soon()
                if current is Doing.FINISHED:
                    self._store_final_report()
            case a.LogSpareFailure(why):
                self._log.info("cannot prepare spare standbys", why=why)
            case _:
                assert_never(action)

    def _store_final_report(self) -> None:
        try:
            self.storage.thread.post(partial(write_final_report, self._folder, self._node, self._boot, self.report()))
        except OSError as error:
            self._log.warning("cannot store the final report", error=str(error))

    async def _on_storage(self, work: Callable[[], _T]) -> _T:
        """Return the result of `work`, which an attempt needs before it can start."""
        waits = f"attempt {self.machine.state.record.attempt} waits for its storage to answer on {self._node}"
        return await self.storage.run(work, partial(self._warn, waits))

    async def _start_shim(self) -> None:
        def open_log() -> int:
            log = open_append(self._node_dir / "keeper.log")
            self._shim_log_start = os.fstat(log).st_size
            return log

        try:
            log = await self._on_storage(open_log)
            shim = self._shim = ShimClient(self._keepalives, self._on_shim_message)
            await shim.start(self.config.job, self._boot, self._folder.node_lock(self._node), log)
        except OSError as error:
            self._shim = None
            why = f"{describe_error(error, self._node_dir)}: the shim cannot be started"
            self.feed(e.LaunchRefused(self._failure(FailureKind.LAUNCH, why)))
            return
        shim.lease(max(self._lease_s, MAX_PAUSE_S))

    async def _start_setup(self) -> None:
        state, paths = self.machine.state, self._paths()

        def prepare() -> bool:
            preflight.check_workdir(self.spec)
            self._check_resources()
            torchrun.create_attempt_folder(paths, [])
            if wanted := self._markers.setup_wanted(self.spec):
                self._setup.reset_files()
            return wanted

        try:
            if not await self._on_storage(prepare):
                self.feed(e.SetupEnded(None))
                return
            torchrun.create_heartbeats(paths, [])
        except (LaunchError, OSError) as error:
            self.feed(e.SetupEnded(self._failure(FailureKind.LAUNCH, describe_error(error, self._node_dir))))
            return
        assert state.record.plan is not None
        assert self._shim is not None
        env = self._environment(state.record.plan, paths)
        argv = self._setup.begin(self.spec, paths.spool_dir)
        self._shim.spawn("setup", argv, env, self.spec.workdir, self._setup.log, None)

    async def _await_gpu_memory(self, plan: LaunchPlan) -> None:
        if (gpus := self._hardware.gpus) is not None:
            for index in await gpus.wait_for_release(self._gpu_baseline):
                self._warn(f"GPU {index} on {self._node} has less free memory than before the previous attempt")
            used = enumerate(gpus.memory_used().items())
            self._gpu_baseline = dict(pair for place, pair in used if plan.devices is None or place in plan.devices)
        self.feed(e.GpusReady(plan.attempt))

    async def _check_shared_dir(self, plan: LaunchPlan) -> None:
        paths = self._paths()
        problem = await shared_dir_check.check_job(self.spec, paths, plan, self._environment(plan, paths))
        problem, nodes = (problem, []) if problem else await connectivity_check.check_peers(plan, self._lease_s)
        failure = replace(self._failure(FailureKind.LAUNCH, problem), unreachable_nodes=nodes) if problem else None
        self.feed(e.SharedDirChecked(plan.attempt, failure))

    async def _start_torchrun(self, plan: LaunchPlan) -> None:
        paths = self._paths()

        def prepare() -> tuple[list[int], AttemptPaths, bool]:
            preflight.check_script(self.spec, torchrun.python_of(self.spec))
            self._check_resources()
            nproc = torchrun.count_local_ranks(self.spec, plan, self._visible_gpus)
            ranks = list(plan.ranks_of(plan.node_rank, nproc))
            drain_leftover_output(paths, plan.attempt, self.spec, self._warn, lambda: self._redactor)
            return ranks, torchrun.create_attempt_folder(paths, ranks), bool(find_shadows(self.spec.workdir))

        try:
            ranks, paths, shadowed = await self._on_storage(prepare)
            torchrun.create_heartbeats(paths, ranks)
            world = plan.world_size(len(ranks))
            self._attempt = Attempt(
                paths, ranks, self.spec, world, self._warn, self.poll, lambda: self._redactor, self.storage
            )
            port = plan.master_port or torchrun.store_port(self.spec, self._warn)
        except (LaunchError, OSError) as error:
            self.feed(e.LaunchRefused(self._failure(FailureKind.LAUNCH, describe_error(error, self._node_dir))))
            return
        if not plan.nproc and self.spec.nproc_per_node == "auto" and not self._visible_gpus:
            self._warn("nproc_per_node is auto and this node has no GPU; running one rank on the CPU")
        assert self._shim is not None
        start = LaunchConfig(self.spec, plan, paths, self._environment(plan, paths), ranks, port, shadowed)
        self.feed(e.Launched(ranks, 0 if plan.warm else start.advertised_port))
        self._shim.relay_output(paths.spool_dir, plan.attempt, ranks)
        launcher = self._ranks.start(self._shim, start)
        self._log.info("starting ranks", attempt=plan.attempt, launcher=launcher)

    def _prepare_spare(self, shim: ShimClient, plan: LaunchPlan) -> None:
        """Start standbys on a node that has no node rank yet. If this fails, its ranks later start cold."""
        paths = self._paths()
        try:
            self.storage.thread.post(partial(torchrun.link_rank_path, paths.rank_path))
            ranks = list(range(torchrun.count_local_ranks(self.spec, plan, self._visible_gpus)))
            start = LaunchConfig(self.spec, plan, paths, self._environment(plan, paths), ranks, port=0)
            self._ranks.prepare_spare(shim, start)
        except (LaunchError, OSError) as error:
            self._log.warning("cannot prepare spare standbys", error=str(error))

    @property
    def _visible_gpus(self) -> int:
        """The GPUs that the ranks see; the job's environment may select others than the agent's."""
        selection = torchrun.device_selection(self.spec, self._submitted_env)
        if selection == select((VISIBLE_DEVICES,)).get(VISIBLE_DEVICES):
            return self._gpus
        return count_visible(self._installed_gpus(), selection)

    def _check_resources(self) -> None:
        self._markers.check_resources(self.spec.resources, vitals.read(self._gpus), self._folder.root, torchrun.SHM)

    def _environment(self, plan: LaunchPlan, paths: AttemptPaths) -> dict[str, str]:
        shim, config = self._shim.pid if self._shim is not None else None, self.config
        env, dropped = torchrun.environment(self.spec, plan, paths, self._submitted_env, config.secrets, shim)
        if dropped:
            self._log.info("ignored launcher variables", names=dropped)
        return env

    def _cancel_launch(self) -> None:
        if self._launching is not None:
            self._launching.cancel()
        self._ranks.cancel_activation()

    def _kill_all(self) -> None:
        self._cancel_launch()
        living = [worker.rank for worker in self.machine.state.record.living]
        if living:
            self.feed(e.Signalled(living, time.time()))
        if self._shim is None:
            self.feed(e.CleanupFinished([]))
            return
        self._kills += 1
        workers = self.machine.state.record.workers.values()
        succeeded = bool(workers) and all(worker.exit_code == 0 for worker in workers)
        self._shim.kill(self._kills, name_strays=succeeded and (self.spec.torchrun is not None or self.spec.observe))

    async def _collect(self, incident: int) -> None:
        attempt, state = self._attempt, self.machine.state
        into = self._folder.incident(incident) if incident else self._paths().attempt_dir / "lingering"
        places: dict[int, str] = {}
        try:
            if attempt is not None:
                stacks = await attempt.collect_diagnostics(state.record.workers.values(), into, self._node)
                places = monitor_stacks.user_lines(stacks, torchrun.users_code(self.spec), Path(self.spec.workdir))
        except OSError as error:
            self._log.warning("cannot write diagnostics", incident=incident, error=str(error))
        self.feed(e.CollectEnded(incident, places))

    # -- shim messages ---------------------------------------------------------------------------------------------

    def _on_shim_message(self, raw: ShimMessage) -> None:
        fields = {key: self._redactor.value(value) if key in _REDACTED_FIELDS else value for key, value in raw.items()}
        line = cast("ShimMessage", fields)
        if removed := cast("list[str]", fields.get("removed", [])):
            self._log.warning("swept", count=len(removed), what=removed)
        if left := fields.get("left"):
            self._log.error("left behind", what=left)
        match line["said"]:
            case "still":
                self._log.error("unresponsive shim killed", for_s=line["for_s"])
            case "ready":
                self._log.info("shim ready", processes_found_by=line["means"])
                self._read_left_over()
                self.feed(e.ShimReady(line["left"], line["removed"]))
            case "ending" if line["stood_s"]:
                self.feed(e.AgentStalled(line["stood_s"], line["at"]))
            case "rank":
                self.feed(e.RankSeen(line["rank"], line["pid"]))
            case "rank-exited":
                self._rank_exited(line)
            case "exited" | "not-spawned" if self._shim is None or line["id"] != self._shim.spawned:
                pass  # refers to an earlier spawn
            case "exited" if line["name"] == "torchrun":
                self._torchrun_exited(line)
            case "exited":
                self._setup_ended(line)
            case "not-spawned":
                self._not_spawned(line)
            case "swept" if line["id"] == self._kills:
                if strays := line.get("strays"):
                    self._warn(f"killed what the script left running, which it must wait for: {'; '.join(strays[:5])}")
                if self._attempt is not None:
                    self._attempt.logs.drain()
                    self.feed(e.HeartbeatsRead(self._attempt.heartbeats.read()))
                if self._setup.timeout_message:  # no exit was seen; an unkillable setup process must not block the job
                    self._setup_ended(None)
                self.feed(e.CleanupFinished(line["left"], line["removed"]))
            case "standby-started" | "standby-ready" | "standby-gone" | "activated" | "not-activated":
                self._on_standby_message(line)
            case "freed":
                self._log.warning("unkillable process exited", still=line["left"])
                self.feed(e.StuckProcessExited(line["left"], line["removed"]))
            case "output-problem":
                self._warn(f"{line['problem']} on {self._node}")
            case "waiting":
                self._warn(f"waiting for a previous agent's shim to release this node: {line['holder']}")
            case "lost" if not self._closing:
                self._shim = None
                self._cancel_launch()
                self._ranks.forget()
                logged = self._tail(self._node_dir / "keeper.log", self._shim_log_start)
                self.feed(e.ShimLost(time.time(), tuple(map(format_for_display, logged))))

    def _on_standby_message(self, line: StandbyMessage) -> None:
        if self._shim is None or line.get("id", self._shim.spawned) != self._shim.spawned:
            return  # refers to an earlier activation
        try:
            event = self._ranks.handle_message(self._shim, line)
        except (LaunchError, OSError) as error:
            event = e.LaunchRefused(self._failure(FailureKind.LAUNCH, describe_error(error, self._node_dir)))
        self._log.info("standbys", ready=sorted(self._ranks.standbys), why=line.get("error") or line["said"])
        if event is not None:
            self.feed(event)

    def _rank_exited(self, line: RankExit) -> None:
        rank, attempt = line["rank"], self._attempt
        if attempt is None:
            self.feed(e.RankExited(rank, line["pid"], line["exit_code"], line["signal"], line["at"], []))
            return
        attempt.logs.drain([rank])
        self._read_events(rank)
        self.feed(e.HeartbeatsRead(attempt.heartbeats.read()))
        last_lines = attempt.logs.last_lines(rank)
        worker = self.machine.state.record.workers.get(rank)
        if worker is not None and not worker.booted and not last_lines:
            last_lines = self._tail(attempt.paths.torchrun_log)
        self.feed(agent_attempt.build_exit_event(attempt, worker, line, last_lines, self.spec, self._redactor))

    def _torchrun_exited(self, line: ProcessExit) -> None:
        lines = self._tail(self._attempt.paths.torchrun_log) if self._attempt is not None else []
        in_use = torchrun.address_in_use("\n".join(lines))
        self.feed(e.TorchrunExited(line["exit_code"], line["signal"], line["at"], in_use, lines))

    def _setup_ended(self, line: ProcessExit | None) -> None:
        ended = self._setup.ended(line, self._failure)
        try:
            self.storage.thread.post(partial(self._redactor.file, self._setup.log))
        except OSError as error:  # the file remains, readable only by its owner
            self._warn(f"cannot redact secrets in {self._setup.log.name}: {error}")
        changes = take_changes(self._paths().spool_dir, self._written_spec, self.config.secrets)
        if ended is None:
            if changes is None:
                self._warn("setup replaced its shell, so the ranks get none of its variables; set them with env")
            elif changes.python is not None:
                self._log.info("setup selected an interpreter", python=changes.python)
            self._markers.remember(self._setup.text, changes or SetupEnvironment())
            self.storage.post(partial(self._markers.setup_succeeded, self._setup.text))
        self.feed(e.SetupEnded(ended and replace(ended, last_lines=self._tail(self._setup.log))))

    def _not_spawned(self, line: SpawnFailed) -> None:
        why = line["error"]
        if line["errno"]:
            why = describe_error(OSError(line["errno"], line["strerror"], line["path"]), self._node_dir)
        text = f"{why}: {line['name']} cannot be started"
        if line["name"] == "setup":
            self.feed(e.SetupEnded(self._failure(FailureKind.SETUP, text)))
        else:
            self.feed(e.LaunchRefused(self._failure(FailureKind.LAUNCH, text)))

    # -- helpers ---------------------------------------------------------------------------------------------------

    def _read_events(self, rank: int) -> None:
        if self._attempt is not None:
            for event in self._attempt.read_events(rank):
                if event.get("kind") == RankEventKind.HELD and self.machine.state.record.snapshot_until is not None:
                    self._log.info("copy at the fault", rank=rank, step=event.get("step"), why=event.get("problem"))
                self.feed(e.RankEventRead(rank, self._redactor.value(event)))

    def _read_left_over(self) -> None:
        """Convert the output of earlier attempts that a previous agent, a full disk or a stall has left over."""
        newest = self._attempt.paths.attempt if self._attempt is not None else None
        self.storage.post(
            partial(drain_leftover_output, self._paths(), newest, self.spec, self._warn, lambda: self._redactor)
        )

    def _set_lease(self, lease_s: float) -> None:
        if lease_s != self._lease_s:
            self._lease_s = lease_s
            if self._shim is not None:
                self._shim.lease(max(lease_s, MAX_PAUSE_S))

    def _paths(self) -> AttemptPaths:
        attempt = self.machine.state.record.attempt
        return AttemptPaths(self._folder, self.config.job, self._node, attempt, self._boot, self._local.path)

    def _failure(self, kind: FailureKind, message: str) -> Failure:
        message = self._redactor.text(message)
        return Failure(rank=-1, node=self._node, kind=kind, at=time.time(), message=message)

    def _tail(self, log: Path, start: int = 0) -> list[str]:
        try:
            lines = self.storage.thread.call(lambda: torchrun.tail(log, start=start))
        except StorageStalledError:
            return []
        return [self._redactor.text(line) for line in lines]

    def _limits(self) -> dict[str, Any]:
        """Return the settings that the state machine needs from the job spec."""
        try:
            setup = self.spec.setup is not None and self.storage.thread.call(
                lambda: self._markers.setup_wanted(self.spec)
            )
        except StorageStalledError:
            setup = True  # checked again before it runs
        return limits_of(self.spec) | {"setup": setup}

    def _close_attempt(self) -> None:
        if self._attempt is not None:
            self._attempt.clear()
            self._attempt.close()
            self._attempt = None

    def _warn(self, text: str) -> None:
        text = self._redactor.text(text)
        self._log.warning("job warning", why=text)
        self.machine.state.record.warn(text)

    def _run(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
