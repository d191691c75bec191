"""The resources of one attempt on this node: heartbeat blocks, rank events, logs and the wake-up socket.

The ranks write their raw output, events and stacks to the *spool directory*, normally on node-local storage.
"""

import asyncio
import os
import re
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, cast

from zrun.agent.decisions.events import WorkMeasured
from zrun.agent.decisions.rank import WorkerRecord
from zrun.agent.host.health import full_disks
from zrun.agent.host.oom import MemoryWatch
from zrun.agent.launch.torchrun import SHM, AttemptPaths, describe_error
from zrun.agent.logs.collector import STREAMS, AttemptLogs, cap_per_rank
from zrun.agent.logs.leftovers import remove_raw_files
from zrun.agent.monitor import flight_recorder
from zrun.agent.monitor import stacks as monitor_stacks
from zrun.agent.monitor.cleanup_work import CleanupWork
from zrun.agent.monitor.communicator_errors import CommunicatorErrors
from zrun.agent.monitor.edits import EditMonitor
from zrun.agent.monitor.growth import GrowthMonitor
from zrun.agent.monitor.heartbeats import HeartbeatMonitor
from zrun.agent.monitor.log_steps import LogSteps
from zrun.agent.monitor.profiles import Profiles
from zrun.agent.monitor.stacks import DumpTarget, TakenStacks
from zrun.agent.monitor.tracers import TracerNotices
from zrun.agent.run_storage import RunStorage
from zrun.agent.stack_sampler import StackSampler
from zrun.core.errors import LaunchError
from zrun.core.ipc.events import RankEvent, RankEventKind, RankEventReader
from zrun.core.ipc.heartbeat import heartbeat_path, wake_path
from zrun.core.storage.path import parse_location
from zrun.core.strings.redact import Redactor
from zrun.decisions.stop_step import StopProposal
from zrun.formats.logs.spools import spool_path
from zrun.spec.job import JobSpec
from zrun.wire.findings import Finding

CHILD_KILLED: Final = re.compile(r"killed by signal: Killed|died with <Signals.SIGKILL|exit status (137|-9)")
"""How DataLoader and subprocess report a child killed by SIGKILL."""
LOADER_GONE: Final = re.compile(
    r"torch/utils/data/dataloader\.py.*^(Connection\w*|EOF|BrokenPipe)Error", re.DOTALL | re.MULTILINE
)
"""Matches a DataLoader that only saw the connection to its worker break."""


class Attempt:
    """The open files and monitors of one attempt.

    It is created before the ranks start. The agent then polls it for heartbeats and events, and a rank with urgent news
    writes to the wake-up socket, which calls `on_wake`.

    `world` counts the ranks on all nodes. Raises LaunchError if a heartbeat block or the socket cannot be opened.
    """

    def __init__(
        self,
        paths: AttemptPaths,
        ranks: list[int],
        spec: JobSpec,
        world: int,
        warn: Callable[[str], None],
        on_wake: Callable[[], None],
        redactor: Callable[[], Redactor],
        storage: RunStorage,
    ) -> None:
        self.paths = paths
        self.ranks = ranks
        self.output_dirs = _output_dirs(paths, spec)
        """The directories that the ranks write to, whose disks may fill up or stall."""

        # A rank's steps can also be read from its printed lines: the logs feed `steps`, and the monitor reads it.
        steps = LogSteps(spec.watchdog.log_pattern)
        self.log_steps = steps
        try:
            self.heartbeats = HeartbeatMonitor(paths.shm_dir, ranks, time.monotonic(), steps)
            self._wake = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
            self._wake.bind(str(wake_path(paths.shm_dir)))
        except (OSError, ValueError) as error:
            why = describe_error(error, paths.shm_dir) if isinstance(error, OSError) else str(error)
            raise LaunchError(f"{why}: cannot use the attempt's shared memory") from error

        cap_bytes = cap_per_rank(spec.logs.max_size_bytes, world)
        self.logs = AttemptLogs(paths, ranks, cap_bytes, warn, redactor, steps=steps, storage=storage.thread)
        self._storage = storage
        self.heartbeats.sampler.storage_may_block = partial(storage.may_block, self.output_dirs)
        self._cleanup_work = CleanupWork()
        self.logs.communicator_errors = CommunicatorErrors(spec.env)

        self.oom_watch = MemoryWatch(time.time())
        """Tells whether the kernel's OOM killer has killed a process."""
        self.growth_monitor = GrowthMonitor(paths.node, spec.max_duration_s, warn)
        self._tracer_notices = TracerNotices(warn)
        """Looks for leaks of memory, open files and /dev/shm."""
        self.edit_monitor: EditMonitor | None = None
        self.stack_sampler = StackSampler(spec, lambda: self.reported_heartbeats, self.prepare_dump_targets)
        self.profiles = Profiles(paths.spool_dir, self._request_profile)
        """Serves the requests of `zrun profile`."""
        self._redactor = redactor
        self._log_bytes = spec.logs.max_size_bytes

        self.added_ranks: list[int] = []
        """The ranks that Lightning's rank 0 has started."""
        self.group_heartbeats: dict[int, HeartbeatMonitor] = {}
        """The monitor of each process group that the script has started, by the group's number."""
        self.reported_group = 0
        """The number of the group whose ranks are reported in place of the script that has spawned them, or 0."""
        self._logged_ranks = list(ranks)
        self._event_readers: dict[int, RankEventReader] = {}
        self._follow_files(ranks)

        self._on_wake = on_wake
        asyncio.get_running_loop().add_reader(self._wake, self._drain_wakeups)

    def _follow_files(self, ranks: list[int]) -> None:
        spool_dir = self.paths.spool_dir
        for rank in ranks:
            self.heartbeats.sampler.output_files[rank] = [spool_path(spool_dir, rank, number) for number, _ in STREAMS]
            self._event_readers[rank] = RankEventReader(spool_dir / f"rank-{rank}.notes")
            self._event_readers[rank].read()  # skip events from an earlier launch of this attempt

    def _drain_wakeups(self) -> None:
        try:
            while os.read(self._wake.fileno(), 64):
                pass
        except BlockingIOError:
            pass  # the socket is drained
        self._on_wake()

    @property
    def findings(self) -> list[Finding]:
        return [*self.growth_monitor.findings, *(self.edit_monitor.findings if self.edit_monitor else ())]

    def close(self) -> None:
        self.stack_sampler.close()
        asyncio.get_running_loop().remove_reader(self._wake)
        self._wake.close()
        self.growth_monitor.close()
        if self.edit_monitor is not None:
            self.edit_monitor.close()
        self.heartbeats.close()
        self.keep_groups([])
        self.logs.close()

    def delete_raw_files(self) -> None:
        """Delete the ranks' raw, unredacted files. Call only after every process has exited."""
        self.logs.remove_drained()
        self._storage.post(partial(remove_raw_files, self.paths, self._logged_ranks, self._redactor()))

    # --- ranks that the script starts

    @property
    def reported_heartbeats(self) -> HeartbeatMonitor:
        """The monitor of the ranks whose progress the agent reports.

        That is normally `heartbeats`, which follows the processes that run the script. If the script starts a process
        group itself, as with mp.spawn, it is that group's monitor. Requests to stop or save always use `heartbeats`.
        """
        return self.group_heartbeats.get(self.reported_group, self.heartbeats)

    def add_rank(self, group: int | None, rank: int, size: int, block_name: str | None) -> None:
        """Follow a rank that the script has started. Raises OSError or ValueError.

        `group` is the number of its process group, or None for a rank that runs the whole script, as Lightning's do.
        `size` is the number of ranks that share the limit on the logs' size. `block_name` names the rank's heartbeat
        block, or is None if the script itself joins the group.
        """
        if group is None:
            self._monitor_rank(self.heartbeats, rank, block_name)
            self.added_ranks = [*self.added_ranks, rank]
            self.ranks = [*self.ranks, rank]
            self._follow_files([rank])
        else:
            if group not in self.group_heartbeats:
                monitor = HeartbeatMonitor(self.paths.shm_dir, [], time.monotonic(), LogSteps(None))
                monitor.script_steps = self.log_steps
                self.group_heartbeats[group] = monitor
            self._monitor_rank(self.group_heartbeats[group], rank, block_name)

        if rank not in self._logged_ranks:
            self._logged_ranks.append(rank)
            self.logs.add_ranks([rank], cap_per_rank(self._log_bytes, size))

    def _monitor_rank(self, monitor: HeartbeatMonitor, rank: int, block_name: str | None) -> None:
        """Have `monitor` read the rank's heartbeat block, and count its output as activity."""
        shm_dir = self.paths.shm_dir
        # A script that starts a group was itself launched as rank 0.
        block = heartbeat_path(shm_dir, 0) if block_name is None else shm_dir / block_name
        monitor.add_rank(rank, block, time.monotonic())
        monitor.sampler.storage_may_block = self.heartbeats.sampler.storage_may_block
        monitor.sampler.output_files[rank] = [spool_path(self.paths.spool_dir, rank, number) for number, _ in STREAMS]

    def keep_groups(self, numbers: list[int]) -> None:
        """Close the monitors of all groups that are not in `numbers`."""
        for number in self.group_heartbeats.keys() - numbers:
            self.group_heartbeats.pop(number).close()

    # --- polling the ranks, and requests to them

    def sample(self, living: Sequence[WorkerRecord], *, takes_stacks: bool) -> None:
        """Sample the process state and memory use of the live ranks."""
        pids = {worker.rank: worker.pid for worker in living}
        self.reported_heartbeats.sample(pids, time.monotonic())
        self._tracer_notices.update(self.reported_heartbeats.traced_samples())
        self.oom_watch.sample(pids, time.time())
        if takes_stacks:
            self.stack_sampler.resample_suspects(living)

    def measure_cleanup(self, living: Sequence[WorkerRecord]) -> WorkMeasured | None:
        """Return what these ranks have done lately, if a measurement is due."""
        return self._cleanup_work.measure(living, self.reported_heartbeats.sampler, time.monotonic())

    def read_events(self, rank: int) -> list[RankEvent]:
        """Return the rank's new events, with node-level facts added to error reports."""
        reader = self._event_readers.get(rank)
        events = cast("list[RankEvent]", reader.read()) if reader is not None else []
        return [event | self._node_facts(rank, event) for event in events]

    def _node_facts(self, rank: int, event: RankEvent) -> RankEvent:
        """Return extra fields for an error report: whether the child it mentions was OOM-killed, and what ran out."""
        if event.get("kind") != RankEventKind.ERROR_REPORT:
            return {}
        child_died = CHILD_KILLED.search(str(event.get("message"))) or LOADER_GONE.search(str(event.get("traceback")))
        oom = bool(child_died) and self.oom_watch.consume_oom_kill(rank, float(event.get("at") or 0.0), time.time())
        places = [*self.output_dirs, *map(Path, event.get("written_folders", ()))]
        disks = full_disks(places, event.get("file_without_space"))
        return {"oom": oom, "full_disks": disks, "shortages": self.growth_monitor.shortages(rank)}

    def write_order(self, ask: StopProposal, within_s: float, why: str) -> None:
        """Write a request to stop or save into every rank's heartbeat block."""
        self.heartbeats.write_order(ask, time.time() + within_s, why)

    def _request_profile(self, rank: int, request: int) -> None:
        self.reported_heartbeats.request_profile(rank, request)

    # --- evidence

    def prepare_dump_targets(self, workers: Iterable[WorkerRecord]) -> list[DumpTarget]:
        """Prepare for a dump of these ranks' stacks, and return what is needed to take each."""
        # Polling brings the ranks' last lines up to date. The work of dumping must not count as their activity.
        self.logs.poll()
        self.reported_heartbeats.sampler.expect_dumps(time.monotonic())
        return [
            DumpTarget(
                worker,
                self.paths.spool_dir / f"rank-{worker.rank}.stacks",
                self.reported_heartbeats.recent_collectives(worker.rank),
                worker.last_lines or self.logs.last_lines(worker.rank),
            )
            for worker in workers
        ]

    async def collect_diagnostics(self, wanted: Iterable[WorkerRecord], into: Path, node: str) -> TakenStacks:
        """Write stacks and flight recorder dumps to `into` and return the stacks by rank. Raises OSError."""
        targets = self.prepare_dump_targets(wanted)
        now = time.monotonic()
        workers = {target.worker.rank: target.worker for target in targets}
        responsive = {rank: worker.pid for rank, worker in workers.items() if worker.pid and worker.is_responsive(now)}

        # `into` may be on stalled storage. So the files go to a local folder, from which a thread moves them.
        with self._storage.staged(into) as staging:
            stacks, _ = await asyncio.gather(
                monitor_stacks.collect(targets, staging, node, now, self._redactor()),
                flight_recorder.collect(
                    self.reported_heartbeats,
                    responsive,
                    self.paths.spool_dir,
                    staging,
                    node,
                    # A rank with a fatal error is exiting, so its answer is not awaited.
                    leaving=lambda rank: workers[rank].fatal_error is not None,
                ),
            )

        self._storage.thread.post(partial(flight_recorder.copy_torch_dumps, self.paths.torchrun_dir, into))
        # A stack may show that a rank is at work, as in a save. `own` leaves out the stacks of its loader's workers.
        self.reported_heartbeats.stack_activity.record(stacks.own, self.reported_heartbeats.read(), time.monotonic())
        return stacks


def _output_dirs(paths: AttemptPaths, spec: JobSpec) -> list[Path]:
    """Return the directories that ranks write to by default. A checkpoint URL is left out, as it is on no disk."""
    run = paths.folder.root
    checkpoints = parse_location(spec.checkpoint.dir, run)
    return [*([checkpoints] if isinstance(checkpoints, Path) else []), run, Path(spec.workdir), SHM]
