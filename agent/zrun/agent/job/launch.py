"""Carries out the steps that start an attempt on this node.

The node's state machine (agent/decisions/start.py) asks for one step at a time, once the shim is ready. Each step
answers with an event, and decides nothing about the next:

    step                       answer                    purpose
    start_setup, end_setup     SetupEnded                run the job's setup commands, once per node
    await_gpu_memory           GpusReady                 wait until the previous attempt has released its GPUs
    check_shared_dir           SharedDirChecked          check that the nodes share storage and reach each other
    start_ranks                Launched, LaunchRefused   create the attempt's files, and start its ranks

agent/launch/ranks.py chooses whether the ranks come from torchrun or from standbys.
"""

import asyncio
import contextlib
from dataclasses import dataclass, replace
from functools import cache, partial

from zrun.agent.attempt import Attempt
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
from zrun.agent.launch import connectivity_check, preflight, rank_environment, shared_dir_check, torchrun
from zrun.agent.launch.launch_config import LaunchConfig
from zrun.agent.launch.ranks import RankLauncher
from zrun.agent.launch.setup_environment import SetupEnvironment, build_script, take_changes
from zrun.agent.logs.leftovers import drain_leftover_output
from zrun.agent.logs.setup_output import log_setup_output
from zrun.agent.monitor.edits import EditMonitor
from zrun.agent.shim.client import ShimClient
from zrun.agent.shim.messages import ProcessExit
from zrun.core.diagnosis.failure import Failure, FailureKind
from zrun.core.diagnosis.risks import FILES_EDITED
from zrun.core.env import select, without_zrun_variables
from zrun.core.errors import LaunchError
from zrun.core.shadows import find_shadows
from zrun.core.strings.secret_references import resolve_secret_references, reveal_variables
from zrun.spec.job import JobSpec
from zrun.wire.order import LaunchPlan


@dataclass(frozen=True, slots=True)
class _DeviceCount:
    """The devices that nvidia-smi does not know, such as AMD's, and the spec whose environment shows them."""

    spec: JobSpec
    devices: int


class Launcher:
    """The launch steps of one job on this node.

    Shared storage can block for minutes, so the `_prepare_*` methods run on the storage thread. A step waits for them
    in the task `start_task`, which a kill cancels.

    `job.spec` is `job.submitted_spec` with what the setup commands have changed, such as the interpreter.
    `job.setup_markers` remembers these changes, and whether the commands have succeeded here.

    The GPUs are counted in four ways:

        _gpus               those that the agent itself sees
        _installed_gpus     all that nvidia-smi lists, whatever CUDA_VISIBLE_DEVICES says
        _counted_by_torch   those that the job's torch finds, if nvidia-smi lists none
        _visible_gpus       those that the ranks will see, which is derived from the other three
    """

    def __init__(self, job: Job, gpus: int, hardware: HardwareMonitor) -> None:
        self._job = job
        self.ranks = RankLauncher(job.config.job, job.storage.node_dir, job.warn, job.storage.post)
        self.start_task: asyncio.Task[None] | None = None

        self._setup_log = job.storage.node_dir / "setup.log"
        self._setup_text = ""
        self.setup_timeout = ""
        """The message for setup commands that are being killed for taking too long."""

        self._gpus = gpus
        self._hardware = hardware
        self._installed_gpus = cache(installed)
        self._counted_by_torch: _DeviceCount | None = None
        self._gpu_baseline: dict[int, int] = {}
        """The memory in use on the job's GPUs before its latest launch."""

    # --- step 1: the setup commands

    async def start_setup(self) -> None:
        """Start the setup commands, unless they have already succeeded on this node."""
        job = self._job
        paths = job.paths
        try:
            needs_setup = await job.on_storage(partial(self._prepare_setup, paths))
            if not needs_setup:
                job.feed(e.SetupEnded(None))
                return
            # There are no ranks yet, so this only creates the attempt's directory in shared memory.
            torchrun.create_heartbeats(paths, [])
        except (LaunchError, OSError) as error:
            job.feed(e.SetupEnded(job.failure(FailureKind.LAUNCH, error)))
            return

        plan = job.machine.state.record.plan
        assert plan is not None
        assert job.shim is not None
        env = self.environment(plan, paths)
        self._setup_text = job.spec.setup or ""
        self.setup_timeout = ""
        argv = ["bash", "-c", resolve_secret_references(build_script(job.spec, paths.spool_dir), env)]
        job.shim.spawn("setup", argv, env, job.spec.workdir, self._setup_log, ranks=None)

    def _prepare_setup(self, paths: torchrun.AttemptPaths) -> bool:
        """Check the node, and return whether the setup commands must run."""
        job = self._job
        preflight.check_workdir(job.spec)
        # If torch must count the GPUs, leave the check to `start_ranks`: the setup commands may be what installs torch.
        if not self._needs_torchs_count():
            self._check_resources()
        torchrun.create_attempt_folder(paths, [])

        if not job.setup_markers.setup_wanted(job.spec):
            return False
        with contextlib.suppress(OSError):
            self._setup_log.unlink(missing_ok=True)
        return True

    def end_setup(self, exit_status: ProcessExit | None) -> None:
        """Report how the setup commands ended, and keep their variables. `exit_status` is None if no exit was seen."""
        job = self._job
        timeout_message = self.setup_timeout
        self.setup_timeout = ""
        try:
            job.storage.thread.post(partial(job.redactor.file, self._setup_log))
        except OSError as error:  # the file remains, readable only by its owner
            job.warn(f"cannot redact secrets in {self._setup_log.name}: {error}")

        changes = take_changes(job.paths.spool_dir, job.submitted_spec, job.config.secrets)
        if timeout_message or exit_status is None or exit_status["exit_code"] != 0:
            job.feed(e.SetupEnded(self._setup_failure(exit_status, timeout_message)))
            return

        # After an `exec` in the setup commands, the shell is gone before it can record its variables.
        if changes is None:
            job.warn("setup replaced its shell, so the ranks get none of its variables; set them with env")
        elif changes.python is not None:
            job.log.info("setup selected an interpreter", python=changes.python)
        job.setup_markers.remember(self._setup_text, changes or SetupEnvironment())
        job.storage.post(partial(job.setup_markers.setup_succeeded, self._setup_text))
        job.feed(e.SetupEnded(None))

    def _setup_failure(self, exit_status: ProcessExit | None, timeout_message: str) -> Failure:
        exit_code = None
        signal = None
        if exit_status is not None and not timeout_message:  # after a timeout, the signal is zrun's own
            exit_code = exit_status["exit_code"]
            signal = exit_status["signal"]

        if timeout_message:
            outcome = timeout_message
        elif signal:
            outcome = f"failed: killed by {signal}"
        else:
            outcome = f"failed: code {exit_code}"
        problem = f"the setup commands {outcome}"
        self._log_setup_output(problem)
        failure = self._job.failure(FailureKind.SETUP, problem)
        return replace(failure, exit_code=exit_code, signal=signal, last_lines=self._job.read_log_tail(self._setup_log))

    def _log_setup_output(self, problem: str) -> None:
        """Put the output into the log of this node's first rank."""
        job = self._job
        plan = job.machine.state.record.plan
        if plan is None:
            return
        try:
            rank_count = torchrun.count_local_ranks(job.spec, plan, self._visible_gpus)
        except LaunchError:  # the setup commands were to install the torch that counts the GPUs
            rank_count = 1
        first_rank = plan.ranks_of(plan.node_rank, rank_count).start
        job.storage.post(partial(log_setup_output, self._setup_log, job.paths, first_rank, problem, job.redactor))

    # --- step 2: the GPUs' memory

    async def await_gpu_memory(self, plan: LaunchPlan) -> None:
        """Wait until the GPUs are as free as before the previous attempt, and note their use for the next one."""
        job = self._job
        gpu_monitor = self._hardware.gpu_monitor
        if gpu_monitor is not None:
            for index in await gpu_monitor.wait_for_release(self._gpu_baseline):
                job.warn(f"GPU {index} on {job.node} has less free memory than before the previous attempt")
            self._gpu_baseline = gpu_monitor.memory_used(self.select_gpus(plan))
        job.feed(e.GpusReady(plan.attempt))

    # --- step 3: shared storage and the network

    async def check_shared_dir(self, plan: LaunchPlan, lease_s: float) -> None:
        """Check the shared directory, and then the connections to the other nodes."""
        job = self._job
        paths = job.paths
        unreachable_nodes: list[str] = []
        problem = await shared_dir_check.check_job(job.spec, paths, plan, self.environment(plan, paths))
        if not problem:
            problem, unreachable_nodes = await connectivity_check.check_peers(plan, lease_s)

        failure = None
        if problem:
            failure = replace(job.failure(FailureKind.LAUNCH, problem), unreachable_nodes=unreachable_nodes)
        job.feed(e.SharedDirChecked(plan.attempt, failure))

    # --- step 4: the ranks

    async def start_ranks(self, plan: LaunchPlan) -> None:
        """Create the attempt's files and heartbeat blocks, and have the shim start its ranks."""
        job = self._job
        try:
            await self._start_ranks(plan)
        except Exception as error:  # nobody awaits this task, so the job would stay in STARTING without a word
            job.log.exception("cannot start the ranks", attempt=plan.attempt)
            job.feed(e.LaunchRefused(job.failure(FailureKind.LAUNCH, f"zrun has failed to start the ranks: {error!r}")))

    async def _start_ranks(self, plan: LaunchPlan) -> None:
        job = self._job
        prepare = partial(self._prepare_ranks, plan, job.paths)
        try:
            await self._ask_torch(plan)
            ranks, paths, shadows_stdlib = await job.on_storage(prepare)
            self._open_attempt(plan, paths, ranks)
            port = plan.master_port or torchrun.store_port(job.spec, job.warn)
        except (LaunchError, OSError) as error:
            job.feed(e.LaunchRefused(job.failure(FailureKind.LAUNCH, error)))
            return

        if not plan.nproc and job.spec.nproc_per_node == "auto" and not self._visible_gpus:
            job.warn("nproc_per_node is auto and this node has no GPU; running one rank on the CPU")

        assert job.shim is not None
        environment = self.environment(plan, paths)
        launch = LaunchConfig(
            job.spec, plan, paths, environment, ranks=ranks, port=port, workdir_shadows_stdlib=shadows_stdlib
        )
        # A start from standbys may still change its port, so the other nodes learn it only once the shim has bound it.
        job.feed(e.Launched(ranks, 0 if launch.must_use_standbys else launch.advertised_port))
        job.shim.relay_output(paths.spool_dir, plan.attempt, ranks)
        method = self.ranks.start(job.shim, launch)
        job.log.info("starting ranks", attempt=plan.attempt, launcher=method)

    def _prepare_ranks(
        self, plan: LaunchPlan, paths: torchrun.AttemptPaths
    ) -> tuple[list[int], torchrun.AttemptPaths, bool]:
        """Check the script and the node, and create the attempt's folder.

        Return the local ranks, the paths to use, and whether a file in the working directory shadows a standard module.
        """
        job = self._job
        preflight.check_script(job.spec, torchrun.python_of(job.spec))
        self._check_resources()

        rank_count = torchrun.count_local_ranks(job.spec, plan, self._visible_gpus)
        ranks = list(plan.ranks_of(plan.node_rank, rank_count))
        drain_leftover_output(paths, plan.attempt, job.spec, job.warn, lambda: job.redactor)
        paths = torchrun.create_attempt_folder(paths, ranks)
        return ranks, paths, bool(find_shadows(job.spec.workdir))

    def _open_attempt(self, plan: LaunchPlan, paths: torchrun.AttemptPaths, ranks: list[int]) -> None:
        """Begin to watch the ranks before they exist, so that nothing they report is missed."""
        job = self._job
        torchrun.create_heartbeats(paths, ranks)
        world_size = plan.world_size(len(ranks))
        job.attempt = Attempt(
            paths,
            ranks,
            job.spec,
            world=world_size,
            warn=job.warn,
            on_wake=job.poll,
            redactor=lambda: job.redactor,
            storage=job.storage,
        )
        stops_for_edits = FILES_EDITED in plan.fatal_at_restart and "code" not in job.spec.allow_changed
        if plan.node_rank == 0 and stops_for_edits and "edited-files" not in job.spec.disable_hooks:
            job.attempt.edit_monitor = EditMonitor(paths, plan.requested_attempt, job.warn)
            job.attempt.edit_monitor.start()

    # --- between attempts

    def prepare_spare(self, shim: ShimClient, plan: LaunchPlan) -> None:
        """Start standbys on a node that has no node rank yet. If this fails, its ranks later start cold."""
        job = self._job
        paths = job.paths
        try:
            ranks = list(range(torchrun.count_local_ranks(job.spec, plan, self._visible_gpus)))
            launch = LaunchConfig(job.spec, plan, paths, self.environment(plan, paths), ranks, port=0)
            self.ranks.prepare_spare(shim, launch)
        except (LaunchError, OSError) as error:
            job.log.warning("cannot prepare spare standbys", error=str(error))

    def cancel(self) -> None:
        if self.start_task is not None:
            self.start_task.cancel()
        self.ranks.cancel_activation()

    def close_attempt(self) -> None:
        if self._job.attempt is not None:
            self._job.attempt.delete_raw_files()
            self._job.attempt.close()
            self._job.attempt = None

    # --- the ranks' devices and variables

    @property
    def _submitted_env(self) -> dict[str, str]:
        """The submitter's variables, without those that the setup commands have unset."""
        return self._job.setup_markers.environment_of(self._job.submitted_spec).without_removed(self._job.config.env)

    def select_gpus(self, plan: LaunchPlan | None) -> str | None:
        """Return the ranks' CUDA_VISIBLE_DEVICES, or None if they get none."""
        if plan is None or plan.devices is None:
            return torchrun.device_selection(self._job.spec, self._submitted_env)
        try:
            given = select((VISIBLE_DEVICES,)).get(VISIBLE_DEVICES, "")
            return torchrun.visible_devices_env(plan.devices, given)[VISIBLE_DEVICES]
        except LaunchError:  # the ranks' start reports this
            return None

    @property
    def _visible_gpus(self) -> int:
        """The GPUs that the ranks see; the job's environment may select others than the agent's."""
        if self._counted_by_torch is not None:
            return self._counted_by_torch.devices
        selection = torchrun.device_selection(self._job.spec, self._submitted_env)
        # If the job's CUDA_VISIBLE_DEVICES equals the agent's own, which `select` reads, both see the same GPUs.
        if selection == select((VISIBLE_DEVICES,)).get(VISIBLE_DEVICES):
            return self._gpus
        return count_visible(self._installed_gpus(), selection)

    def _needs_torchs_count(self) -> bool:
        """Whether the job depends on the number of GPUs, and the node may have some that nvidia-smi does not list."""
        spec = self._job.spec
        depends_on_gpu_count = spec.nproc_per_node in {"auto", "gpu"} or bool(spec.resources.gpus)
        return depends_on_gpu_count and not self._gpus and has_device_files()

    async def _ask_torch(self, plan: LaunchPlan) -> None:
        """Have the job's torch count the devices if that is needed. Restarts reuse its answer."""
        job = self._job
        spec = job.spec
        if self._counted_by_torch is not None and self._counted_by_torch.spec == spec:
            return
        self._counted_by_torch = None
        if not self._needs_torchs_count():
            return
        # If nvidia-smi lists GPUs, CUDA_VISIBLE_DEVICES has only hidden them from the agent, and torch is not needed.
        if await asyncio.to_thread(self._installed_gpus):
            return

        environment = self.environment(plan, job.paths)
        count = partial(count_with_torch, torchrun.python_of(spec), environment, spec.workdir)
        try:
            devices = await asyncio.to_thread(count, any_kind=spec.nproc_per_node != "gpu")
            self._counted_by_torch = _DeviceCount(spec, devices)
        except CountError as error:
            job.warn(f"nvidia-smi lists no GPU on {job.node}, and torch could not count its devices: {error}")

    def _check_resources(self) -> None:
        job = self._job
        gpus = self._counted_by_torch.devices if self._counted_by_torch is not None else self._gpus
        job.setup_markers.check_resources(job.spec.resources, vitals.read(gpus), job.storage.folder.root, torchrun.SHM)

    def environment(self, plan: LaunchPlan, paths: torchrun.AttemptPaths) -> dict[str, str]:
        """Return the variables of an attempt's processes on this node."""
        job = self._job
        shim_pid = job.shim.pid if job.shim is not None else None
        env, dropped = rank_environment.environment(
            job.spec, plan, paths, self._submitted_env, job.config.secrets, shim_pid
        )
        if dropped:
            job.log.info("ignored launcher variables", names=dropped)
        if job.spec.secrets:
            # The user's variables may contain references to secrets, which get their values only now.
            return env | reveal_variables(without_zrun_variables(env))
        return env
