"""Prepares an attempt for launch: its directories, heartbeat blocks, devices and port, and torchrun's command line.

For each attempt, job/launch.py calls `count_local_ranks`, `create_attempt_folder`, `create_heartbeats` and
`store_port`. `command` is needed only if the ranks do not start from standbys. rank_environment.py has their variables.

The `spec` is the job, and the `plan` is the coordinator's order for this attempt on this node.
"""

import errno
import importlib.util
import os
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from zrun.agent.host import vitals
from zrun.agent.host.gpus import VISIBLE_DEVICES
from zrun.agent.monitor.flight_recorder import torch_dump_dir
from zrun.core import env
from zrun.core.diagnosis.user_code import UserCode, folder
from zrun.core.errors import LaunchError
from zrun.core.host.file_system import free_bytes
from zrun.core.host.ports import describe_holder, free_port, is_free
from zrun.core.host.private_files import make_folder, write_text
from zrun.core.interpreters import default_python
from zrun.core.ipc.heartbeat import create_heartbeat, heartbeat_path
from zrun.core.run_dir import RunFolder
from zrun.spec.job import JobSpec
from zrun.wire.order import LaunchPlan

RANK_PACKAGES: Final = (
    "core",
    "formats",
    "watch",
    "restart",
    "state",
    "capture",
    "worker",
    "integrations",
    "convert",
    "entry",
)
"""The packages of zrun whose code runs inside a rank."""
SHM: Final = vitals.SHM
GPUS: Final = VISIBLE_DEVICES
_TORCHRUN_WITHOUT_WORKDIR: Final = (
    "import sys; sys.path[:] = filter(None, sys.path); from torch.distributed.run import main; main()"
)
"""Starts torchrun without the working directory ("") in sys.path, where a file such as queue.py would break it."""
STORE_WAIT_S: Final = 86_400
"""torchrun's rendezvous timeout. Other nodes may still be running setup, and zrun enforces its own timeouts."""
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
    if plan.nproc > 0:  # 0 leaves the number to this node, as for `nproc_per_node: gpu`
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
    options = spec.torchrun  # those of a torchrun-style command; a job file has none
    # With srun's tasks, the script itself listens on the requested port, so zrun's torchrun needs another.
    if options is None or not options.port or spec.nodes_are_srun_tasks:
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


# --- the attempt's files


def create_attempt_folder(paths: AttemptPaths, ranks: list[int]) -> AttemptPaths:
    """Create the attempt's part of the run directory, and return the paths to use.

    They are all node-local if the run directory is full or read-only. Raises LaunchError.
    """
    try:
        make_folder(torch_dump_dir(paths.attempt_dir))
        if ranks:
            write_text(paths.folder.first_rank_file(paths.node, paths.attempt), f"{min(ranks)}\n")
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
    modules = {package: importlib.util.find_spec(f"zrun.{package}") for package in RANK_PACKAGES}
    return {
        package: Path(module.submodule_search_locations[0])
        for package, module in modules.items()
        if module is not None and module.submodule_search_locations
    }


def users_code(spec: JobSpec) -> UserCode:
    """Return a matcher for the user's own frames in a rank's stack."""
    script_dir = Path(spec.workdir)
    if spec.run and not spec.run[0].startswith("-"):  # a script's path, and not `-m package`
        script_dir = (script_dir / spec.run[0]).parent
    return UserCode((folder(script_dir),), tuple(folder(place) for place in find_rank_packages().values()))


def address_in_use(text: str) -> bool:
    """Whether torchrun's log shows that its port was in use."""
    return "EADDRINUSE" in text or "address already in use" in text.lower()
