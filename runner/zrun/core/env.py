"""The environment variables that zrun reads or sets. All access to `os.environ` goes through this module."""

import json
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

# Public: training scripts may rely on these.
JOB: Final = "ZRUN_JOB"
NAME: Final = "ZRUN_NAME"
ATTEMPT: Final = "ZRUN_ATTEMPT"
RESTART_CAUSE: Final = "ZRUN_RESTART_CAUSE"
RESUME_STEP: Final = "ZRUN_RESUME_STEP"
RUN_DIR: Final = "ZRUN_RUN_DIR"
PROJECT: Final = "ZRUN_PROJECT"
"""The original, if the job runs in a copy of its project."""
PROJECT_COPY: Final = "ZRUN_PROJECT_COPY"
CHECKPOINT_DIR: Final = "ZRUN_CHECKPOINT_DIR"
HEARTBEAT: Final = "ZRUN_DECK"
"""The path of the rank's heartbeat block."""
SEED: Final = "ZRUN_SEED"

# Internal: passed from the agent to the bootstrap and Session.
SHM_DIR: Final = "ZRUN_SHM_DIR"
"""This attempt's directory in /dev/shm, with the heartbeat blocks and the agent's wake-up socket."""
ATTEMPT_DIR: Final = "ZRUN_ATTEMPT_DIR"
"""The node's folder of this attempt in the run directory."""
SPOOL_DIR: Final = "ZRUN_SPOOL_DIR"
"""This attempt's folder on node-local storage, for the ranks' raw output, events and stacks. Default: ATTEMPT_DIR."""
CONSOLE: Final = "ZRUN_CONSOLE"
"""For the shim, in the torchrun form: the name of the console process's socket (core/ipc/console.py)."""
DESCRIPTORS: Final = "ZRUN_DESCRIPTORS"
"""JSON about the descriptors that a command has inherited (core/ipc/descriptors.py). Forwarded to its rank."""
IGNORED_SIGNALS: Final = "ZRUN_IGNORED_SIGNALS"
"""The numbers of the signals that the script would inherit as ignored, as under `nohup`. Forwarded to its ranks."""
LOG_DIR: Final = "ZRUN_LOG_DIR"
"""In the torchrun form: this run's directory below --log-dir. Forwarded to the ranks."""
STDOUT_FILE: Final = "ZRUN_STDOUT_FILE"
"""In the torchrun form: the file to which only the command's stdout is redirected. Forwarded to the ranks."""
MARK: Final = "ZRUN_MARK"
"""`<job>/<attempt>/<boot>`. Identifies the processes that belong to an attempt."""
SETTINGS: Final = "ZRUN_SETTINGS"
"""The job settings that Session needs, as JSON (core/ipc/settings.py)."""
VARIABLES: Final = "ZRUN_VARIABLES"
"""JSON of variables that the bootstrap sets, because zrun's torchrun would misread or overwrite them."""
MEMORY: Final = "ZRUN_MEMORY"
"""The /proc/PID/fd directory of the node's shim, which holds the snapshot files."""
PEERS: Final = "ZRUN_PEERS"
"""JSON {key, nodes} for reading other nodes' snapshots (core/ipc/peer_snapshots.py). Multi-node jobs only."""
REPLAY: Final = "ZRUN_REPLAY"
"""JSON {batch, ended, debug}. Makes Session replay one batch in a single process (state/session/replay.py)."""
DRILL: Final = "ZRUN_DRILL"
"""A drill's faults and directory as JSON (core/ipc/injected_faults.py), forwarded to the ranks."""
RESTART_ARGS_DECIDED: Final = "ZRUN_RESTART_ARGS_DECIDED"
"""Set by a rank, so that a script that re-executes itself does not get `restart.args` twice."""
COMMAND: Final = "ZRUN_COMMAND"
"""JSON about the job's command, if its rank may host launches (worker/command/host.py)."""
COMMAND_DIR: Final = "ZRUN_COMMAND_DIR"
"""In the processes below a command whose launches zrun takes over: its folder (core/ipc/command_folder.py)."""
INPUTS: Final = "ZRUN_INPUTS"
"""Below a rank's wrapper, such as a shell: JSON on where to record the files in use (restart/inputs/wrappers.py)."""
ONLY_INPUTS: Final = "ZRUN_ONLY_INPUTS"
"""Set below a wrapper whose launches zrun's `sitecustomize` is not to take over."""
ADDED_RANK: Final = "ZRUN_ADDED_RANK"
"""The number of a rank that rank 0 has started (worker/spawned/lightning.py). Its launcher sets no RANK."""
INVITATION: Final = "ZRUN_INVITATION"
"""The file with which a process below the script becomes a rank, if it joins a group (worker/spawned/member.py)."""
INHERITED: Final = "ZRUN_INHERITED"
"""For the agent: JSON of what a script had set before it was started again as a job. Its ranks get these variables."""
TRAINING_KEY: Final = "ZRUN_TRAINING_KEY"
"""In the ranks of a script that a library has generated for one training: what stands for that training."""
TASK: Final = "ZRUN_TASK"
"""Set in a rank whose script srun would have started directly. Such a script gets Slurm's warning signals."""
TASK_JOB: Final = "ZRUN_TASK_JOB"
"""For the agent of a joined task: the task's own job, whose shim it takes over (core/ipc/task_join.py)."""
OUTER_COMMAND_DIR: Final = "ZRUN_OUTER_COMMAND_DIR"
"""In a shell script's line that may join srun's other tasks: the COMMAND_DIR of that shell script."""
TASK_FOLDERS: Final = "ZRUN_TASK_FOLDERS"
"""The file that lists what a task's first start has created (worker/command/task_folders.py)."""
PLACE: Final = "ZRUN_PLACE"
"""JSON of torchrun's variables, in a rank whose script must not see them. See `of_rank`."""
START_SEED: Final = "ZRUN_START_SEED"
"""Set by a rank for its saves, and for those of the workers that it spawns (formats/checkpoint/start_seed.py)."""
NODE_COMMAND: Final = "ZRUN_NODE_COMMAND"
"""For the agent: the directory in which this node's own command is described (agent/node_command.py)."""
NODE_RANKS: Final = "ZRUN_NODE_RANKS"
"""FIRST:END, this node's ranks. Set only if the nodes have different numbers of ranks."""
UNSHARED_RUN_DIR: Final = "ZRUN_UNSHARED_RUN_DIR"
"""This node's run directory, if the first node cannot see it. Forwarded to the ranks."""
KILL_AT: Final = "ZRUN_KILL_AT"
"""For tests: the point in a save at which to kill the process (restart/drill/kill_points.py). Not forwarded."""
UNDER_TEST: Final = "PYTEST_CURRENT_TEST"
"""Set by pytest during each test."""

# For the command line.
COORDINATOR: Final = "ZRUN_COORDINATOR"
TOKEN: Final = "ZRUN_TOKEN"  # noqa: S105 - the name of a variable
TOKEN_FILE: Final = "ZRUN_TOKEN_FILE"  # noqa: S105 - the name of a variable
JOURNAL: Final = "ZRUN_JOURNAL"
"""The location of the coordinator's journal, if it is not in its directory."""
CA_FILE: Final = "ZRUN_CA_FILE"
"""A PEM file with the certificates to trust for an https:// coordinator, instead of the system's."""
NOTICE_FILE: Final = "ZRUN_NOTICE_FILE"
"""A file in which an external system gives the agent the reason for a preemption."""
HEALTH_COMMAND: Final = "ZRUN_HEALTH_COMMAND"
"""A shell command that an agent runs to test its node. It fails if the node is unhealthy."""
ALIVE_FILE: Final = "ZRUN_ALIVE_FILE"
"""For the agent: a file that it writes every few seconds, for a scheduler's probes."""
TORCH_INDEX: Final = "ZRUN_TORCH_INDEX"
"""The package index from which `./zrun` installs torch."""
EXIT_DIR: Final = "ZRUN_EXIT_DIR"
"""Where each task of srun leaves its exit code for the batch script."""
SSH: Final = "ZRUN_SSH"
"""The ssh command for `launch --on ssh`, for example `ssh -F my-config`."""

FLIGHT_DUMP_FILES: Final = ("TORCH_FR_DUMP_TEMP_FILE", "TORCH_NCCL_DEBUG_INFO_TEMP_FILE")
"""The current and the deprecated name for the path of torch's flight recorder dumps. torch appends the rank."""

TORCHRUN: Final = (
    "RANK",
    "LOCAL_RANK",
    "GROUP_RANK",
    "ROLE_RANK",
    "ROLE_NAME",
    "LOCAL_WORLD_SIZE",
    "WORLD_SIZE",
    "GROUP_WORLD_SIZE",
    "ROLE_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RESTART_COUNT",
    "TORCHELASTIC_MAX_RESTARTS",
    "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_USE_AGENT_STORE",
    "TORCHELASTIC_ERROR_FILE",
)
"""Set by the launcher. Values from the caller's environment are dropped before a job starts."""

FROM_LAUNCHER: Final = (*TORCHRUN, "TORCHELASTIC_SIGNALS_TO_HANDLE", "TORCH_NCCL_ASYNC_ERROR_HANDLING")
"""All that a rank has only because of its launcher."""

OWN_PREFIXES: Final = ("ZRUN_", "TORCHELASTIC_", "PET_")
"""Prefixes of zrun's variables, and of those that would override the options that zrun passes to torchrun."""

FOREIGN: Final = frozenset(
    {
        "SLURM_PROCID",
        "SLURM_LOCALID",
        "SLURM_NODEID",
        "SLURM_NPROCS",
        "SLURM_GTIDS",
        "SLURM_TASK_PID",
        "SLURM_STEP_NUM_TASKS",
        "SLURM_STEP_TASKS_PER_NODE",
        "SLURM_TASKS_PER_NODE",
        "SLURM_LAUNCH_NODE_IPADDR",
        "SLURM_MPI_TYPE",
        "MPI_LOCALRANKID",
        "MPI_LOCALNRANKS",
        "HOROVOD_RANK",
        "HOROVOD_SIZE",
        "HOROVOD_LOCAL_RANK",
        "HOROVOD_LOCAL_SIZE",
        "HOROVOD_CROSS_RANK",
        "HOROVOD_CROSS_SIZE",
        "ALPS_APP_PE",
    }
)
"""Rank, size and binding variables of other launchers, which would contradict zrun's."""
FOREIGN_PREFIXES: Final = (
    "SLURM_CPU_BIND",
    "SLURM_MEM_BIND",
    "SLURM_NTASKS",
    "SLURM_SRUN_COMM_",
    "SLURM_PMI",
    "PMI_",
    "OMPI_COMM_WORLD_",
    "HYDI_",
    "MV2_COMM_WORLD_",
    "JSM_NAMESPACE_",
    "FLUX_TASK_",
    "PALS_",
)
"""The prefixes of more such variables."""
_MPI: Final = ("OMPI_", "PMIX_", "PRTE_")
"""Under an MPI launcher these describe the process that it started. Otherwise they are the user's settings."""
_MPI_RANKS: Final = ("OMPI_COMM_WORLD_RANK", "PMIX_RANK")
_TUNING: Final = ("OMPI_MCA_", "PMIX_MCA_")
"""The prefixes of MPI's tuning options. If the job names one, it is forwarded even under an MPI launcher."""
_ALLOCATION: Final = ("SLURM_", "SLURMD_", "SRUN_", "SBATCH_", "SALLOC_")
"""The prefixes of the variables that describe a Slurm allocation, which would be wrong outside it."""
_SCRIPT_INPUTS: Final = ("SLURM_ARRAY_", "SLURM_SUBMIT_DIR", "SLURM_TMPDIR")
"""Always forwarded. Without them, every task of a job array would train the script's default configuration."""

WORLD_SIZES: Final = (
    "WORLD_SIZE",
    "SLURM_NTASKS",
    "SLURM_NPROCS",
    "SLURM_STEP_NUM_TASKS",
    "OMPI_COMM_WORLD_SIZE",
    "PMI_SIZE",
    "MV2_COMM_WORLD_SIZE",
    "HOROVOD_SIZE",
)
"""The variables in which launchers give the world size."""


_VIEWED: Final[ContextVar[Mapping[str, str] | None]] = ContextVar("variables", default=None)
"""The variables that `viewed_as` has put in place of `os.environ`, if any."""


@contextmanager
def viewed_as(variables: Mapping[str, str]) -> Iterator[None]:
    """Have `get`, `select` and `snapshot` return these variables, in the block and in the tasks that it creates."""
    token = _VIEWED.set(variables)
    try:
        yield
    finally:
        _VIEWED.reset(token)


def get(name: str, default: str = "") -> str:
    """The value of a variable of this process, or `default`."""
    return (_VIEWED.get() or os.environ).get(name, default)


def of_rank(name: str, default: str = "") -> str:
    """Return the value that zrun has given this rank for one of torchrun's variables, such as RANK.

    A script that srun starts must not see these variables, and may set its own. zrun's values are then in PLACE.
    """
    if hidden_variables := get(PLACE):
        return str(json.loads(hidden_variables).get(name, default))
    return get(name, default)


def is_one_of_several_tasks() -> bool:
    """Whether this process belongs to a task of srun, whose step has other tasks too."""
    return get("SLURM_STEP_NUM_TASKS", "1") != "1"


def put(name: str, value: str) -> None:
    """Set a variable for this process and its children."""
    os.environ[name] = value


def drop(name: str) -> None:
    """Unset a variable of this process if it is set."""
    os.environ.pop(name, None)


def set_or_unset(variables: Mapping[str, str | None]) -> None:
    """Set each of the variables, or unset it if its value is None."""
    for name, value in variables.items():
        if value is None:
            drop(name)
        else:
            put(name, value)


def replace_all(environment: Mapping[str, str]) -> None:
    """Replace this process's entire environment."""
    os.environ.clear()
    os.environ.update(environment)


def snapshot() -> dict[str, str]:
    """A copy of this process's environment."""
    return dict(_VIEWED.get() or os.environ)


def select(names: Iterable[str]) -> dict[str, str]:
    """Return those of the named variables that are set."""
    variables = _VIEWED.get() or os.environ
    return {name: variables[name] for name in names if name in variables}


@contextmanager
def record_reads(names: set[str]) -> Iterator[None]:
    """Add the variables that Python code looks up during the block to `names`."""
    environ_class: Any = type(os.environ)

    def look_up(environment: Any, name: str) -> Any:
        names.add(name)
        return environ_class.__getitem__(environment, name)

    # Changing the class, and not the object, also reaches code that has done `from os import environ`.
    os.environ.__class__ = type(environ_class.__name__, (environ_class,), {"__getitem__": look_up})
    try:
        yield
    finally:
        os.environ.__class__ = environ_class


def is_reserved(name: str) -> bool:
    """Whether the variable is reserved for zrun to set in each rank."""
    return name in TORCHRUN or name.startswith(OWN_PREFIXES)


def without_zrun_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Remove zrun's variables, which belong to this command or to an enclosing job and may hold its token."""
    return {name: value for name, value in environment.items() if not name.startswith("ZRUN_")}


def without_launcher_variables(
    environment: Mapping[str, str], *, asked: bool = False
) -> tuple[dict[str, str], list[str]]:
    """Remove what would contradict zrun's ranks, and return (environment, removed names).

    Pass `asked` if the job has explicitly asked for these variables. MPI's tuning options are then kept.
    """
    foreign_prefixes: tuple[str, ...] = FOREIGN_PREFIXES
    if any(name in environment for name in _MPI_RANKS):  # zrun was started by an MPI launcher, such as mpirun
        foreign_prefixes += _MPI

    dropped = set()
    for name in environment:
        is_wanted_tuning = asked and name.startswith(_TUNING)
        is_foreign = name in FOREIGN or (name.startswith(foreign_prefixes) and not is_wanted_tuning)
        if is_reserved(name) or is_foreign:
            dropped.add(name)
    return {name: value for name, value in environment.items() if name not in dropped}, sorted(dropped)


def for_another_cluster(environment: Mapping[str, str]) -> dict[str, str]:
    """Return what a job inherits if it runs outside the submitter's Slurm allocation."""
    return {
        name: value
        for name, value in without_launcher_variables(environment)[0].items()
        if not name.startswith(_ALLOCATION) or name.startswith(_SCRIPT_INPUTS)
    }


def fingerprints(environment: Mapping[str, str]) -> dict[str, int]:
    """Return a checksum of each value, by which a later process can tell which variables have changed."""
    # A value from a job file may have characters that the locale cannot encode.
    return {name: zlib.crc32(value.encode("utf-8", "surrogateescape")) for name, value in environment.items()}


def is_text(value: str) -> bool:
    """Whether the value is valid UTF-8. Python represents invalid bytes as lone surrogates."""
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def split_binary(environment: Mapping[str, str]) -> tuple[dict[str, str], dict[bytes, bytes]]:
    """Split into UTF-8 variables and the rest as bytes, because strings on the wire must be UTF-8."""
    text = {name: value for name, value in environment.items() if is_text(name) and is_text(value)}
    others = {os.fsencode(name): os.fsencode(value) for name, value in environment.items() if name not in text}
    return text, others


def merge_binary(text: Mapping[str, str], others: Mapping[bytes, bytes]) -> dict[str, str]:
    """Recombine the text and binary variables."""
    return {**text, **{os.fsdecode(name): os.fsdecode(value) for name, value in others.items()}}
