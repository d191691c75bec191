"""Builds the srun command with which a batch script starts the agents, in containers if the job has any.

The user gives options for the agents, such as `--container-image`, among those for sbatch. They must go to srun
instead: as `#SBATCH` lines they would put the batch script, which needs Slurm, in the container.
"""

import re
import shlex
from itertools import pairwise
from pathlib import Path
from typing import Final

from zrun.render.slurm_flags import CONTAINER_OPTIONS, Flags, as_words
from zrun.render.target import RenderRequest, unmounted_checkpoints
from zrun.spec.job import JobSpec

AGENTS: Final = "srun --kill-on-bad-exit=0 --no-kill --cpu-bind=none --input=none"
"""Starts one task per node, without CPU binding. A failed task does not stop the others."""


def without_agent_flags(flags: Flags) -> Flags:
    """Return the options that are really meant for sbatch."""
    return {
        name: value
        for name, value in flags.items()
        if not name.startswith(CONTAINER_OPTIONS) and name not in ("--agent-wrapper", "--agent-zrun")
    }


def options_for_agents(request: RenderRequest, flags: Flags, hints: list[str]) -> list[str]:
    """Return the options that tell `zrun launch` how to start the agents. Any advice is appended to `hints`."""
    container = _container_flags(request, flags, hints)

    # Each agent starts as `srun ... [container options] [wrapper] zrun ...`, with a wrapper such as `apptainer exec`.
    wrapper = flags.get("--agent-wrapper") or ""
    command = " ".join(filter(None, (AGENTS, shlex.join(as_words(container)), wrapper)))
    options = ["--agents", command]

    if program := flags.get("--agent-zrun"):
        options += ["--agent-zrun", program]
    elif container or wrapper:  # this machine's path of zrun may not exist in there, so use the one on PATH
        options += ["--agent-zrun", "zrun"]
    return options


def _container_flags(request: RenderRequest, flags: Flags, hints: list[str]) -> Flags:
    """Return the user's container options, with the job's image and directories as defaults."""
    container = {name: value for name, value in flags.items() if name.startswith(CONTAINER_OPTIONS)}
    if request.spec.image and "--agent-wrapper" not in flags:  # a wrapper starts its own container
        container.setdefault("--container-image", _enroot_name(request.spec.image))
    if "--container-image" in container:
        mounts = container.setdefault("--container-mounts", ",".join(f"{path}:{path}" for path in _folders(request)))
        # A mount is SOURCE[:TARGET[:FLAGS]]. Without a target, it appears at its source's path.
        targets = [mount.split(":")[:2][-1] for mount in (mounts or "").split(",")]
        hints += (
            f"the container has no mount at {path}, {purpose}: pass `-- --container-mounts={mounts},{path}:{path}`"
            for path, purpose in unmounted_checkpoints(request.spec, targets)
        )
    return container


def _enroot_name(image: str) -> str:
    """Write `REGISTRY/NAME` as `REGISTRY#NAME`. Before 4.0, enroot would look for it on Docker Hub."""
    # A registry looks like `localhost`, `nvcr.io` or `host:5000`. A name with `#` and a .sqsh file stay as they are.
    registry = re.match(r"(localhost|\w[\w-]*(\.[\w-]+)+|[\w.-]+:\d+)/(?!.*(#|\.sqsh$))", image)
    if registry is None:
        return image
    name = image[registry.end() :]
    return name if registry[1] == "docker.io" else f"{registry[1]}#{name}"


def _folders(request: RenderRequest) -> list[Path]:
    """Return the outermost of the directories that a container needs: the job file's, the script's and the runs'."""
    runs = (Path(value) for option, value in pairwise(request.forwarded_options) if option == "--run-dir")
    needed = {request.file.parent, Path(request.spec.workdir), *runs}
    needed = {path for path in needed if path.is_absolute() and path.name}  # `/` has no name, and is never mounted
    return sorted(path for path in needed if needed.isdisjoint(path.parents))


def wants_no_kill(spec: JobSpec, flags: Flags, hints: list[str]) -> bool:
    """Return whether to ask for `--no-kill`, with which Slurm keeps the allocation when a node fails.

    Normally zrun asks for it, so that the job can replace the node or has time to write its snapshot. If the lost node
    was the first, the agents must then requeue the job with scontrol (launch/supervisor/batch_host.py).

    A container may lack scontrol. So a job in containers that needs every one of its several nodes does without the
    option, unless the user has given it, and Slurm requeues the job.
    """
    in_container = spec.image or any(name.startswith((*CONTAINER_OPTIONS, "--agent-wrapper")) for name in flags)
    allocated = spec.nodes_max + spec.placement.spares
    if not in_container or allocated == 1:
        return True
    if allocated == spec.nodes_min and "--no-kill" not in flags:
        return False
    hints.append("scontrol must work inside the container, or the job may idle after the loss of its first node")
    return True
