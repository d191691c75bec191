"""Decides whether a Python program below a command runs as a job from its first line, because it imports Lightning.

Take `zrun bash all.sh`, with the line `python fit.py`. If fit.py reaches Lightning's launcher, its own process becomes
rank 0. But zrun cannot begin to watch a process halfway, and would have to start the program again. To avoid that, a
program that imports Lightning runs as if the line were `zrun python fit.py`.

That is safe only for a *plain stage* of the command, which runs in the foreground while the shell waits for it. Any
other program, such as `python serve.py &`, runs as it is, and is started again only if it does reach the launcher.
"""

import os
import signal
import sys
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.hooks import patches
from zrun.core.host import procfs
from zrun.core.ipc.command_folder import CommandContext, CommandFolder
from zrun.worker.command.earlier_launches import may_resume_launch
from zrun.worker.startup.script_imports import imports_package

_PACKAGES: Final = ("lightning", "lightning_fabric", "pytorch_lightning")
_LIGHTNING_COMMANDS: Final = ("fabric", "lightning.fabric.cli", "lightning_fabric.cli")
"""`fabric run` calls torchrun, and zrun takes over there."""
_RANK_VARIABLES: Final = ("RANK", "LOCAL_RANK", "NODE_RANK", "WORLD_SIZE")
_INTERACTIVE_SLURM_JOBS: Final = ("bash", "interactive")
"""In any other Slurm job with tasks, Lightning leaves the start of its processes to Slurm."""


def is_job(words: list[str]) -> bool:
    """Whether this process's program should run as a job.

    Call before the main program. `words` are the interpreter's options, and its script or module.
    """
    folder = CommandFolder.from_env()
    if folder is None or not patches.is_on("lightning-launcher"):
        return False  # zrun is not in front of the command, or the user has switched this feature off

    context = folder.context()  # describes the command, such as `bash all.sh`
    is_module = sys.argv[0] == "-m"
    program = ["-m", words[-1]] if is_module else [words[-1]]
    if not is_module and not Path(program[0]).is_file():  # reading a pipe would use it up
        return False
    if Path(program[-1]).name in _LIGHTNING_COMMANDS:
        return False
    if _is_part_of_cluster(context):  # each copy would become a separate job
        return False
    if not _is_plain_stage(context.host_pid):
        return False

    script_dir = Path.cwd() if is_module else Path(program[0]).resolve().parent
    imports_lightning = imports_package(program, [str(script_dir), *sys.path], _PACKAGES, follows_tools=True)
    # If an unfinished run of this program was taken over at Lightning's launcher, it can be resumed only there.
    return imports_lightning and not may_resume_launch(context, program)


def _is_part_of_cluster(context: CommandContext) -> bool:
    """Whether this may be one of several copies of the program, which Slurm, zrun or another launcher has started."""
    has_tasks = bool(env.get("SLURM_NTASKS")) and env.get("SLURM_JOB_NAME") not in _INTERACTIVE_SLURM_JOBS
    command_has_copies = context.nodes is not None or context.is_spare_copy  # on other nodes, or on this one
    is_below_srun = env.get("SLURM_STEP_ID") != context.slurm_step
    return has_tasks or command_has_copies or is_below_srun or bool(env.select(_RANK_VARIABLES))


def _is_plain_stage(host: int) -> bool:
    """Whether this process runs in the foreground of the command, whose process id is `host`.

    The command waits for a job, and ends if that is stopped. So a background service or a helper must not become one.
    """
    callers = list(procfs.ancestors(os.getpid()))
    # A wrapper such as `timeout` puts its program into another process group.
    if host not in callers or os.getpgrp() != os.getpgid(host):
        return False

    # A shell starts a background program with SIGINT ignored. That shows nothing if the command ignores it too.
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN and not procfs.has_signal(host, "SigIgn", signal.SIGINT):
        return False

    # A caller that has loaded torch may be the real training, and this program only its helper.
    maps = (procfs.read_or_empty(procfs.PROC / str(pid) / "maps") for pid in callers[: callers.index(host) + 1])
    return not any("libtorch_python" in text for text in maps)
