"""Prepares an attempt for launch: torchrun's command line, the environment, directories, heartbeat blocks and port.

For each attempt, job/launch.py calls `count_local_ranks`, `create_attempt_folder`, `create_heartbeats`, `store_port`
and `environment`. `command` is needed only if the ranks do not start from standbys.

The `spec` is the job, and the `plan` is the coordinator's order for this attempt on this node. There are three forms:

    spec.torchrun is None   a job file, under `zrun launch`: the ranks get zrun's defaults
    spec.torchrun is set    a torchrun-style command, with its options there: the ranks get what torchrun would set
    spec.joins_tasks        the tasks of `srun`, which had no launcher: each rank keeps its task's variables
"""

import errno
import hashlib
import importlib.util
import json
import os
import shutil
import socket
import sys
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from zrun.agent.host import vitals
from zrun.agent.host.gpus import VISIBLE_DEVICES
from zrun.agent.host.networks import networks, rank_variables
from zrun.agent.launch.command import describe_command
from zrun.agent.monitor.flight_recorder import torch_dump_dir
from zrun.core import env
from zrun.core.batches.bad_samples import batches_among, samples_among
from zrun.core.diagnosis.user_code import UserCode, folder
from zrun.core.errors import LaunchError
from zrun.core.host.file_system import free_bytes
from zrun.core.host.ports import describe_holder, free_port, is_free
from zrun.core.host.private_files import make_folder, write_text
from zrun.core.interpreters import RANK_PATH, default_python
from zrun.core.ipc.heartbeat import create_heartbeat, heartbeat_path
from zrun.core.ipc.peer_snapshots import Peers, key_for
from zrun.core.ipc.settings import RankSettings
from zrun.core.run_dir import RunFolder
from zrun.core.storage.path import parse_location
from zrun.decisions.hang.collective_timeout import longest_wait_s
from zrun.spec.effects import limited_entries
from zrun.spec.field_types import units
from zrun.spec.job import JobSpec, Torchrun
from zrun.wire.order import LaunchPlan

# --- line buffering for native programs (logs.line_buffered)

_STDBUF_PATHS: Final = (
    "/usr/libexec/coreutils/libstdbuf.so",
    "/usr/lib/coreutils/libstdbuf.so",
    "/usr/lib64/coreutils/libstdbuf.so",
    "/usr/local/libexec/coreutils/libstdbuf.so",
)


def find_stdbuf() -> str | None:
    """Return the path of libstdbuf.so, if it is installed."""
    return next((place for place in _STDBUF_PATHS if Path(place).is_file()), None)


def check_stdbuf(spec: JobSpec) -> None:
    """Raise LaunchError if logs.line_buffered is set and libstdbuf.so is missing."""
    if spec.logs.line_buffered and find_stdbuf() is None:
        raise LaunchError(
            "logs.line_buffered needs libstdbuf.so from GNU coreutils, which was not found in /usr/libexec/coreutils",
            "install coreutils on this node, or remove logs.line_buffered",
        )


def line_buffering_env(variables: Mapping[str, str]) -> dict[str, str]:
    """Return variables that line-buffer native programs, as stdbuf does. The job's own LD_PRELOAD is preserved.

    A C program that writes to a file otherwise buffers 4 KiB of output, which is lost if it is killed.
    """
    library = find_stdbuf()
    if library is None:
        return {}
    preloaded = variables.get("LD_PRELOAD", "")
    return {"LD_PRELOAD": f"{preloaded}:{library}" if preloaded else library, "_STDBUF_O": "L", "_STDBUF_E": "L"}


# --- the attempt's paths, devices, port and command line

RANK_PACKAGES: Final = ("core", "formats", "watch", "restart", "state", "capture", "worker", "integrations", "convert")
"""The packages of zrun whose code runs inside a rank."""
SHM: Final = vitals.SHM
GPUS: Final = VISIBLE_DEVICES
_TORCHRUN_WITHOUT_WORKDIR: Final = (
    "import sys; sys.path[:] = filter(None, sys.path); from torch.distributed.run import main; main()"
)
"""Starts torchrun without the working directory ("") in sys.path, where a file such as queue.py would break it."""
STORE_WAIT_S: Final = 86_400
"""torchrun's rendezvous timeout. Other nodes may still be running setup, and zrun enforces its own timeouts."""
_NCCL_ERRORS: Final = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
NCCL_DEFAULTS: Final = {_NCCL_ERRORS: "3"}
"""Under `zrun launch`, an NCCL error or timeout makes the rank exit without aborting its communicator (mode 3).

That is torch's default. torchrun would set mode 1, whose abort lets queued kernels run on incomplete data.
"""
_FULL: Final = {errno.ENOSPC, errno.EDQUOT}


@dataclass(frozen=True, slots=True)
class AttemptPaths:
    """The paths of one attempt on this node."""

    folder: RunFolder
    job: str
    """The job id. It differs from the directory name if the user chose the run directory."""
    node: str
    attempt: int
    boot: str
    """The id of this incarnation of the agent."""
    local: Path | None = None
    """The job's directory on node-local storage, if there is one."""
    run_dir_writable: bool = True

    @property
    def attempt_dir(self) -> Path:
        return self.folder.node_attempt(self.node, self.attempt)

    @property
    def spool_dir(self) -> Path:
        """Holds all that the ranks write and the agent polls: raw output, events and stacks."""
        return self.local / self.attempt_dir.name if self.local is not None else self.attempt_dir

    @property
    def torchrun_dir(self) -> Path:
        """Holds what torchrun and torch write: the log, error files and flight recorder dumps."""
        return self.attempt_dir if self.run_dir_writable else self.spool_dir

    @property
    def shm_dir(self) -> Path:
        return SHM / f"zrun-{self.job}-{self.attempt}-{self.boot[:4]}"

    @property
    def mark(self) -> str:
        """The value of ZRUN_MARK, by which the shim recognizes the job's processes."""
        return f"{self.job}/{self.attempt}/{self.boot}"

    @property
    def torchrun_log(self) -> Path:
        return self.torchrun_dir / "torchrun.log"


def python_of(spec: JobSpec) -> str:
    return spec.python or spec.active_python or default_python()


def visible_devices_env(devices: Sequence[int] | None, given: str) -> dict[str, str]:
    """Return the CUDA_VISIBLE_DEVICES that selects `devices`, which are indices into the agent's value `given`.

    For example, the devices [1] of "2,3" give "3".
    """
    if devices is None:
        return {}
    visible = [name.strip() for name in given.split(",") if name.strip()]
    if visible and any(index >= len(visible) for index in devices):
        raise LaunchError(f"the job needs more GPUs than {GPUS}={given} allows", "lower resources.gpus")
    return {GPUS: ",".join(visible[index] if visible else str(index) for index in devices)}


def device_selection(spec: JobSpec, submitted: Mapping[str, str]) -> str | None:
    """CUDA_VISIBLE_DEVICES for a job that has the whole node: the job's, else the node's, else the submitter's."""
    return {**submitted, **env.select((GPUS,)), **spec.env}.get(GPUS)


def count_local_ranks(spec: JobSpec, plan: LaunchPlan, gpus: int) -> int:
    """Return the number of ranks on this node, from the plan or the hardware. Raises LaunchError."""
    if plan.nproc > 0:
        return plan.nproc
    gpus = gpus if plan.devices is None else len(plan.devices)
    if spec.nproc_per_node == "cpu":
        return vitals.cores()
    if spec.nproc_per_node == "gpu" and not gpus:
        raise LaunchError(
            "nproc_per_node is gpu, but this node has no GPU (see nvidia-smi and CUDA_VISIBLE_DEVICES)",
            "set nproc_per_node to a number or to cpu, or choose another node",
        )
    return gpus or 1


def describe_error(error: LaunchError | OSError, path: Path) -> str:
    """Format an error with its hint, or with a `disk full` prefix. `path` is used if the error names no file."""
    if isinstance(error, LaunchError):
        return f"{error} ({error.hint})" if error.hint else str(error)
    location = Path(os.fsdecode(error.filename)) if isinstance(error.filename, str | bytes) else path
    if error.errno == errno.EROFS:
        return f"cannot write: {error.strerror} at {location}"
    if error.errno in _FULL:
        return f"disk full: {error.strerror} at {location} ({free_bytes(location)} bytes free)"
    return str(error)


def store_port(spec: JobSpec, warn: Callable[[str], None]) -> int:
    """Choose MASTER_PORT, for torch's TCPStore. If it is taken before torchrun binds it, the launch is retried.

    Raises LaunchError if the job needs a port that is taken.
    """
    options = spec.torchrun
    # With srun's tasks, the script itself listens on the requested port, so zrun's torchrun needs another.
    if options is None or not options.port or spec.joins_tasks:
        return free_port()
    if is_free(options.port):
        return options.port

    taken = f"port {options.port} is held by {describe_holder(options.port) or 'another process, or is privileged'}"
    if options.port_required:
        raise LaunchError(taken, "choose another --master-port")
    port = free_port()
    warn(f"{taken}, so MASTER_PORT is {port}")
    return port


def command(
    spec: JobSpec, plan: LaunchPlan, job: str, nproc: int, port: int, attempt_dir: Path, *, shadowed: bool = False
) -> list[str]:
    """Build torchrun's command line. Its error files go to `attempt_dir` instead of /tmp.

    `shadowed` tells that the working directory has a file named like a standard module.
    """
    waits = ["--rdzv-conf", f"timeout={STORE_WAIT_S}"] if plan.nnodes > 1 else []
    binding = ["--numa-binding", spec.numa_binding] if spec.numa_binding != "off" else []
    return [
        python_of(spec),
        *(("-c", _TORCHRUN_WITHOUT_WORKDIR) if shadowed else ("-m", "torch.distributed.run")),
        *binding,
        "--nnodes",
        str(plan.nnodes),
        "--node-rank",
        str(plan.node_rank),
        "--nproc-per-node",
        str(nproc),
        "--rdzv-backend",
        "static",
        *waits,
        "--master-addr",
        plan.master_addr,
        "--master-port",
        str(port),
        "--rdzv-id",
        f"{job}-{plan.attempt}",
        "--max-restarts",
        "0",
        "--monitor-interval",  # torchrun's monitor would kill the survivors before the evidence is collected
        "3600",
        "--log-dir",
        str(attempt_dir / "torchrun"),
        "-m",
        "--",  # otherwise argparse rejects script options that abbreviate several of torchrun's
        "zrun.worker",
        *spec.worker_arguments,
    ]


# --- the ranks' variables and settings


def environment(
    spec: JobSpec,
    plan: LaunchPlan,
    paths: AttemptPaths,
    submitted: Mapping[str, str],
    secrets: Mapping[str, str],
    shim: int | None = None,
) -> tuple[dict[str, str], list[str]]:
    """Return the environment for torchrun and the ranks, and the names of the launcher variables removed from it.

    `shim` is the pid of the shim, which holds the snapshot files. Each of these sources overrides those before it:

    1. Defaults: PYTHONHASHSEED, the network interface for Gloo and NCCL, and the path for flight recorder dumps.
    2. `submitted`, the submitter's environment, as `_inherit` filters it.
    3. `spec.env`, without what would contradict zrun's launch, such as RANK, ZRUN_* and TORCHELASTIC_*.
    4. The secrets.
    5. zrun's own variables. PYTHONPATH and LD_PRELOAD are only extended.

    CUDA_VISIBLE_DEVICES (GPUS) has its own order: the GPUs that `plan.devices` assigns, or else `device_selection`.
    """
    variables, dropped_from_submitter = _inherit(spec, plan, paths.job, submitted)
    # `asked` keeps MPI's tuning options, such as OMPI_MCA_*, because the job has set them explicitly.
    job_variables, dropped_from_spec = env.without_launchers(spec.env, asked=True)
    variables |= {**job_variables, **secrets}
    if spec.torchrun is None:
        variables["PYTHONUNBUFFERED"] = "1"
    checkpoints = parse_location(spec.checkpoint.dir, paths.folder.root)

    # RANK_PATH makes zrun's rank-side packages importable. A torchrun-style command should keep its PYTHONPATH as it
    # is, so it gets RANK_PATH only if its interpreter might not find zrun otherwise.
    may_lack_zrun = spec.python is not None or python_of(spec) != sys.executable or "PYTHONPATH" in job_variables
    if spec.torchrun is None or may_lack_zrun:
        variables["PYTHONPATH"] = ":".join(filter(None, (variables.get("PYTHONPATH"), str(RANK_PATH))))

    variables |= {
        env.JOB: str(paths.job),
        env.NAME: spec.name,
        env.ATTEMPT: str(plan.attempt),
        env.RESTART_CAUSE: plan.cause,
        env.RUN_DIR: str(paths.folder.root),
        env.CHECKPOINT_DIR: str(checkpoints),
        env.SEED: str(spec.seed),
        env.SHM_DIR: str(paths.shm_dir),
        env.ATTEMPT_DIR: str(paths.attempt_dir),
        env.SPOOL_DIR: str(paths.spool_dir),
        env.MARK: paths.mark,
        env.SETTINGS: settings(spec, plan).to_json(),
    }

    # `env.get` and `env.select` read the agent's own environment, some of which is passed on to the ranks.
    if (selection := device_selection(spec, submitted)) is not None:
        variables[GPUS] = selection
    if not spec.observe:
        variables.setdefault("PYTHONHASHSEED", str(spec.seed % 2**32))  # sets keep their order across attempts
    variables |= visible_devices_env(plan.devices, env.get(GPUS))
    variables |= env.select((env.UNSHARED_RUN_DIR, env.LOG_DIR, env.DESCRIPTORS, env.IGNORED_SIGNALS))
    variables |= env.select((env.DRILL,))  # set under `zrun drill`, which tests a job by injecting faults
    # `rank_variables` chooses the network interface for Gloo and NCCL. The user's own choice overrides it.
    variables = rank_variables(plan, networks(), explicit=spec.placement.interface != "auto") | variables

    # torch has several names for the variable with the flight recorder's path. The user may have set any of them.
    if not variables.keys() & env.FLIGHT_DUMP_FILES:
        variables[env.FLIGHT_DUMP_FILES[0]] = str(torch_dump_dir(paths.torchrun_dir) / "rank_")
    if shim is not None:
        variables[env.MEMORY] = f"/proc/{shim}/fd"
    if plan.nnodes > 1:
        variables[env.PEERS] = _describe_peers(plan).to_json()
    if plan.uneven:  # the nodes have different numbers of ranks
        node_ranks = plan.ranks_of(plan.node_rank, plan.nproc)
        variables[env.NODE_RANKS] = f"{node_ranks.start}:{node_ranks.stop}"

    if spec.logs.line_buffered:
        variables |= line_buffering_env(variables)
    # A script that srun would have started directly must get Slurm's warning signals. This variable marks it.
    if spec.is_task:
        variables[env.TASK] = "1"
    # The job's command may call a launcher itself, as a shell script calls torchrun. zrun then hosts that launch.
    if spec.may_launch:
        variables[env.COMMAND] = describe_command(spec, plan, paths.folder, paths.job, {**submitted, **spec.env})
    return variables, sorted({*dropped_from_submitter, *dropped_from_spec})


def _describe_peers(plan: LaunchPlan) -> Peers:
    """Tell the ranks where all nodes serve their snapshots, and which nodes, the *siblings*, share this host."""
    nodes = [(peer.address, peer.port) for peer in plan.peers]
    siblings = plan.siblings()
    # If all nodes have equally many ranks, a rank computes this list itself.
    sibling_ranks = []
    if plan.uneven:
        sibling_ranks = [rank for sibling in siblings for rank in plan.ranks_of(sibling, plan.nproc)]
    return Peers(key_for(plan.key), nodes, siblings, sibling_ranks)


def _inherit(
    spec: JobSpec, plan: LaunchPlan, job: str, submitted: Mapping[str, str]
) -> tuple[dict[str, str], list[str]]:
    """Return the submitter's variables with zrun's defaults, and the names of those that the ranks do not get."""
    # `without_own` removes ZRUN_*. `without_launchers` also removes what another launcher has set, such as RANK.
    if spec.torchrun is None:
        variables, dropped = env.without_launchers(submitted)
        return ({} if spec.observe else NCCL_DEFAULTS) | variables, dropped
    if spec.joins_tasks:
        return env.without_own(submitted) | _set_by_script(), []

    # After a torchrun-style command, the ranks must see what the user's own launcher would have given them. The
    # torchrun that zrun starts would read or overwrite some of that. So those variables bypass it, as JSON in
    # env.VARIABLES, and each rank applies them as it boots. A value of None unsets the variable.
    variables = {name: value for name, value in env.without_own(submitted).items() if name not in env.TORCHRUN}
    # torchrun reads PET_NNODES and the like as options, but these were meant for the user's torchrun.
    at_boot: dict[str, str | None] = {name: variables.pop(name) for name in list(variables) if name.startswith("PET_")}
    at_boot |= _torchrun_variables(spec.torchrun, plan, job)

    # "1" is torchrun's default. `no_defaults` names those that the user's launcher lacks, such as OMP_NUM_THREADS.
    defaults: dict[str, str | None] = {_NCCL_ERRORS: "1", **dict.fromkeys(spec.torchrun.no_defaults)}
    at_boot |= {name: value for name, value in defaults.items() if name not in variables | spec.env}
    at_boot.update(_set_by_script())
    return variables | {env.VARIABLES: json.dumps(at_boot)}, []


def _set_by_script() -> dict[str, str]:
    """If zrun has taken over a running script and starts it again as a job, return the variables that it had set."""
    variables: dict[str, str] = json.loads(env.get(env.INHERITED) or "{}")
    return variables


def _torchrun_variables(options: Torchrun, plan: LaunchPlan, job: str) -> dict[str, str]:
    """Return the values that the user's own torchrun command would have given the ranks."""
    same_in_all_attempts = uuid.UUID(bytes=hashlib.blake2b(job.encode(), digest_size=16).digest(), version=4)
    variables = {
        "ROLE_NAME": options.role,
        "TORCHELASTIC_RUN_ID": options.run_id or str(same_in_all_attempts),
        # zrun may restart more often than the user has asked torchrun to. The limit must not be below the count.
        "TORCHELASTIC_MAX_RESTARTS": str(max(options.max_restarts, plan.attempt - 1)),
    }
    # The user's address is valid only on the machine where the command was given. The job may be resumed elsewhere.
    if options.address and options.host == socket.gethostname():
        variables["MASTER_ADDR"] = options.address
    return variables


def settings(spec: JobSpec, plan: LaunchPlan) -> RankSettings:
    """Return the part of the spec and the plan that zrun's code in a rank needs."""
    keep = spec.checkpoint.keep
    checkpoint = spec.checkpoint
    return RankSettings(
        restart_args=list(spec.restart.args),
        max_restarts=spec.restart.max_restarts,
        sync_steps=list(plan.sync_steps or ()),
        seed=spec.seed,
        rng=spec.rng,
        save_every_steps=checkpoint.every_steps,
        save_every_s=checkpoint.every_s,
        save_every_epochs=checkpoint.every_epochs,
        save_every_auto=checkpoint.every_auto,
        save_every_explicit=checkpoint.every_explicit,
        save_at=plan.save_at,
        save_initial=checkpoint.initial,
        resume=plan.resume,
        allow_changed=[*spec.allow_changed, "code"] if plan.after_fix else list(spec.allow_changed),
        keep_last=keep.last,
        keep_explicit=keep.last_explicit,
        keep_every_steps=keep.every_steps,
        fresh=plan.fresh,
        rollback_step=plan.rollback_step,
        quarantined=batches_among(plan.quarantined),
        bad_samples=[str(sample) for sample in samples_among(plan.quarantined) if spec.data.max_quarantined],
        on_bad_loss=spec.data.on_bad_loss,
        bad_loss_factor=spec.data.bad_loss_factor,
        memory_every=_memory_every(checkpoint.memory_every),
        memory_overlap=checkpoint.memory_overlap,
        committed=plan.committed,
        strict=checkpoint.strict,
        capture_loop=checkpoint.capture_loop,
        transient=list(checkpoint.transient),
        seed_explicit=spec.seed_explicit,
        collective_s=spec.watchdog.collective_s,
        longest_wait_s=longest_wait_s(spec.watchdog),
        observe=spec.observe,
        disable_hooks=list(spec.disable_hooks),
        torchrun_form=spec.torchrun is not None,
        limited_fields=limited_entries(spec),
        secrets=list(spec.secrets),
    )


def _memory_every(text: str) -> str:
    """Normalize the interval of snapshots to "auto", "off", a number of steps, or seconds followed by "s"."""
    if text in {"auto", "off"}:
        return text
    steps, seconds = units.cadence(text)
    return str(steps) if steps else f"{seconds}s"


# --- the attempt's files


def create_attempt_folder(paths: AttemptPaths, ranks: list[int]) -> AttemptPaths:
    """Create the attempt's part of the run directory, and return the paths to use.

    They are all node-local if the run directory is full or read-only. Raises LaunchError.
    """
    try:
        make_folder(torch_dump_dir(paths.attempt_dir))
        if ranks:
            write_text(paths.folder.first_rank(paths.node, paths.attempt), f"{min(ranks)}\n")
    except OSError:
        paths = replace(paths, run_dir_writable=False)

    try:
        paths.torchrun_log.unlink(missing_ok=True)  # that of an earlier launch
        make_folder(paths.spool_dir)
        make_folder(torch_dump_dir(paths.torchrun_dir))
    except OSError as error:
        raise LaunchError(f"{describe_error(error, paths.spool_dir)}: cannot create the attempt's files") from error
    return paths


def create_heartbeats(paths: AttemptPaths, ranks: list[int]) -> None:
    """Create the attempt's directory in shared memory, with a heartbeat block for each rank. Raises LaunchError."""
    try:
        shutil.rmtree(paths.shm_dir, ignore_errors=True)
        paths.shm_dir.mkdir(mode=0o700)
        for rank in ranks:
            create_heartbeat(heartbeat_path(paths.shm_dir, rank), rank, paths.attempt, time.time())
    except OSError as error:
        raise LaunchError(f"{describe_error(error, paths.shm_dir)}: cannot create the attempt's files") from error


# --- reading the ranks' stacks and torchrun's log


def find_rank_packages() -> dict[str, Path]:
    """Map each rank-side package to its directory."""
    specs = {package: importlib.util.find_spec(f"zrun.{package}") for package in RANK_PACKAGES}
    return {
        package: Path(spec.submodule_search_locations[0])
        for package, spec in specs.items()
        if spec is not None and spec.submodule_search_locations
    }


def users_code(spec: JobSpec) -> UserCode:
    """Return a matcher for the user's own frames in a rank's stack."""
    script_dir = Path(spec.workdir)
    if spec.run and not spec.run[0].startswith("-"):
        script_dir = (script_dir / spec.run[0]).parent
    return UserCode((folder(script_dir),), tuple(folder(place) for place in find_rank_packages().values()))


def address_in_use(text: str) -> bool:
    """Whether torchrun's log shows that its port was in use."""
    return "EADDRINUSE" in text or "address already in use" in text.lower()
