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
from zrun.watch.guard import Guard
from zrun.worker.command import stand_in
from zrun.worker.command.launcher_hooks.takeover import (
    TORCHRUNS_DEFAULTS,
    declined_launches,
    run_and_exit,
    warn,
    with_program,
)

_RANK_ARGUMENT: Final = "--local_rank=${local_rank}"


def hook(hooks: Patches) -> None:
    hooks.listen(Guard("the take-over of this launch", warn).wrap(_on_popen))


def _on_popen(_event: str, arguments: tuple[Any, ...]) -> None:
    _executable, command, _workdir, variables = arguments
    if declined_launches or not variables:
        return
    is_first_rank = variables.get("LOCAL_RANK") == "0" and "CROSS_RANK" in variables
    if not is_first_rank:
        return

    launch = _describe_launch(command, variables)
    declined_launches.append(launch)  # this hook must ignore the process that zrun itself starts
    is_even = int(variables["WORLD_SIZE"]) == int(variables["CROSS_SIZE"]) * int(variables["LOCAL_SIZE"])
    if "--bind_cores_to_rank" in sys.argv or not is_even:
        stand_in.report_escape("its ranks differ in their cores, or its nodes in their ranks", command)
        return
    if any(word.startswith("--enable_each_rank_log=") and not word.endswith("=None") for word in sys.argv):
        warn("--enable_each_rank_log is ignored; `zrun logs` shows the output of each rank")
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
    if "--no_local_rank" not in sys.argv and "--local_rank=0" in words:
        words[words.index("--local_rank=0")] = _RANK_ARGUMENT
    return dataclasses.replace(with_program(options, words), no_defaults=[*TORCHRUNS_DEFAULTS], handles_signals=False)
