"""Gives a standby the variables and arguments that torchrun would have given its rank.

A standby starts during one attempt, and becomes a rank of the next. By then its imports have read the environment, so
it is usable only if that has stayed the same. To find out, compare the `standby_key` of the two launches.
"""

import json
from pathlib import Path
from string import Template
from typing import Final

from zrun.agent.host.networks import GLOO, NCCL
from zrun.agent.launch import torchrun
from zrun.agent.launch.launch_config import LaunchConfig
from zrun.core import env

_ATTEMPT_VARIABLES: Final = frozenset(
    {
        env.ATTEMPT,
        env.RESTART_CAUSE,
        env.SHM_DIR,
        env.ATTEMPT_DIR,
        env.SPOOL_DIR,
        env.MARK,
        env.SETTINGS,
        env.VARIABLES,
        env.PEERS,
        env.COMMAND,
        *env.FLIGHT_DUMP_FILES,
    }
)
"""Variables that a standby receives on activation. A change to any other could have affected its imports."""

_PLACEMENT_VARIABLES: Final = frozenset({GLOO, NCCL})
"""Additional variables that a spare node's standbys receive on activation; they are read only when ranks connect."""


def rank_variables(job: str, launch: LaunchConfig, rank: int) -> dict[str, str]:
    """Return the environment that torchrun would give this rank, or that srun has given its task."""
    plan = launch.plan
    world = str(plan.world_size(len(launch.ranks)))
    variables = local_environment(launch, rank) | {
        "RANK": str(rank),
        "ROLE_RANK": str(rank),
        "GROUP_RANK": str(plan.node_rank),
        "ROLE_NAME": "default",
        "WORLD_SIZE": world,
        "ROLE_WORLD_SIZE": world,
        "GROUP_WORLD_SIZE": str(plan.nnodes),
        "MASTER_ADDR": plan.master_addr,
        "MASTER_PORT": str(launch.port),
        "TORCHELASTIC_RESTART_COUNT": "0",
        "TORCHELASTIC_MAX_RESTARTS": "0",
        "TORCHELASTIC_RUN_ID": f"{job}-{plan.attempt}",
        "TORCHELASTIC_USE_AGENT_STORE": str(not launch.spec.once_per_node),
        "TORCHELASTIC_ERROR_FILE": str(error_file(launch, rank)),
        "TORCHELASTIC_SIGNALS_TO_HANDLE": "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
    }

    if launch.spec.nodes_are_srun_tasks:
        # An srun task's script must not see torchrun's variables, so zrun's code gets them as JSON in one variable.
        return launch.environment | {env.PLACE: json.dumps({name: variables[name] for name in env.TORCHRUN})}
    return {name: value for name, value in (variables | _late_variables(launch)).items() if value is not None}


def local_environment(launch: LaunchConfig, rank: int) -> dict[str, str]:
    """Return the part of a rank's environment that does not depend on the node rank."""
    variables = launch.environment
    if len(launch.ranks) > 1 and "OMP_NUM_THREADS" not in _late_variables(launch):
        variables = {"OMP_NUM_THREADS": "1"} | variables  # torchrun's default
    return variables | {"LOCAL_RANK": str(rank - min(launch.ranks)), "LOCAL_WORLD_SIZE": str(len(launch.ranks))}


def _late_variables(launch: LaunchConfig) -> dict[str, str | None]:
    """Return the variables that a rank sets as it boots, with None for those that it removes.

    A standby needs them from its start, because the modules that it preloads may read them.
    """
    late: dict[str, str | None] = json.loads(launch.environment.get(env.VARIABLES, "{}"))
    return late


def rank_arguments(launch: LaunchConfig, rank: int) -> list[str]:
    """Return the rank's arguments, with `${local_rank}` replaced as torchrun would."""
    arguments = launch.spec.worker_arguments
    # torchrun would not have started these processes, so nothing would have replaced the placeholder.
    if launch.spec.once_per_node or launch.spec.nodes_are_srun_tasks:
        return arguments
    return [Template(word).safe_substitute(local_rank=rank - min(launch.ranks)) for word in arguments]


def error_file(launch: LaunchConfig, rank: int) -> Path:
    return launch.paths.torchrun_dir / "torchrun" / "standby" / str(rank) / "error.json"


def standby_key(launch: LaunchConfig) -> tuple[object, ...]:
    """Return what must match for standbys prepared during one attempt to be used in another."""
    world = launch.plan.world_size(len(launch.ranks))
    return tuple(launch.ranks), launch.plan.nnodes, world, *_environment_key(launch, _ATTEMPT_VARIABLES)


def spare_key(launch: LaunchConfig) -> tuple[object, ...]:
    """Return what must match for a spare node's standbys to be used."""
    return len(launch.ranks), *_environment_key(launch, _ATTEMPT_VARIABLES | _PLACEMENT_VARIABLES)


def _environment_key(launch: LaunchConfig, ignored: frozenset[str]) -> tuple[object, ...]:
    variables = {name: value for name, value in launch.environment.items() if name not in ignored}
    return torchrun.python_of(launch.spec), launch.spec.workdir, tuple(sorted(variables.items()))
