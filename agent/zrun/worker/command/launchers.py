"""Takes over where a launcher is about to start its ranks. Each launcher has decided everything else by then.

This runs in the Python processes below a user's command, as in `zrun bash train.sh`, and in a rank.

`watch` hooks each supported launcher once the process imports it. The hook, in launcher_hooks/, describes the launch as
a torchrun command line, and has zrun run that as a job. A *stand-in* is a process that only waits for this job. If zrun
declines, the launcher goes on to start its ranks as usual.

    launcher                  caught when it                  this process then
    the torchrun command      starts (`at_start`)             waits for the job, and exits with its status
    torch's launcher          calls `launch_agent`            waits for the job, and returns or raises as torch does
    DeepSpeed                 starts its first rank           waits for the job, and exits with its status
    Accelerate, one process   builds that process's command   runs a stand-in in place of that command
    Lightning                 is about to add ranks           stays rank 0 if it can, or else becomes a stand-in
    srun                      has its tasks form a group      joins their job if it can, or else becomes a stand-in

Where the script's own process becomes a stand-in, the job's ranks run the script again from its first line.
"""

import os
import sys
from functools import partial
from pathlib import Path

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.hooks.table import FEATURES
from zrun.core.host import procfs
from zrun.core.ipc.command_folder import CommandFolder, Launch
from zrun.watch.process.import_hooks import when_imported
from zrun.worker.command import task_folders
from zrun.worker.command.launcher_hooks import (
    accelerate,
    deepspeed,
    lightning,
    script_start,
    srun,
    torchrun,
    ultralytics,
)
from zrun.worker.command.launcher_hooks.takeover import install_hooks, run_and_exit, warn


def watch(workdir: str, arguments: list[str] | None = None) -> None:
    """Record how this process was started, so that ranks can be started alike, and hook the launchers.

    A process may call this twice: from zrun's `sitecustomize`, and as a rank with its script's `arguments`. The second
    call only replaces the record.
    """
    was_called_before = script_start.is_recorded()
    if arguments is not None:
        script_start.record(arguments, workdir, env.snapshot())
    elif not was_called_before:
        # /proc has the environment with which the process began, without any later changes.
        variables = {os.fsdecode(name): os.fsdecode(value) for name, value in procfs.environ(os.getpid()).items()}
        script_start.record(sys.orig_argv[1:], workdir, variables)

    # The keys are names in FEATURES, which lists the modules that each feature hooks.
    installers = {
        "torch-launcher": torchrun.hook,
        "single-launcher": accelerate.hook,
        "lightning-launcher": lightning.hook,
        "ultralytics-launcher": ultralytics.hook,
    }
    if script_start.is_one_of_srun_tasks():
        installers["srun-tasks"] = partial(srun.hook, os.sched_getaffinity(0))
        installers["task-folders"] = task_folders.record
    elif env.get(env.PLACE):
        installers["srun-tasks"] = srun.hook_joined_rank
    if was_called_before:
        return  # the first call has registered the hooks
    for name, install in installers.items():
        for module in FEATURES[name].modules:
            when_imported(module, Guard(name, warn).wrap(partial(install_hooks, name, install)))


def resume_tasks(workdir: str) -> None:
    """Call before the script starts. This does not return if the tasks of srun continue their joined run."""
    watch(workdir)
    if script_start.is_one_of_srun_tasks():
        with Guard("the resume of srun's tasks from their first line", warn):
            srun.resume_joined_run()


def at_start(words: list[str]) -> None:
    """Handle the launches that show in a process's command line, before its main program runs.

    `words` are the interpreter's options and its script or module, such as ["-u", "-m", "torch.distributed.run"].
    """
    # The folder is None unless this process runs below a command of zrun's.
    folder = CommandFolder.from_env()
    if folder is None or not words:
        return
    with Guard("the take-over of this launch", warn):
        if words[-1] == "deepspeed.launcher.launch":
            # This hook listens for the start of a subprocess and patches no module, so `os` is only a placeholder.
            install_hooks("deepspeed-launcher", deepspeed.hook, os)
        elif Path(words[-1]).name in {"torchrun", "torch.distributed.run"} and patches.is_on("torch-launcher"):
            # Taking over now saves the seconds in which torchrun would import torch. `is_typed` says that the arguments
            # are as the user has typed them, not yet parsed by torchrun.
            run_and_exit(Launch(sys.argv[1:], env.get("PYTHON_EXEC") or sys.executable, is_typed=True))
        elif folder.take_dispatch(sys.orig_argv[1:]):
            # A tool has started this single process in place of a launcher, and a hook in that tool has announced its
            # arguments in the folder (new_processes.py). It becomes a job of one rank.
            run_and_exit(Launch(sys.orig_argv[1:], sys.executable, is_single=True))


def run_as_stage() -> None:
    """Run this process's program as a job, and exit with its status. Returns only if zrun declines.

    A *stage* is a training script that the command runs without a launcher, as in `python train.py`.
    """
    with Guard("the take-over of this program", warn):
        is_task = env.is_one_of_several_tasks()
        run_and_exit(Launch(sys.orig_argv[1:], sys.executable, is_single=True, is_stage=True, is_task=is_task))
