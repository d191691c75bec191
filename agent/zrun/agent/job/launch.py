"""Carries out the steps that start an attempt on this node."""

import asyncio
import contextlib
from dataclasses import replace
from functools import cache, partial

from zrun.agent.attempt import Attempt, drain_leftover_output
from zrun.agent.decisions import events as e
from zrun.agent.host import vitals
from zrun.agent.host.gpus import (
    VISIBLE_DEVICES,
    CountError,
    count_visible,
    count_with_torch,
    has_device_files,
    installed,
)
from zrun.agent.host.hardware import HardwareMonitor
from zrun.agent.job.context import Job
from zrun.agent.launch import connectivity_check, preflight, shared_dir_check, torchrun
from zrun.agent.launch.ranks import LaunchConfig, RankLauncher
from zrun.agent.launch.setup_environment import SetupEnvironment, build_script, take_changes
from zrun.agent.shim.client import ShimClient
from zrun.agent.shim.messages import ProcessExit
from zrun.core.diagnosis.failure import FailureKind
from zrun.core.env import select, without_own
from zrun.core.errors import LaunchError
from zrun.core.shadows import find_shadows
from zrun.core.strings.secret_references import reveal, reveal_variables
from zrun.spec.job import JobSpec
from zrun.wire.order import LaunchPlan


class Launcher:
    """The state machine asks for each step once the shim is ready, and the step answers with an event.

    The setup commands run once per node. An attempt then waits for its GPUs' memory, checks the shared directory, and
    starts its ranks. Setup and the ranks first wait for their files, in the task `starting`, which a kill cancels.
    """

    def __init__(self, job: Job, gpus: int, hardware: HardwareMonitor) -> None:
        self._job, self._gpus, self._hardware, self._installed_gpus = job, gpus, hardware, cache(installed)
        self._counted_by_torch: tuple[JobSpec, int] | None = None
        """The devices that nvidia-smi does not know, such as AMD's, and the spec whose environment shows them."""
        self._gpu_baseline: dict[int, int] = {}
        """The memory in use on the job's GPUs before its latest launch."""
        self.starting: asyncio.Task[None] | None = None
        self._setup_log, self._setup_text, self.setup_timeout = job.storage.node_dir / "setup.log", "", ""
        """`setup_timeout` is the message for setup commands that are being killed for taking too long."""
        self.ranks = RankLauncher(job.config.job, job.storage.node_dir, job.warn, job.storage.post)

    async def start_setup(self) -> None:
        job, paths = self._job, self._job.paths

        def prepare() -> bool:
            preflight.check_workdir(job.spec)
            if not self._needs_torchs_count():  # setup may be what installs torch; start_ranks checks again
                self._check_resources()
            torchrun.create_attempt_folder(paths, [])
            if wanted := job.markers.setup_wanted(job.spec):
                with contextlib.suppress(OSError):
                    self._setup_log.unlink(missing_ok=True)
            return wanted

        try:
            if not await job.on_storage(prepare):
                job.feed(e.SetupEnded(None))
                return
            torchrun.create_heartbeats(paths, [])
        except (LaunchError, OSError) as error:
            job.feed(e.SetupEnded(job.failure(FailureKind.LAUNCH, error)))
            return
        assert job.machine.state.record.plan is not None
        assert job.shim is not None
        env = self.environment(job.machine.state.record.plan, paths)
        self._setup_text, self.setup_timeout = job.spec.setup or "", ""
        argv = ["bash", "-c", reveal(build_script(job.spec, paths.spool_dir), env)]
        job.shim.spawn("setup", argv, env, job.spec.workdir, self._setup_log, None)

    def end_setup(self, line: ProcessExit | None) -> None:
        """`line` is None if no exit was seen. A timeout is reported instead of zrun's own signal."""
        job, log, timeout, self.setup_timeout = self._job, self._setup_log, self.setup_timeout, ""
        try:
            job.storage.thread.post(partial(job.redactor.file, log))
        except OSError as error:  # the file remains, readable only by its owner
            job.warn(f"cannot redact secrets in {log.name}: {error}")
        changes = take_changes(job.paths.spool_dir, job.written_spec, job.config.secrets)
        code, signal = (None, None) if timeout or line is None else (line["exit_code"], line["signal"])
        if code != 0:
            how = timeout or f"failed: {f'killed by {signal}' if signal else f'code {code}'}"
            failure = job.failure(FailureKind.SETUP, f"the setup commands {how}")
            job.feed(e.SetupEnded(replace(failure, exit_code=code, signal=signal, last_lines=job.tail(log))))
            return
        if changes is None:
            job.warn("setup replaced its shell, so the ranks get none of its variables; set them with env")
        elif changes.python is not None:
            job.log.info("setup selected an interpreter", python=changes.python)
        job.markers.remember(self._setup_text, changes or SetupEnvironment())
        job.storage.post(partial(job.markers.setup_succeeded, self._setup_text))
        job.feed(e.SetupEnded(None))

    async def await_gpu_memory(self, plan: LaunchPlan) -> None:
        if (gpus := self._hardware.gpus) is not None:
            for index in await gpus.wait_for_release(self._gpu_baseline):
                self._job.warn(f"GPU {index} on {self._job.node} has less free memory than before the previous attempt")
            used = enumerate(gpus.memory_used().items())
            self._gpu_baseline = dict(pair for place, pair in used if plan.devices is None or place in plan.devices)
        self._job.feed(e.GpusReady(plan.attempt))

    async def check_shared_dir(self, plan: LaunchPlan, lease_s: float) -> None:
        job, paths = self._job, self._job.paths
        problem = await shared_dir_check.check_job(job.spec, paths, plan, self.environment(plan, paths))
        problem, nodes = (problem, []) if problem else await connectivity_check.check_peers(plan, lease_s)
        failure = replace(job.failure(FailureKind.LAUNCH, problem), unreachable_nodes=nodes) if problem else None
        job.feed(e.SharedDirChecked(plan.attempt, failure))

    async def start_ranks(self, plan: LaunchPlan) -> None:
        job, paths = self._job, self._job.paths

        def prepare() -> tuple[list[int], torchrun.AttemptPaths, bool]:
            preflight.check_script(job.spec, torchrun.python_of(job.spec))
            self._check_resources()
            ranks = list(plan.ranks_of(plan.node_rank, torchrun.count_local_ranks(job.spec, plan, self._visible_gpus)))
            drain_leftover_output(paths, plan.attempt, job.spec, job.warn, lambda: job.redactor)
            return ranks, torchrun.create_attempt_folder(paths, ranks), bool(find_shadows(job.spec.workdir))

        try:
            await self._ask_torch(plan)
            ranks, paths, shadowed = await job.on_storage(prepare)
            torchrun.create_heartbeats(paths, ranks)
            world = plan.world_size(len(ranks))
            job.attempt = Attempt(paths, ranks, job.spec, world, job.warn, job.poll, lambda: job.redactor, job.storage)
            port = plan.master_port or torchrun.store_port(job.spec, job.warn)
        except (LaunchError, OSError) as error:
            job.feed(e.LaunchRefused(job.failure(FailureKind.LAUNCH, error)))
            return
        if not plan.nproc and job.spec.nproc_per_node == "auto" and not self._visible_gpus:
            job.warn("nproc_per_node is auto and this node has no GPU; running one rank on the CPU")
        assert job.shim is not None
        start = LaunchConfig(job.spec, plan, paths, self.environment(plan, paths), ranks, port, shadowed)
        job.feed(e.Launched(ranks, 0 if start.warm else start.advertised_port))
        job.shim.relay_output(paths.spool_dir, plan.attempt, ranks)
        job.log.info("starting ranks", attempt=plan.attempt, launcher=self.ranks.start(job.shim, start))

    def prepare_spare(self, shim: ShimClient, plan: LaunchPlan) -> None:
        """Start standbys on a node that has no node rank yet. If this fails, its ranks later start cold."""
        job, paths = self._job, self._job.paths
        try:
            ranks = list(range(torchrun.count_local_ranks(job.spec, plan, self._visible_gpus)))
            start = LaunchConfig(job.spec, plan, paths, self.environment(plan, paths), ranks, port=0)
            self.ranks.prepare_spare(shim, start)
        except (LaunchError, OSError) as error:
            job.log.warning("cannot prepare spare standbys", error=str(error))

    def cancel(self) -> None:
        if self.starting is not None:
            self.starting.cancel()
        self.ranks.cancel_activation()

    def close_attempt(self) -> None:
        if self._job.attempt is not None:
            self._job.attempt.clear()
            self._job.attempt.close()
            self._job.attempt = None

    @property
    def _submitted_env(self) -> dict[str, str]:
        return self._job.markers.environment_of(self._job.written_spec).without_removed(self._job.config.env)

    @property
    def _visible_gpus(self) -> int:
        """The GPUs that the ranks see; the job's environment may select others than the agent's."""
        if self._counted_by_torch is not None:
            return self._counted_by_torch[1]
        selection = torchrun.device_selection(self._job.spec, self._submitted_env)
        if selection == select((VISIBLE_DEVICES,)).get(VISIBLE_DEVICES):
            return self._gpus
        return count_visible(self._installed_gpus(), selection)

    def _needs_torchs_count(self) -> bool:
        """Whether the job depends on the number of GPUs, and the node may have some that nvidia-smi does not list."""
        spec = self._job.spec
        depends = spec.nproc_per_node in {"auto", "gpu"} or bool(spec.resources.gpus)
        return depends and not self._gpus and has_device_files()

    async def _ask_torch(self, plan: LaunchPlan) -> None:
        """Have the job's torch count the devices if that is needed. Restarts reuse its answer."""
        job = self._job
        spec = job.spec
        if self._counted_by_torch is not None and self._counted_by_torch[0] == spec:
            return
        self._counted_by_torch = None
        if not self._needs_torchs_count():
            return
        if await asyncio.to_thread(self._installed_gpus):  # CUDA_VISIBLE_DEVICES hides them from the agent
            return
        environment = self.environment(plan, job.paths)
        count = partial(count_with_torch, torchrun.python_of(spec), environment, spec.workdir)
        try:
            self._counted_by_torch = spec, await asyncio.to_thread(count, any_kind=spec.nproc_per_node != "gpu")
        except CountError as error:
            job.warn(f"nvidia-smi lists no GPU on {job.node}, and torch could not count its devices: {error}")

    def _check_resources(self) -> None:
        job = self._job
        gpus = self._counted_by_torch[1] if self._counted_by_torch is not None else self._gpus
        job.markers.check_resources(job.spec.resources, vitals.read(gpus), job.storage.folder.root, torchrun.SHM)

    def environment(self, plan: LaunchPlan, paths: torchrun.AttemptPaths) -> dict[str, str]:
        """Return the variables of an attempt's processes on this node."""
        job, shim = self._job, self._job.shim.pid if self._job.shim is not None else None
        env, dropped = torchrun.environment(job.spec, plan, paths, self._submitted_env, job.config.secrets, shim)
        if dropped:
            job.log.info("ignored launcher variables", names=dropped)
        return env | reveal_variables(without_own(env)) if job.spec.secrets else env
