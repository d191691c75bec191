"""Makes one job of the tasks of `srun zrun python train.py`, if their scripts form one process group.

srun has started its ranks already, so each begins as a job of its own. At their first process group, they vote
(../tasks.py). If none objects, each runs its script again, as a node of one job.
"""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.command_folder import CommandContext, CommandFolder
from zrun.watch.guard import Guard
from zrun.watch.rank.context import armed_rank
from zrun.worker.command import task_folders, tasks
from zrun.worker.command.launcher_hooks import lightning, script_start
from zrun.worker.command.launcher_hooks.takeover import warn
from zrun.worker.startup import open_files

_TASK_PID: Final = os.getpid()
"""Tells the task's own process from its forks."""


def hook(cores: set[int], hooks: Patches) -> None:
    """Vote at the script's first process group. `cores` is the CPU affinity with which the script began."""
    is_first_group = True

    def new_group(group_size: int, group_rank: int, _ranks: Any, _backend: Any, store: Any, *_: Any, **__: Any) -> None:
        nonlocal is_first_group
        # The folder holds what the `zrun` command above this process has recorded, such as its job's fields.
        if is_first_group and (folder := CommandFolder.from_env()):
            is_first_group = False
            _join_tasks(folder, store, group_rank, group_size, cores)

    hooks.observe("_new_process_group_helper", new_group, Guard("the joining of srun's tasks", warn))


def hook_second_start(hooks: Patches) -> None:
    """In the script's second start, end the special treatment of the files that its first start has created.

    A set-up that demands a new output folder would fail the second time. So while TASK_FOLDERS is set, zrun treats
    those files like the output of an earlier attempt. The first start got only as far as the process group, so the
    variable is dropped there.
    """

    def new_group(*_: Any, **__: Any) -> None:
        env.drop(env.TASK_FOLDERS)

    hooks.observe("_new_process_group_helper", new_group, Guard("the joining of srun's tasks", warn))


def _join_tasks(folder: CommandFolder, store: Any, rank: int, size: int, cores: set[int]) -> None:
    """Vote with the group's other members. If they agree, start the script again, and never return.

    The vote goes through the group's TCP store. Its decision is JOIN, NOT_TASKS (the members are not srun's tasks, so
    there is nothing to report), or else the text of an objection.
    """
    variables = script_start.recorded().variables
    if not 1 < size <= int(variables["SLURM_STEP_NUM_TASKS"]):
        return  # a group of one has nobody to join, and a group with more members than tasks is not made of tasks

    # Unwrap torch's PrefixStores. Of the stores below them, only a TCPStore has a port.
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    task = _describe_task(folder)
    if hasattr(store, "port"):
        decision = tasks.Vote(store, rank, size).take_part(task)
    else:
        decision = task.objection or "their group does not meet at a TCP port"

    if decision == tasks.JOIN:
        if rank == 0:
            why = f"{size} tasks of srun have joined one process group"
            switch = "if its set-up cannot run twice, give zrun --set disable_hooks=srun-tasks"
            print(f"zrun: the script runs again from its first line, because {why}; {switch}", file=sys.stderr)
        options = ["--nproc-per-node=1", f"--nnodes={size}", f"--node-rank={rank}"]
        options += [f"--master-addr={store.host}", f"--master-port={store.port}"]

        open_files.flush_all()  # the second start may assume that a file is complete if it exists
        # A script may pin itself to a share of its cores. Undo that, or the second start would divide the share again.
        with suppress(OSError):
            os.sched_setaffinity(0, cores)
        # `write_new_paths` lists the files that this start has created, and returns the variable TASK_FOLDERS.
        added_variables = task_folders.write_new_paths(folder.path)
        script_start.run_again(options, added_variables, is_task=True)
    elif decision != tasks.NOT_TASKS and rank == 0:
        warn(f"srun's tasks stay separate jobs, without snapshots or a common restart, because {decision}")


def _describe_task(folder: CommandFolder) -> tasks.Task:
    """Return what this task tells the others in the vote."""
    start = script_start.recorded()
    variables = start.variables
    context = folder.context()
    # The program without its arguments: ["-m", "package.train"] or ["train.py"].
    program = start.program[:2] if start.program[:1] == ["-m"] else start.program[:1]
    return tasks.Task(
        step=f"{variables.get('SLURM_JOB_ID')}.{context.slurm_step}",
        number=variables.get("SLURM_PROCID", ""),
        names=[context.name, *program],
        runs=context.runs,
        # By looking for this folder, the others find out whether they share a file system with this task.
        own_folder=str(Path(context.runs, context.job)) if context.job else context.workdir,
        has_token=any(context.own_variables.get(name) for name in (env.TOKEN, env.TOKEN_FILE)),
        objection=_find_objection(context),
    )


def _find_objection(context: CommandContext) -> str:
    """Return why this process cannot run its script again as a task's rank, or ""."""
    start = script_start.recorded()
    is_worker = os.getpid() != _TASK_PID or sys.modules["multiprocessing"].parent_process() is not None
    if is_worker or lightning.has_added_ranks():
        return tasks.NOT_TASKS  # the group's members are processes that the script has started itself
    if context.fields.get("observe"):
        return "zrun only observes, and so does not run their script again"
    if sys.modules["multiprocessing"].active_children():
        return "their script has started processes, which would then run twice"

    script = next(iter(start.program), "")
    # As with `python -c CODE`, or with a script on stdin.
    if script != "-m" and not os.path.isfile(Path(start.workdir, script)):  # noqa: PTH113 - code may be too long for a name
        return "their script is no file"
    # As with `--config <(make_config)`, a pipe that cannot be read twice.
    if any("/dev/fd/" in word for word in start.arguments):
        return "their script reads an inherited descriptor"
    if "mpi4py.MPI" in sys.modules:
        return "MPI cannot start twice in one task"

    rank_context = armed_rank()
    if rank_context is not None and rank_context.heartbeat is not None and rank_context.heartbeat.completed_step():
        return "a task has already trained alone"
    return ""
