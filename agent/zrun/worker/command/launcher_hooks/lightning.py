"""Takes over the launcher of Lightning and Fabric, which makes its own process rank 0 and starts the others.

Say that `zrun python fit.py` creates a Trainer with four devices. So far, that process is the only rank of its job.
Usually it goes on as rank 0, and the three processes that Lightning starts are added to the same job. If that is
impossible, the process is replaced by a new job of four ranks, which all run the script from its first line.
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.command_folder import CommandFolder
from zrun.worker.command.earlier_launches import may_resume_launch
from zrun.worker.command.launcher_hooks import script_start
from zrun.worker.command.launcher_hooks.takeover import warn

if TYPE_CHECKING:
    from zrun.worker.spawned.lightning import OwnRanks

own_ranks: Final[list["OwnRanks"]] = []
"""Holds the object that adds Lightning's ranks to this job. Empty unless this process is a command's only rank."""


def hook(hooks: Patches) -> None:
    # Lightning's `launch` calls `_call_children_scripts`. The first hook decides, and puts the launcher in this list to
    # tell the second that the children become ranks of this job.
    accepted_launchers: list[Any] = []

    def launch(original: Callable[..., Any], launcher: Any, /, *args: Any, **kwargs: Any) -> Any:
        with Guard("the take-over of this launch", warn):
            # The folder exists only below a command that zrun runs. Ranks are added once, even with a second `fit`.
            if (folder := CommandFolder.from_env()) and not has_added_ranks() and _needs_more_ranks(launcher):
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


def _needs_more_ranks(launcher: Any) -> bool:
    """Whether the script wants more ranks than there are, and this process is the only one on its node."""
    cluster = launcher.cluster_environment
    world_size = launcher.num_processes * launcher.num_nodes
    if world_size == 1 or cluster.local_rank() != 0:
        return False
    if not cluster.creates_processes_externally:
        # This is the ordinary case: Lightning is about to start the other ranks itself.
        return True

    # Lightning will start no ranks, because it expects a launcher such as srun to have done so. zrun steps in if that
    # launcher has started only one process per node. But if the script wants just one per node, and torchrun or srun
    # has started it, then this process is a rank already.
    is_rank_already = False
    if launcher.num_processes == 1:
        is_rank_already = bool(env.get("TORCHELASTIC_RUN_ID")) or script_start.is_one_of_srun_tasks()
    return cluster.world_size() == launcher.num_nodes and not is_rank_already


def _find_obstacle(launcher: Any, folder: CommandFolder) -> str:
    """Return why this process cannot stay rank 0, or "" if it can.

    The text completes the message "the script runs again from its first line, because ...".
    """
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
    variables_at_start = script_start.recorded().variables
    # zrun sets the reserved variables for each rank, and extends PYTHONPATH and LD_PRELOAD, so these are left out.
    inherited = {
        name: value
        for name, value in env.snapshot().items()
        if value != variables_at_start.get(name)
        and not env.is_reserved(name)
        and name not in ("PYTHONPATH", "LD_PRELOAD")
    }
    print(f"zrun: the script runs again from its first line, because {why}", file=sys.stderr)
    script_start.run_again(script_start.describe_launch(_torchrun_options(launcher)), inherited)


def _torchrun_options(launcher: Any) -> list[str]:
    options = [f"--nproc-per-node={launcher.num_processes}"]
    if launcher.num_nodes > 1:
        cluster = launcher.cluster_environment
        options += [f"--nnodes={launcher.num_nodes}", f"--node-rank={cluster.node_rank()}"]
        options += [f"--master-addr={cluster.main_address}", f"--master-port={cluster.main_port}"]
    return options
