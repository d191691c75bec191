"""Notices the moments at which the tasks of srun can become one job. See ../tasks for the design."""

import os
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches, is_on
from zrun.core.host.ports import free_port
from zrun.core.ipc.command_folder import CommandContext, CommandFolder, Launch
from zrun.core.task_files import join_records
from zrun.watch.rank.context import armed_rank
from zrun.worker.command import stand_in, task_folders
from zrun.worker.command.launcher_hooks import lightning, script_start
from zrun.worker.command.launcher_hooks.takeover import warn
from zrun.worker.command.tasks import in_place, resuming, vote
from zrun.worker.startup import open_files, seeds

_TASK_PID: Final = os.getpid()
"""Tells the task's own process from its forks."""


def resume_joined_run() -> None:
    """Before the script starts, become a node of its unfinished joined run, if there is one. That does not return."""
    folder = CommandFolder.from_env()
    if folder is None or not is_on("srun-tasks") or folder.context().fields.get("observe"):
        return
    context = folder.context()
    if context.is_stage:
        return  # the line has looked for the run before it became a job
    start = script_start.recorded()
    key = resuming.command_key(context, start.arguments, start.workdir)
    if (run := resuming.find_run(context, key)) is None:
        return

    number = int(env.get("SLURM_PROCID"))
    size = int(env.get("SLURM_STEP_NUM_TASKS"))
    repetition = len(folder.note(key))  # a shell script may run the same line several times
    name = f"{env.get('SLURM_JOB_ID')}-{env.get('SLURM_RESTART_COUNT', '0')}-{context.slurm_step}-{repetition}"
    if (endpoint := resuming.Meeting(join_records(run), name).attend(number, size)) is None:
        return

    launch = _describe_launch(number, size, endpoint, key)
    if in_place.find_reason_to_keep_job(folder):
        script_start.run_again(launch, {})
    else:
        in_place.join(folder, launch, start.variables, is_running=False)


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


def hook_joined_rank(hooks: Patches) -> None:
    """In a rank that the joined job has started, notice the point at which the tasks have first joined."""

    def new_group(*_: Any, **__: Any) -> None:
        # While this is set, zrun treats the files of the script's first start like the output of an earlier attempt.
        env.drop(env.TASK_FOLDERS)
        seeds.pass_first_group()

    hooks.observe("_new_process_group_helper", new_group, Guard("the joining of srun's tasks", warn))


def _join_tasks(folder: CommandFolder, store: Any, rank: int, size: int, cores: set[int]) -> None:
    """Vote with the group's other members. If they agree, join their job.

    The vote goes through the group's TCP store. Its decision is JOIN, NOT_TASKS (the members are not srun's tasks, so
    there is nothing to report), or else the text of an objection.
    """
    variables = script_start.recorded().variables
    if not 1 < size <= int(variables["SLURM_STEP_NUM_TASKS"]):
        return  # a group of one has nobody to join, and a group with more members than tasks is not made of tasks

    # Unwrap torch's PrefixStores. Of the stores below them, only a TCPStore has a port.
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    task = _describe_task(folder, rank, size)
    ballot = vote.Vote(store, rank, size)
    if hasattr(store, "port"):
        decision = ballot.take_part(task)
    else:
        decision = task.objection or "their group does not meet at a TCP port"

    if decision == vote.JOIN:
        # The script's own store keeps its port, unless the script starts again.
        port = store.port if ballot.obstacle else ballot.port
        launch = replace(_describe_launch(rank, size, (store.host, port), ballot.command_key), has_begun=True)
        if not ballot.obstacle:
            in_place.join(folder, launch, variables, is_running=True)
            return
        if rank == 0:
            why = f"{size} tasks of srun have joined one process group, and {ballot.obstacle}"
            print(f"zrun: the script runs again from its first line, because {why}", file=sys.stderr)
        _start_again(folder, launch, cores)
    elif decision != vote.NOT_TASKS and rank == 0:
        warn(f"srun's tasks stay separate jobs, without snapshots or a common restart, because {decision}")


def _start_again(folder: CommandFolder, launch: Launch, cores: set[int]) -> None:
    open_files.flush_all()  # the second start may assume that a file is complete if it exists
    if folder.context().is_stage and not in_place.find_reason_to_keep_job(folder):
        stand_in.flush_streams()
        in_place.join(folder, launch, script_start.recorded().variables, is_running=False)

    # A script may pin itself to a share of its cores. Undo that, or the second start would divide the share again.
    with suppress(OSError):
        os.sched_setaffinity(0, cores)
    # `write_new_paths` lists the files that this start has created, and returns the variable TASK_FOLDERS.
    script_start.run_again(launch, task_folders.write_new_paths(folder.path))


def _describe_launch(rank: int, size: int, endpoint: resuming.Endpoint, command_key: str) -> Launch:
    host, port = endpoint
    options = ["--nproc-per-node=1", f"--nnodes={size}", f"--node-rank={rank}"]
    options += [f"--master-addr={host}", f"--master-port={port}"]
    return replace(script_start.describe_launch(options), is_task=True, command_key=command_key)


def _describe_task(folder: CommandFolder, rank: int, size: int) -> vote.Task:
    """Return what this task tells the others in the vote."""
    start = script_start.recorded()
    variables = start.variables
    context = in_place.find_joining_command(folder)
    # The program without its arguments: ["-m", "package.train"] or ["train.py"].
    program = start.program[:2] if start.program[:1] == ["-m"] else start.program[:1]
    obstacle = in_place.find_obstacle(folder)
    # Before its script has started, a task knows its place in the group only if that is its place in the step.
    has_slurms_place = (str(rank), str(size)) == (variables.get("SLURM_PROCID"), variables["SLURM_STEP_NUM_TASKS"])
    return vote.Task(
        step=f"{variables.get('SLURM_JOB_ID')}.{context.slurm_step}",
        number=variables.get("SLURM_PROCID", ""),
        names=[context.name, *program],
        runs=context.runs,
        # By looking for this folder, the others find out whether they share a file system with this task.
        own_folder=str(Path(context.runs, context.job)) if context.job else context.workdir,
        has_token=any(context.own_variables.get(name) for name in (env.TOKEN, env.TOKEN_FILE)),
        objection=_find_objection(context, starts_again=bool(obstacle)),
        obstacle=obstacle,
        command_key=resuming.command_key(context, start.arguments, start.workdir) if has_slurms_place else "",
        port=0 if rank else free_port(),
    )


def _find_objection(context: CommandContext, *, starts_again: bool) -> str:
    """Return why this process cannot be a task of a job that may restart its script, or ""."""
    start = script_start.recorded()
    is_worker = os.getpid() != _TASK_PID or sys.modules["multiprocessing"].parent_process() is not None
    if is_worker or lightning.has_added_ranks():
        return vote.NOT_TASKS  # the group's members are processes that the script has started itself
    if context.fields.get("observe"):
        return "zrun only observes, and so does not run their script again"
    if starts_again and sys.modules["multiprocessing"].active_children():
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
