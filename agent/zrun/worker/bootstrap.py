"""Starts a rank and runs the user's script in it.

The order matters. The rank first connects its heartbeat, its events and its output to the agent, so that any later
error can be reported. It then installs zrun's layers, runs the script, and exits as Python would after that script.
Without an agent's environment variables, the script runs unmonitored.
"""

import atexit
import contextlib
import importlib
import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from zrun.core import env
from zrun.core.guard import Guard, RestoreGuard
from zrun.core.hooks.layers import Layer, layers_in_use
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.strings.secret_references import reveal_variables, reveal_words
from zrun.formats.logs.spools import inlet_path, spool_path
from zrun.watch import hook_installer
from zrun.watch.errors import report as errors_report
from zrun.watch.process import own_modules
from zrun.watch.process.script_children import ScriptChildren
from zrun.watch.rank.context import RankContext, arm
from zrun.watch.rank.marked_stream import MarkedStream
from zrun.watch.script_hooks import script_hooks_of
from zrun.worker import script_end
from zrun.worker.command.host import Host
from zrun.worker.command.launcher_hooks import script_start
from zrun.worker.script import load_module, load_script
from zrun.worker.spawned import admission
from zrun.worker.startup import (
    descriptors,
    import_record,
    launcher_variables,
    output,
    script_globals,
    seeds,
)


def main(arguments: list[str], hide_preloaded: Callable[[RankContext], bool] | None = None) -> None:
    """Set up this process as a rank and run the script.

    Args:
        arguments: A script, or `-m` and a module, followed by its arguments.
        hide_preloaded: Given only by a standby. It takes the preloaded libraries out of sys.modules until the script
            imports them, and returns whether there were any.

    Raises:
        SystemExit: If the script exits or raises an exception.
        KeyboardInterrupt: If the script was interrupted, so that Python ends the process with SIGINT.

    """
    # An *added* rank was started by Lightning's launcher in rank 0. It waits until zrun has admitted it to the job.
    is_added = bool(env.get(env.ADDED_RANK))
    if is_added:
        admission.wait()  # if the attempt is ending, the shim kills this process

    # zrun's own imports must not find a module of the same name in the user's directory.
    with own_modules.without_script_dir():
        rank = _start_rank(arguments)
        # An exit status that an added rank chooses on purpose is no failure. As without zrun, only rank 0's counts.
        rank.passes_status = is_added
        # The script may itself start a launcher, such as torchrun. The Host watches for that, and takes it over.
        host = Host(rank)

    # The layers have registered functions here, to be called before, around and after the script.
    hooks = script_hooks_of(rank)
    try:
        with own_modules.without_script_dir():
            for prepare in hooks.prepare_callbacks:
                prepare(arguments)
            arguments = _prepare_script(rank, host, arguments)

        script = _load(arguments)
        own_modules.prefer_users_modules()
        if not rank.settings.observe:
            seeds.seed_script(rank, arguments, is_srun_task=_is_srun_task(rank))
        for start in hooks.start_callbacks:
            with Guard(f"{getattr(start, 'func', start).__module__} at the script's start", rank.warn):
                start(arguments)
        rank.enter_phase(Phase.SETUP)
        _prepare_imports(rank, hide_preloaded)

        with host.running(), contextlib.ExitStack() as layers:
            for context in hooks.context_managers:
                layers.enter_context(context)
            script()
        # The script has returned without an error, but a layer may still object, as to a refused resume.
        if refusal := hooks.find_replacement(None):
            raise refusal  # noqa: TRY301 - it ends the script like an error of its own
    except BaseException as error:  # report every exception before the process exits
        # `handle_uncaught` reports and prints the error, and returns the SystemExit or KeyboardInterrupt to exit with.
        # The script may have a timer whose SIGALRM handler raises, to limit its run time. If that interrupts the
        # report, turn the timer off and try again.
        try:
            exit_exception = script_end.handle_uncaught(rank, host, error)
        except Exception:
            try:  # must be inline: the timer may fire again, and a function call would run its handler first
                signal.setitimer(signal.ITIMER_REAL, 0)
            except Exception:  # noqa: S110 - the timer is now off
                pass
            exit_exception = script_end.handle_uncaught(rank, host, error)
    else:
        exit_exception = None
        script_end.report_finished(rank)

    atexit.register(script_end.ExitFlags(rank))

    if is_added and isinstance(exit_exception, SystemExit) and _is_deliberate_status(rank, exit_exception):
        _report_unused_status(rank, exit_exception)
    elif exit_exception is not None:
        raise exit_exception


def _is_deliberate_status(rank: RankContext, ending: SystemExit) -> bool:
    """Whether the script has not failed, but has finished and then chosen a nonzero status."""
    return bool(ending.code) and rank.has_flag(Flag.FINISHED)


def _report_unused_status(rank: RankContext, ending: SystemExit) -> None:
    """Print an added rank's exit status, in place of exiting with it. As without zrun, only rank 0's is passed on."""
    if not isinstance(ending.code, int):
        print(ending.code, file=sys.stderr)
    status = errors_report.exit_code_of(ending)
    rank.say(f"rank {rank.rank} exits with status {status}; only that of rank 0 is passed on")


def _start_rank(arguments: list[str]) -> RankContext:
    """Connect this process to its agent, and install the layers and their hooks."""
    rank, folder = arm()  # maps the heartbeat block, and opens the event file in the attempt's `folder`, if any
    rank.note(
        RankEventKind.STARTED,
        pid=os.getpid(),
        python=sys.version.split()[0],
        argv=arguments,
        executable=sys.executable,
        search_path=[entry for entry in sys.path if isinstance(entry, str) and entry],
    )

    try:
        _install_layers(rank, folder)
    except Exception as error:
        script_hooks_of(rank).fail_at_start(error)
    return rank


def _install_layers(rank: RankContext, folder: Path | None) -> None:
    if folder is not None:
        _connect_output(rank, folder)
    output.unbuffer()

    if env.get(env.CHECKPOINT_DIR):
        env.put(env.RESUME_STEP, "0")  # unless zrun.state finds a checkpoint
    has_agent = rank.heartbeat is not None
    if has_agent:
        rank.script_caller = main.__code__  # the frame at which the user's part of a stack ends
        atexit.register(script_globals.release_at_teardown)
    for layer in layers_in_use(rank.settings.disable_hooks, observe=rank.settings.observe):
        guard = RestoreGuard(f"the start of the layer {layer.value}", rank.warn)
        # A first attempt can do without the later layers. A restart needs them to resume.
        guard.is_restoring = layer is Layer.WATCH or rank.attempt > 1
        with guard:
            importlib.import_module(f"zrun.{layer}").install(rank)
    if has_agent:
        # Install all layers' hooks together, so that wrappers of one function nest in the order of the hook table.
        hook_installer.install(rank)


def _connect_output(rank: RankContext, folder: Path) -> None:
    """Send stdout and stderr to the shim, which copies them to *spool* files."""
    output.reopen(folder, rank.rank)
    # The rank writes markers into both streams, which attribute the output to steps.
    rank.output_streams = {
        descriptor: MarkedStream.open(descriptor, inlet_path(folder, rank.rank, descriptor)) for descriptor in (1, 2)
    }
    rank.stderr_spool = spool_path(folder, rank.rank, 2)


def _prepare_script(rank: RankContext, host: Host, arguments: list[str]) -> list[str]:
    """Let an unedited script behave as under torchrun and keep its work. Returns its arguments for this attempt."""
    # torchrun fills in this placeholder, but a standby starts without torchrun, and so does the replay of a batch.
    arguments = [word.replace("${local_rank}", env.get("LOCAL_RANK", "0")) for word in arguments]
    # The stored command has placeholders for its secrets. Put their values back.
    arguments = reveal_words(arguments, env.snapshot())
    folder = env.get(env.ATTEMPT_DIR)
    has_agent = rank.heartbeat is not None and bool(folder)
    if not has_agent:
        # Environment variables may have such placeholders too, which an agent would have filled in.
        env.set_or_unset(reveal_variables(env.without_zrun_variables(env.snapshot())))
        return arguments

    launcher_variables.apply(rank)  # such as TORCHELASTIC_RESTART_COUNT
    descriptors.prepare(rank)  # rewinds the open files that the user's command has inherited
    # These signals were ignored where the user typed the command, as under nohup.
    for number in env.get(env.IGNORED_SIGNALS).split():
        signal.signal(int(number), signal.SIG_IGN)
    env.drop(env.IGNORED_SIGNALS)

    host.prepare(arguments)
    hooks = script_hooks_of(rank)
    # The script may leave the training to child processes. Watch for that, so that its wait is not taken for a hang.
    with Guard("following of the script's children", rank.warn):
        children = ScriptChildren(rank, hooks.workers_have_stepped)
        rank.pollers.append(host.unless_launching(children.poll))
        rank.pollers.append(children.poll_wait)
    # After a restart, the extra arguments are the job's `restart.args`.
    guard = RestoreGuard("the arguments for a restart", rank.warn)
    guard.is_restoring = rank.attempt > 1
    return [*arguments, *reveal_words(guard.call(hooks.extra_arguments) or [], env.snapshot())]


def _is_srun_task(rank: RankContext) -> bool:
    guard = Guard("detection of srun's tasks", rank.warn)
    return script_start.is_recorded() and bool(guard.call(script_start.is_one_of_srun_tasks))


def _load(arguments: list[str]) -> Callable[[], None]:
    if not arguments or (arguments[0] == "-m" and len(arguments) == 1):
        print("usage: python -m zrun.worker SCRIPT ARGS | -m MODULE ARGS", file=sys.stderr)
        raise SystemExit(2)
    if arguments[0] == "-m":
        return partial(_run_module, arguments[1], arguments[2:])
    return load_script(arguments[0], arguments[1:])


def _run_module(name: str, arguments: list[str]) -> None:
    """Find and run a module. Call after seeding, because finding a module imports its parent packages."""
    load_module(name, arguments)()


def _prepare_imports(rank: RankContext, hide_preloaded: Callable[[RankContext], bool] | None) -> None:
    """Hide what a standby has preloaded, or else record the script's imports for later standbys."""
    if hide_preloaded is not None and hide_preloaded(rank):
        return
    if rank.heartbeat is not None and (folder := env.get(env.ATTEMPT_DIR)):
        with Guard("import tracking", rank.warn):
            record = Path(folder).parent / import_record.FILE.format(env.of_rank("LOCAL_RANK", "0"))
            rank.pollers.append(import_record.ImportRecorder(rank, record).poll)
