"""Takes over DeepSpeed's launcher as it starts its first rank, because it has no function to hook for that.

The launch is read from that rank's command and variables. CROSS_RANK is the node's number, CROSS_SIZE the number of
nodes, and LOCAL_SIZE the number of ranks on this node.
"""

import dataclasses
import sys
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.command_folder import Launch
from zrun.worker.command import stand_in
from zrun.worker.command.launcher_hooks.takeover import (
    TORCHRUNS_DEFAULTS,
    declined_launches,
    run_and_exit,
    warn,
    with_program,
)

_RANK_ARGUMENT: Final = "--local_rank=${local_rank}"
"""torchrun replaces `${local_rank}` by each rank's own number."""


def hook(hooks: Patches) -> None:
    """Listen to Python's audit event `subprocess.Popen`, which comes just before a process is started."""
    hooks.on_audit_events(_on_popen)


def _on_popen(_event: str, arguments: tuple[Any, ...]) -> None:
    """If the process is the node's first rank, run the whole launch as a job and exit, instead of starting it."""
    _executable, command, _workdir, variables = arguments
    # An entry in `declined_launches` switches zrun's hooks off. A process that gets no `env=` of its own is no rank.
    if declined_launches or not variables:
        return
    is_first_rank = variables.get("LOCAL_RANK") == "0" and "CROSS_RANK" in variables
    if not is_first_rank:
        return

    launch = _describe_launch(command, variables)
    # Switch this hook off, even if the launch is taken over: it must ignore the process that zrun itself starts.
    declined_launches.append(launch)

    has_equal_nodes = int(variables["WORLD_SIZE"]) == int(variables["CROSS_SIZE"]) * int(variables["LOCAL_SIZE"])
    if "--bind_cores_to_rank" in sys.argv or not has_equal_nodes:
        # The first rank does not show how the others are started. Tell the user, and let DeepSpeed start them all.
        stand_in.report_escape("its ranks differ in their cores, or its nodes in their ranks", command)
        return

    if any(word.startswith("--enable_each_rank_log=") and not word.endswith("=None") for word in sys.argv):
        warn("--enable_each_rank_log is ignored; each rank's output is stored in the run directory")
    run_and_exit(launch, {name: value for name, value in variables.items() if name not in env.TORCHRUN})


def _describe_launch(command: list[str], variables: dict[str, str]) -> Launch:
    """Return the torchrun command line that starts ranks like this one, the node's first."""
    options = [
        f"--nnodes={variables['CROSS_SIZE']}",
        f"--node-rank={variables['CROSS_RANK']}",
        f"--nproc-per-node={variables['LOCAL_SIZE']}",
        f"--master-addr={variables['MASTER_ADDR']}",
        f"--master-port={variables['MASTER_PORT']}",
    ]
    words = list(command)
    # DeepSpeed passes --local_rank to each rank. With --no_local_rank, such a word is the user's own, and stays.
    if "--no_local_rank" not in sys.argv and "--local_rank=0" in words:
        words[words.index("--local_rank=0")] = _RANK_ARGUMENT

    # The ranks must start as under DeepSpeed: without torchrun's defaults for variables such as OMP_NUM_THREADS, and
    # with any ignored signal still ignored, which torchrun's signal handlers would undo.
    return dataclasses.replace(with_program(options, words), no_defaults=[*TORCHRUNS_DEFAULTS], handles_signals=False)
