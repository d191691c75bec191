"""Takes over where a launcher is about to start its ranks. Each launcher has decided everything else by then.

This runs in the Python processes below a user's command, and in a rank. It does not import any launcher.

`watch` hooks each supported launcher once the process imports it, and each has a section below. A hook describes the
launch as a torchrun command line, and has stand_in.py run that as a job. If zrun declines, the launcher goes on to
start its ranks as usual.

    launcher                  caught when it                  this process then
    the torchrun command      starts (`at_start`)             waits for the job, and exits with its status
    torch's launcher          calls `launch_agent`            waits for the job, and returns or raises as torch does
    DeepSpeed                 starts its first rank           waits for the job, and exits with its status
    Accelerate, one process   builds that process's command   runs a stand-in in place of that command
    Lightning                 is about to add ranks           stays rank 0 if it can, or else becomes a stand-in
    srun                      has its tasks form a group      becomes a stand-in, if the tasks agree

A *stand-in* is a process that only waits for the job. Where the script's own process becomes one, the job's ranks run
the script again from its first line. `CommandFolder.from_env()` is None unless a command of zrun's is above this
process, and nothing is taken over then.
"""

import dataclasses
import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import dropwhile
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zrun.core import env
from zrun.core.hooks import patches
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import FEATURES
from zrun.core.host import procfs
from zrun.core.ipc.command_folder import CommandContext, CommandFolder, Launch
from zrun.watch.guard import Guard
from zrun.watch.process.import_hooks import when_imported
from zrun.watch.rank.context import armed_rank
from zrun.worker.command import stand_in, task_folders, tasks
from zrun.worker.command.earlier_launches import may_resume_launch
from zrun.worker.startup import open_files

if TYPE_CHECKING:
    from zrun.worker.spawned.lightning import OwnRanks

_RANK_ARGUMENT: Final = "--local_rank=${local_rank}"
_DEFAULT_TIMEOUT_S: Final = 900
"""torch adds it to the settings of every rendezvous."""
_DEFAULT_SHUTDOWN_S: Final = 30
_THREADS: Final = "OMP_NUM_THREADS"
_TORCHRUNS_DEFAULTS: Final = (_THREADS, "TORCH_NCCL_ASYNC_ERROR_HANDLING")
_LINE_PREFIX: Final = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"
_KNOWN_SETTINGS: Final = frozenset(
    {"min_nodes", "max_nodes", "nproc_per_node", "run_id", "role", "max_restarts", "local_addr", "numa_options"}
    | {"rdzv_endpoint", "rdzv_backend", "rdzv_configs", "rdzv_timeout", "logs_specs", "log_line_prefix_template"}
    | {"signals_to_handle", "virtual_local_rank", "shutdown_timeout", "monitor_interval", "start_method"}
)
"""The fields of torch's `LaunchConfig` that a take-over honours, or that make no difference to the ranks."""


class _ScriptStart(NamedTuple):
    """The interpreter's arguments, the directory and the environment with which the script began."""

    arguments: list[str]
    workdir: str
    variables: dict[str, str]


before_launch: Final[list[Callable[[], None]]] = []
"""Called when this process reaches torch's launcher. A rank that must not do so raises an error there."""
own_ranks: Final[list["OwnRanks"]] = []
"""Has one entry if this process is a command's only rank. That object can add Lightning's ranks to the same job."""
_start: list[_ScriptStart] = []
"""Has one entry once `watch` has been called."""
_declined: list[Launch] = []
"""Once this has an entry, the hooks leave this process's launcher alone."""
_watching_pid: Final = os.getpid()


def watch(workdir: str, arguments: list[str] | None = None) -> None:
    """Install the hooks of each launcher once it is imported. A rank gives its script's `arguments`."""
    is_watching = bool(_start)
    if arguments is not None:
        _start[:] = [_ScriptStart(arguments, workdir, env.snapshot())]
    elif not is_watching:
        # /proc has the environment with which the process began, without any later changes.
        variables = {os.fsdecode(name): os.fsdecode(value) for name, value in procfs.environ(os.getpid()).items()}
        _start[:] = [_ScriptStart(sys.orig_argv[1:], workdir, variables)]

    installers = {
        "torch-launcher": _hook_torch,
        "single-launcher": _hook_accelerate,
        "lightning-launcher": _hook_lightning,
    }
    if _is_one_of_tasks():
        installers["srun-tasks"] = partial(_hook_tasks, os.sched_getaffinity(0))
        installers["task-folders"] = task_folders.record
    elif env.get(env.TASK_FOLDERS):
        # This is a task's second start, after `_join_tasks`.
        installers["srun-tasks"] = _hook_joined_task
    if is_watching:
        return
    for name, install in installers.items():
        for module in FEATURES[name].modules:
            when_imported(module, Guard(name, _warn).wrap(partial(_install, name, install)))


def at_start(words: list[str]) -> None:
    """Call before the main program of a process. `words` are the interpreter's options, and its script or module."""
    folder = CommandFolder.from_env()
    if folder is None or not words:
        return
    with Guard("the take-over of this launch", _warn):
        if words[-1] == "deepspeed.launcher.launch":
            _install("deepspeed-launcher", _hook_deepspeed, os)
        elif Path(words[-1]).name in {"torchrun", "torch.distributed.run"} and patches.is_on("torch-launcher"):
            # Here the launcher has not yet spent seconds on importing torch.
            _exit_after(Launch(sys.argv[1:], env.get("PYTHON_EXEC") or sys.executable, is_typed=True))
        elif folder.take_dispatch(sys.orig_argv[1:]):
            # A tool has started this process in place of a launcher (host.py), so it becomes a job of one rank.
            _exit_after(Launch(sys.orig_argv[1:], sys.executable, is_single=True))


def run_as_stage() -> None:
    """Run this process's program as a job, and end as it does. Returns if zrun declines. See lightning_scripts.py."""
    with Guard("the take-over of this program", _warn):
        _exit_after(Launch(sys.orig_argv[1:], sys.executable, is_single=True, is_stage=True))


def _exit_after(launch: Launch, variables: dict[str, str] | None = None) -> None:
    """End this process after the launch. Returns only if zrun declines it."""
    try:
        status = stand_in.take_over(launch, variables)
    except SystemExit as end:
        status = int(end.code or 0)
    if status is not None:
        stand_in.flush_streams()
        os._exit(status)
    # A torchrun command line that zrun has declined gets a second chance in `launch_agent`, once torchrun has parsed
    # it. So does a whole program (`is_stage`), at its launcher. Any other refusal is final.
    if not launch.is_offered_again:
        _declined.append(launch)


def _install(name: str, install: Callable[[Patches], None], module: ModuleType) -> None:
    if patches.is_on(name) and (acquired := patches.acquire(name, module)):
        install(acquired)


def _warn(text: str) -> None:
    print(f"zrun: warning: {text}", file=sys.stderr, flush=True)


# torch


def _hook_torch(hooks: Patches) -> None:
    def launch_agent(
        original: Callable[..., Any], config: Any, entrypoint: Any, args: list[Any], *more: Any, **named: Any
    ) -> Any:
        status = None
        if not _declined and (isinstance(entrypoint, str) or _is_run_path(entrypoint)):
            for check in before_launch:
                check()
            with Guard("the take-over of this launch", _warn):
                status = _take_over_torch(config, entrypoint, list(map(str, args)))
        elif not _declined and CommandFolder.from_env():
            stand_in.report_escape("its ranks run a function, not a script", sys.argv)

        # None means that zrun has not run the launch. Otherwise, raise or return as torch's function would have.
        if status is None:
            return original(config, entrypoint, args, *more, **named)
        if status:
            errors = sys.modules["torch.distributed.elastic.multiprocessing.errors"]
            failure = errors.ProcessFailure(local_rank=0, pid=0, exitcode=status, error_file="")
            failure.message = "zrun's verdict above names the rank and the cause"
            raise errors.ChildFailedError(name=str(entrypoint), failures={0: failure})
        return dict.fromkeys(range(config.nproc_per_node))

    hooks.around("launch_agent", launch_agent)


def _take_over_torch(config: Any, entrypoint: Any, arguments: list[str]) -> int | None:
    if CommandFolder.from_env() is None:
        return None
    launch = describe_torch_launch(config, entrypoint, arguments)
    variables = env.snapshot()
    if prefix := getattr(config, "log_line_prefix_template", None):
        variables[_LINE_PREFIX] = prefix
    if ignored := ", ".join(ignored_settings(config)):
        _warn(f"zrun has no equivalent of torchrun's {ignored}, so a launch that it takes over runs without that")
    # torchrun has put its default for the threads into the environment by now. Other callers of its agent have none.
    return stand_in.take_over(dataclasses.replace(launch, no_defaults=[_THREADS]), variables)


def ignored_settings(config: Any) -> Iterator[str]:
    """Yield the settings of torch's `LaunchConfig` that differ from their defaults, and that zrun cannot honour."""
    defaults = type(config)(config.min_nodes, config.max_nodes, config.nproc_per_node, logs_specs=config.logs_specs)
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        default = getattr(defaults, field.name)
        if field.name not in _KNOWN_SETTINGS and value != default and (value or default):
            yield field.name
    if type(config.logs_specs).__name__ != "DefaultLogsSpecs":
        yield "logs_specs"


def _is_run_path(entrypoint: object) -> bool:
    return getattr(entrypoint, "__name__", "") == "run_script_path"


def describe_torch_launch(config: Any, entrypoint: Any, arguments: list[str]) -> Launch:
    """Return the torchrun command line that means the same as torch's `LaunchConfig`."""
    settings = dict(config.rdzv_configs)
    if settings.get("timeout") == _DEFAULT_TIMEOUT_S:
        del settings["timeout"]
    logs = config.logs_specs
    filters = getattr(logs, "_local_ranks_filter", None) or ()
    affinity = getattr(getattr(config, "numa_options", None), "affinity_mode", None)
    shutdown_s = getattr(config, "shutdown_timeout", None)

    nodes = config.max_nodes if config.min_nodes == config.max_nodes else f"{config.min_nodes}:{config.max_nodes}"
    options = {
        "nnodes": nodes,
        "nproc-per-node": config.nproc_per_node,
        "node-rank": settings.pop("rank", None),
        "rdzv-backend": config.rdzv_backend,
        "rdzv-endpoint": config.rdzv_endpoint,
        "rdzv-id": config.run_id,
        "rdzv-conf": ",".join(f"{key}={value}" for key, value in settings.items()) if config.max_nodes > 1 else None,
        "role": config.role,
        "max-restarts": config.max_restarts,
        "local-addr": config.local_addr,
        "log-dir": getattr(logs, "_root_log_dir", None),
        "redirects": _streams(getattr(logs, "_redirects", 0)),
        "tee": _streams(getattr(logs, "_tee", 0)),
        "local-ranks-filter": ",".join(map(str, sorted(filters))),
        "signals-to-handle": _added_signals(getattr(config, "signals_to_handle", "")),
        "numa-binding": getattr(affinity, "value", None),
        "shutdown-timeout": None if shutdown_s in (None, _DEFAULT_SHUTDOWN_S) else str(shutdown_s),
    }

    words = [f"--{name}={value}" for name, value in options.items() if value]
    if getattr(config, "virtual_local_rank", False):
        words.append("--virtual-local-rank")
    if _is_run_path(entrypoint):
        return Launch([*words, *arguments], sys.executable)
    return _with_program(words, [entrypoint, *arguments])


def _streams(selection: Any) -> str:
    if isinstance(selection, dict):
        return ",".join(f"{rank}:{int(streams)}" for rank, streams in selection.items())
    return str(int(selection)) if selection else ""


def _added_signals(names: str) -> str:
    """Return the signals to handle, or "" for torch's default. That includes SIGHUP, at which zrun only detaches."""
    return "" if set(names.split(",")) <= {"SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT"} else names


def _with_program(options: list[str], command: list[str]) -> Launch:
    """Complete torchrun's options with the command that each rank would have been."""
    match command:
        case [python, "-u", "-m", *module]:
            return Launch([*options, "--module", *module], python)
        case [python, "-u", script, *arguments] if not script.startswith("-"):
            return Launch([*options, script, *arguments], python)
        case _:
            return Launch([*options, "--no-python", *command], sys.executable)


# DeepSpeed


def _hook_deepspeed(hooks: Patches) -> None:
    """Take over as DeepSpeed's launcher starts its first rank, because it has no function to hook for that."""

    def starts_process(_event: str, arguments: tuple[Any, ...]) -> None:
        _, command, _, variables = arguments
        # DeepSpeed's CROSS_RANK and CROSS_SIZE are the node's number and the number of nodes.
        if _declined or not variables or variables.get("LOCAL_RANK") != "0" or "CROSS_RANK" not in variables:
            return

        launch = describe_deepspeed_launch(command, variables)
        _declined.append(launch)  # this hook must ignore the process that zrun itself starts
        is_even = int(variables["WORLD_SIZE"]) == int(variables["CROSS_SIZE"]) * int(variables["LOCAL_SIZE"])
        if "--bind_cores_to_rank" in sys.argv or not is_even:
            stand_in.report_escape("its ranks differ in their cores, or its nodes in their ranks", command)
            return
        if any(word.startswith("--enable_each_rank_log=") and not word.endswith("=None") for word in sys.argv):
            _warn("--enable_each_rank_log is ignored; `zrun logs` shows the output of each rank")
        _exit_after(launch, {name: value for name, value in variables.items() if name not in env.TORCHRUN})

    hooks.listen(Guard("the take-over of this launch", _warn).wrap(starts_process))


def describe_deepspeed_launch(command: list[str], variables: dict[str, str]) -> Launch:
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
    return dataclasses.replace(_with_program(options, words), no_defaults=[*_TORCHRUNS_DEFAULTS], handles_signals=False)


# Accelerate, which uses torch's launcher for more than one process


def _hook_accelerate(hooks: Patches) -> None:
    def prepare(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        command, variables = original(*args, **kwargs)
        with Guard("the take-over of this launch", _warn):
            if CommandFolder.from_env() and command[0] == sys.executable:
                launch = Launch(command[1:], sys.executable, is_single=True)
                _install("single-launcher-stop", _hook_accelerate_stop, _accelerate_command())
                return stand_in.command_for(launch, command), variables
        return command, variables

    hooks.around("prepare_simple_launcher_cmd_env", prepare)


def _accelerate_command() -> ModuleType:
    """Return the module of `accelerate launch`, which `python -m` runs as the main one."""
    return sys.modules.get("accelerate.commands.launch") or sys.modules["__main__"]


def _hook_accelerate_stop(hooks: Patches) -> None:
    """After a signal, Accelerate soon kills all its descendants. Those include zrun's, which hold the snapshots."""

    def terminate(original: Callable[..., Any], process: Any, /, *args: Any, **kwargs: Any) -> Any:
        with Guard("the wait for this launch's job", _warn):
            is_interrupt = sys.exc_info()[0] is KeyboardInterrupt
            stand_in.await_stop(signal.SIGINT if is_interrupt else signal.SIGTERM)
        return original(process, *args, **kwargs)

    hooks.around("_terminate_process_tree", terminate)


# Lightning and Fabric


def _hook_lightning(hooks: Patches) -> None:
    """Hook Lightning's launcher, whose own process is rank 0. It stays that if it is a job's rank (worker/spawned)."""
    # `launch` leaves the launcher here to tell `start_children` that its processes become ranks of this job.
    accepted_launchers: list[Any] = []

    def launch(original: Callable[..., Any], launcher: Any, /, *args: Any, **kwargs: Any) -> Any:
        with Guard("the take-over of this launch", _warn):
            has_ranks = bool(own_ranks) and own_ranks[0].were_added
            if (folder := CommandFolder.from_env()) and not has_ranks and _needs_ranks(launcher):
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


def _find_obstacle(launcher: Any, folder: CommandFolder) -> str:
    """Return why this process cannot stay rank 0, or ""."""
    context = folder.context()
    if launcher.num_nodes > 1 or context.nodes is not None:
        return "its job has several nodes"
    if launcher.cluster_environment.creates_processes_externally:
        return "Lightning expects another launcher to start its ranks"
    if may_resume_launch(context, _program(_start[0].arguments)):
        return "its unfinished run was started that way"
    if not own_ranks:
        return "zrun has not watched it from there; put `zrun` directly in front of its `python`"
    return own_ranks[0].find_obstacle()


def _program(arguments: list[str]) -> list[str]:
    """Return the interpreter's arguments without its options, as far as those take no value."""
    return list(dropwhile(lambda word: word.startswith("-") and word != "-m", arguments))


def _start_again(launcher: Any, why: str) -> None:
    """Replace this process by a launch in which all ranks run the script from its first line.

    The ranks get the variables that the script has set, as they would under Lightning. These are passed apart from the
    original environment: they may be new each time, and so must not decide which earlier run the launch resumes.
    """
    variables = _start[0].variables
    inherited = {
        name: value
        for name, value in env.snapshot().items()
        if value != variables.get(name) and not env.is_reserved(name) and name not in ("PYTHONPATH", "LD_PRELOAD")
    }
    print(f"zrun: the script runs again from its first line, because {why}", file=sys.stderr)
    _become_stand_in(_lightning_options(launcher), inherited, is_task=False)


def _become_stand_in(options: list[str], inherited: dict[str, str], *, is_task: bool) -> None:
    """Replace this process, which also frees its memory, by a launch of its script with these options of torchrun."""
    arguments, workdir, variables = _start[0]
    command = [sys.executable, *arguments]
    request = Launch(
        [*options, "--no-python", *command],
        sys.executable,
        no_defaults=[*_TORCHRUNS_DEFAULTS],
        handles_signals=False,
        is_task=is_task,
    )
    words = stand_in.command_for(request, command)
    stand_in.flush_streams()
    for timer in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
        signal.setitimer(timer, 0)  # it would outlast the script's handler, and kill the stand-in
    os.chdir(workdir)
    os.execve(words[0], words, variables | {env.INHERITED: json.dumps(inherited)})  # noqa: S606 - zrun's own script


def _needs_ranks(launcher: Any) -> bool:
    """Whether the script wants more ranks than there are, and this process is the only one on its node."""
    cluster = launcher.cluster_environment
    world_size = launcher.num_processes * launcher.num_nodes
    if world_size == 1 or cluster.local_rank() != 0:
        return False
    if not cluster.creates_processes_externally:
        return True
    # Lightning expects another launcher to have started the ranks, but there may be only one process per node.
    is_rank_already = launcher.num_processes == 1 and (bool(env.get("TORCHELASTIC_RUN_ID")) or _is_one_of_tasks())
    return cluster.world_size() == launcher.num_nodes and not is_rank_already


def _lightning_options(launcher: Any) -> list[str]:
    options = [f"--nproc-per-node={launcher.num_processes}"]
    if launcher.num_nodes > 1:
        cluster = launcher.cluster_environment
        options += [f"--nnodes={launcher.num_nodes}", f"--node-rank={cluster.node_rank()}"]
        options += [f"--master-addr={cluster.main_address}", f"--master-port={cluster.main_port}"]
    return options


# srun, which has started its ranks already


def _is_one_of_tasks() -> bool:
    """Whether srun has started the command above this process several times, with no other launcher in between."""
    variables = _start[0].variables
    if variables.get("SLURM_STEP_NUM_TASKS", "1") == "1" or "TORCHELASTIC_RUN_ID" in variables:
        return False
    folder = CommandFolder.from_env()
    return folder is not None and folder.context().slurm_step == variables.get("SLURM_STEP_ID")


def _hook_tasks(cores: set[int], hooks: Patches) -> None:
    """When the script creates its first process group, try to make one job of the tasks in that group."""
    is_first_group = True

    def new_group(group_size: int, group_rank: int, _ranks: Any, _backend: Any, store: Any, *_: Any, **__: Any) -> None:
        nonlocal is_first_group
        if is_first_group and (folder := CommandFolder.from_env()):
            is_first_group = False
            _join_tasks(folder, store, group_rank, group_size, cores)

    hooks.observe("_new_process_group_helper", new_group, Guard("the joining of srun's tasks", _warn))


def _hook_joined_task(hooks: Patches) -> None:
    """In a task's second start, note that the script has reached its process group again. See task_folders.py."""

    def new_group(*_: Any, **__: Any) -> None:
        env.drop(env.TASK_FOLDERS)

    hooks.observe("_new_process_group_helper", new_group, Guard("the joining of srun's tasks", _warn))


def _join_tasks(folder: CommandFolder, store: Any, rank: int, size: int, cores: set[int]) -> None:
    """Vote with the group's other members on becoming one job. If they agree, start the script again, and never return.

    `cores` is the CPU affinity with which the script began.

    The vote goes through the group's TCP store. Its decision is JOIN, NOT_TASKS (the members are not srun's tasks, so
    there is nothing to report), or else the text of an objection.
    """
    variables = _start[0].variables
    if not 1 < size <= int(variables["SLURM_STEP_NUM_TASKS"]):
        return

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
        with suppress(OSError):
            os.sched_setaffinity(0, cores)  # a script that takes its share of them must not divide that share again
        _become_stand_in(options, task_folders.hand_over(folder.path), is_task=True)
    elif decision != tasks.NOT_TASKS and rank == 0:
        _warn(f"srun's tasks stay separate jobs, without snapshots or a common restart, because {decision}")


def _describe_task(folder: CommandFolder) -> tasks.Task:
    arguments, _, variables = _start[0]
    context = folder.context()
    program = _program(arguments)
    return tasks.Task(
        step=f"{variables.get('SLURM_JOB_ID')}.{context.slurm_step}",
        number=variables.get("SLURM_PROCID", ""),
        names=[context.name, *program[: 2 if program[:1] == ["-m"] else 1]],
        runs=context.runs,
        own_folder=str(Path(context.runs, context.job)) if context.job else context.workdir,
        has_token=any(context.own_variables.get(name) for name in (env.TOKEN, env.TOKEN_FILE)),
        objection=_find_objection(context),
    )


def _find_objection(context: CommandContext) -> str:
    """Return why this process cannot run its script again as a task's rank, or ""."""
    arguments, workdir, _ = _start[0]
    is_worker = os.getpid() != _watching_pid or sys.modules["multiprocessing"].parent_process() is not None
    if is_worker or any(ranks.were_added for ranks in own_ranks):
        return tasks.NOT_TASKS
    if context.fields.get("observe"):
        return "zrun only observes, and so does not run their script again"
    if sys.modules["multiprocessing"].active_children():
        return "their script has started processes, which would then run twice"

    script = next(iter(_program(arguments)), "")
    if script != "-m" and not os.path.isfile(Path(workdir, script)):  # noqa: PTH113 - code may be too long for a name
        return "their script is no file"
    if any("/dev/fd/" in word for word in arguments):
        return "their script reads an inherited descriptor"
    if "mpi4py.MPI" in sys.modules:
        return "MPI cannot start twice in one task"

    rank = armed_rank()
    if rank is not None and rank.heartbeat is not None and rank.heartbeat.completed():
        return "a task has already trained alone"
    return ""
