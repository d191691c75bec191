"""Builds the environment of torchrun and the ranks.

The `spec` is the job, and the `plan` is the coordinator's order for this attempt on this node. There are three forms:

    spec.torchrun is None       a job file, under `zrun launch`: the ranks get zrun's defaults
    spec.torchrun is set        a torchrun-style command, with its options there: the ranks get what torchrun would set
    spec.nodes_are_srun_tasks   the tasks of `srun`, which had no launcher: each rank keeps its task's variables
"""

import hashlib
import json
import socket
import sys
import uuid
from collections.abc import Mapping
from typing import Final

from zrun.agent.host.networks import networks, rank_variables
from zrun.agent.launch.command import describe_command
from zrun.agent.launch.line_buffering import line_buffering_env
from zrun.agent.launch.rank_settings import settings
from zrun.agent.launch.torchrun import GPUS, AttemptPaths, device_selection, python_of, visible_devices_env
from zrun.agent.monitor.flight_recorder import torch_dump_dir
from zrun.core import env
from zrun.core.interpreters import RANK_PATH
from zrun.core.ipc.peer_snapshots import Peers, key_for
from zrun.core.split_runs import locate_for_writing
from zrun.core.strings.credentials import PREFIX as CREDENTIAL_PREFIX
from zrun.spec.copied_job import copy_variables
from zrun.spec.job import JobSpec, Torchrun
from zrun.spec.secret_values import hide_credentials
from zrun.wire.order import LaunchPlan

_NCCL_ERRORS: Final = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
NCCL_DEFAULTS: Final = {_NCCL_ERRORS: "3"}
"""Under `zrun launch`, an NCCL error or timeout makes the rank exit without aborting its communicator (mode 3).

That is torch's default. torchrun would set mode 1, whose abort lets queued kernels run on incomplete data.
"""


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
    4. The secrets. They include the credentials of the job's command, which a rank must keep out of its saves.
    5. zrun's own variables. PYTHONPATH and LD_PRELOAD are only extended.
    """
    variables, dropped_from_submitter = _inherit(spec, plan, paths.job, submitted)
    # `asked` keeps MPI's tuning options, such as OMPI_MCA_*, because the job has set them explicitly.
    job_variables, dropped_from_spec = env.without_launcher_variables(spec.env, asked=True)
    credentials = {name: value for name, value in secrets.items() if name.startswith(CREDENTIAL_PREFIX)}
    # `secrets` lacks the credentials that may be ordinary words.
    variables |= {**job_variables, **env.without_zrun_variables(secrets), **hide_credentials(spec)[1], **credentials}

    _configure_python(variables, spec, job_sets_path="PYTHONPATH" in job_variables)
    variables |= copy_variables(spec, variables)
    variables |= _attempt_variables(spec, plan, paths)
    variables[env.SETTINGS] = settings(spec, plan, credentials).to_json()
    variables |= _gpu_variables(spec, plan, submitted)
    if not spec.observe:  # a job that is only watched keeps Python's random hash seed
        variables.setdefault("PYTHONHASHSEED", str(spec.seed % 2**32))  # sets keep their order across attempts

    # These are passed on from the agent's own environment.
    variables |= env.select((env.UNSHARED_RUN_DIR, env.LOG_DIR, env.STDOUT_FILE, env.DESCRIPTORS, env.IGNORED_SIGNALS))
    variables |= env.select((env.DRILL,))  # set under `zrun drill`, which tests a job by injecting faults
    # `rank_variables` chooses the network interface for Gloo and NCCL. The user's own choice overrides it.
    variables = rank_variables(plan, networks(), explicit=spec.placement.interface != "auto") | variables

    # torch has several names for the variable with the flight recorder's path. The user may have set any of them.
    if not variables.keys() & env.FLIGHT_DUMP_FILES:
        variables[env.FLIGHT_DUMP_FILES[0]] = str(torch_dump_dir(paths.torchrun_dir) / "rank_")
    if shim is not None:
        # The snapshot files have no name, so the ranks open them through the shim's descriptors.
        variables[env.MEMORY] = f"/proc/{shim}/fd"
    variables |= _multi_node_variables(plan)

    if spec.logs.line_buffered:
        variables |= line_buffering_env(variables)
    # A script that srun would have started directly must get Slurm's warning signals. This variable marks it.
    if spec.is_task:
        variables[env.TASK] = "1"
    # The job's command may call a launcher itself, as a shell script calls torchrun. zrun then hosts that launch.
    if spec.may_run_own_launcher:
        variables[env.COMMAND] = describe_command(spec, plan, paths.folder, paths.job, {**submitted, **spec.env})
    return variables, sorted({*dropped_from_submitter, *dropped_from_spec})


def _configure_python(variables: dict[str, str], spec: JobSpec, *, job_sets_path: bool) -> None:
    """Add the variables that make the ranks' interpreter print at once, and find zrun."""
    if spec.torchrun is None:
        variables["PYTHONUNBUFFERED"] = "1"

    # RANK_PATH makes zrun's rank-side packages importable. A torchrun-style command should keep its PYTHONPATH as it
    # is, so it gets RANK_PATH only if its interpreter might not find zrun otherwise.
    may_lack_zrun = spec.python is not None or python_of(spec) != sys.executable or job_sets_path
    if spec.torchrun is None or may_lack_zrun:
        variables["PYTHONPATH"] = ":".join(filter(None, (variables.get("PYTHONPATH"), str(RANK_PATH))))


def _gpu_variables(spec: JobSpec, plan: LaunchPlan, submitted: Mapping[str, str]) -> dict[str, str]:
    """Return CUDA_VISIBLE_DEVICES (GPUS). The GPUs that the coordinator assigns override the user's selection."""
    variables: dict[str, str] = {}
    if (selection := device_selection(spec, submitted)) is not None:
        variables[GPUS] = selection
    return variables | visible_devices_env(plan.devices, env.get(GPUS))


def _attempt_variables(spec: JobSpec, plan: LaunchPlan, paths: AttemptPaths) -> dict[str, str]:
    """Return the variables that tell a rank its job, its attempt and its directories."""
    checkpoints = locate_for_writing(spec.checkpoint.dir, paths.folder.root)
    return {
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
    }


def _multi_node_variables(plan: LaunchPlan) -> dict[str, str]:
    variables: dict[str, str] = {}
    if plan.nnodes > 1:
        variables[env.PEERS] = _describe_peers(plan).to_json()
    if plan.has_uneven_nodes:  # the nodes have different numbers of ranks
        node_ranks = plan.ranks_of(plan.node_rank, plan.nproc)
        variables[env.NODE_RANKS] = f"{node_ranks.start}:{node_ranks.stop}"
    return variables


def _describe_peers(plan: LaunchPlan) -> Peers:
    """Tell the ranks where all nodes serve their snapshots, and which nodes, the *siblings*, share this host."""
    nodes = [(peer.address, peer.port) for peer in plan.peers]
    siblings = plan.same_host_node_ranks()
    # If all nodes have equally many ranks, a rank computes this list itself.
    sibling_ranks = []
    if plan.has_uneven_nodes:
        sibling_ranks = [rank for sibling in siblings for rank in plan.ranks_of(sibling, plan.nproc)]
    return Peers(key_for(plan.key), nodes, siblings, sibling_ranks)


def _inherit(
    spec: JobSpec, plan: LaunchPlan, job: str, submitted: Mapping[str, str]
) -> tuple[dict[str, str], list[str]]:
    """Return the submitter's variables with zrun's defaults, and the names of those that the ranks do not get."""
    if spec.torchrun is None:
        # This removes ZRUN_*, and what another launcher has set, such as RANK.
        variables, dropped = env.without_launcher_variables(submitted)
        return ({} if spec.observe else NCCL_DEFAULTS) | variables, dropped
    if spec.nodes_are_srun_tasks:
        return env.without_zrun_variables(submitted) | _set_by_script(), []
    return _inherit_for_torchrun(spec, spec.torchrun, plan, job, submitted), []


def _inherit_for_torchrun(
    spec: JobSpec, options: Torchrun, plan: LaunchPlan, job: str, submitted: Mapping[str, str]
) -> dict[str, str]:
    """Return the variables with which the ranks see what the user's own launcher would have given them.

    The torchrun that zrun starts would read or overwrite some of them, such as TORCHELASTIC_RUN_ID. So those bypass it,
    as JSON in env.VARIABLES, and each rank applies them as it boots. A value of None unsets the variable.
    """
    variables = {
        name: value for name, value in env.without_zrun_variables(submitted).items() if name not in env.TORCHRUN
    }
    # torchrun reads PET_NNODES and the like as options, but these were meant for the user's torchrun.
    at_boot: dict[str, str | None] = {name: variables.pop(name) for name in list(variables) if name.startswith("PET_")}
    at_boot |= _torchrun_variables(options, plan, job)

    # "1" is torchrun's default. `no_defaults` names what torchrun sets but the user's launcher would not have set,
    # such as OMP_NUM_THREADS. Neither applies to a variable that the user has set.
    defaults: dict[str, str | None] = {_NCCL_ERRORS: "1", **dict.fromkeys(options.no_defaults)}
    at_boot |= {name: value for name, value in defaults.items() if name not in variables | spec.env}
    at_boot.update(_set_by_script())
    return variables | {env.VARIABLES: json.dumps(at_boot)}


def _set_by_script() -> dict[str, str]:
    """If zrun has taken over a running script and starts it again as a job, return the variables that it had set."""
    variables: dict[str, str] = json.loads(env.get(env.INHERITED) or "{}")
    return variables


def _torchrun_variables(options: Torchrun, plan: LaunchPlan, job: str) -> dict[str, str]:
    """Return the values that the user's own torchrun command would have given the ranks."""
    # A random id would change at each restart. This one is derived from the job's id.
    stable_run_id = uuid.UUID(bytes=hashlib.blake2b(job.encode(), digest_size=16).digest(), version=4)
    variables = {
        "ROLE_NAME": options.role,
        "TORCHELASTIC_RUN_ID": options.run_id or str(stable_run_id),
        # zrun may restart more often than the user has asked torchrun to. The limit must not be below the count.
        "TORCHELASTIC_MAX_RESTARTS": str(max(options.max_restarts, plan.attempt - 1)),
    }
    # The user's address is valid only on the machine where the command was given. The job may be resumed elsewhere.
    if options.address and options.host == socket.gethostname():
        variables["MASTER_ADDR"] = options.address
    return variables
