"""Takes over the launcher of Lightning and Fabric, which makes its own process rank 0 and starts the others.

Usually that process is the only rank of a job, as in `zrun python fit.py`. It then goes on, and the others are added to
its job. If there is an obstacle to that, all ranks run the script from its first line, as a new job.
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.command_folder import CommandFolder
from zrun.watch.guard import Guard
from zrun.worker.command.earlier_launches import may_resume_launch
from zrun.worker.command.launcher_hooks import script_start
from zrun.worker.command.launcher_hooks.takeover import warn

if TYPE_CHECKING:
    from zrun.worker.spawned.lightning import OwnRanks

own_ranks: Final[list["OwnRanks"]] = []
"""Has one entry if this process is a command's only rank. That object can add Lightning's ranks to the same job."""


def hook(hooks: Patches) -> None:
    # `launch` leaves the launcher here to tell `start_children` that its processes become ranks of this job.
    accepted_launchers: list[Any] = []

    def launch(original: Callable[..., Any], launcher: Any, /, *args: Any, **kwargs: Any) -> Any:
        with Guard("the take-over of this launch", warn):
            if (folder := CommandFolder.from_env()) and not has_added_ranks() and _needs_ranks(launcher):
                if obstacle := _find_obstacle(launcher, folder):
                    _start_again(launcher, obstacle)  # does not return
                accepted_launchers.append(launcher)
        return original(launcher, *args, **kwargs)

    def start_children(original: Callable[..., Any], launcher: Any, /) -> None:
        if accepted_launchers and accepted_launchers.pop() is launcher:
            own_ranks[0].start(hooks, partial(original, launcher))
        else:
            original(launcher)

    hooks.around("_SubprocessScriptLauncher.launch", launch)
    hooks.around("_SubprocessScriptLauncher._call_children_scripts", start_children)


def has_added_ranks() -> bool:
    return any(ranks.were_added for ranks in own_ranks)


def _needs_ranks(launcher: Any) -> bool:
    """Whether the script wants more ranks than there are, and this process is the only one on its node."""
    cluster = launcher.cluster_environment
    world_size = launcher.num_processes * launcher.num_nodes
    if world_size == 1 or cluster.local_rank() != 0:
        return False
    if not cluster.creates_processes_externally:
        return True
    # Lightning expects another launcher to have started the ranks, but there may be only one process per node.
    is_rank_already = False
    if launcher.num_processes == 1:
        is_rank_already = bool(env.get("TORCHELASTIC_RUN_ID")) or script_start.is_one_of_srun_tasks()
    return cluster.world_size() == launcher.num_nodes and not is_rank_already


def _find_obstacle(launcher: Any, folder: CommandFolder) -> str:
    """Return why this process cannot stay rank 0, or ""."""
    context = folder.context()
    if launcher.num_nodes > 1 or context.nodes is not None:
        return "its job has several nodes"
    if launcher.cluster_environment.creates_processes_externally:
        return "Lightning expects another launcher to start its ranks"
    if may_resume_launch(context, script_start.recorded().program):
        return "its unfinished run was started that way"
    if not own_ranks:
        return "zrun has not watched it from there; put `zrun` directly in front of its `python`"
    return own_ranks[0].find_obstacle()


def _start_again(launcher: Any, why: str) -> None:
    """Replace this process by a launch in which all ranks run the script from its first line.

    The ranks get the variables that the script has set, as they would under Lightning. These are passed apart from the
    original environment: they may be new each time, and so must not decide which earlier run the launch resumes.
    """
    variables = script_start.recorded().variables
    inherited = {
        name: value
        for name, value in env.snapshot().items()
        if value != variables.get(name) and not env.is_reserved(name) and name not in ("PYTHONPATH", "LD_PRELOAD")
    }
    print(f"zrun: the script runs again from its first line, because {why}", file=sys.stderr)
    script_start.run_again(_torchrun_options(launcher), inherited, is_task=False)


def _torchrun_options(launcher: Any) -> list[str]:
    options = [f"--nproc-per-node={launcher.num_processes}"]
    if launcher.num_nodes > 1:
        cluster = launcher.cluster_environment
        options += [f"--nnodes={launcher.num_nodes}", f"--node-rank={cluster.node_rank()}"]
        options += [f"--master-addr={cluster.main_address}", f"--master-port={cluster.main_port}"]
    return options
