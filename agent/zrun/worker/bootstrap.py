"""Starts a rank and runs the user's script in it.

The order matters: heartbeat, rank events, output, stack dumps, signals and error reporting come first, then torch,
seeds and the collective recorder, and finally the script. Without an agent's environment variables, the script runs
unmonitored.
"""

import contextlib
import os
import signal
import sys
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.checkpoint.manifest import newest_step
from zrun.core.host.private_files import identify_file
from zrun.core.ipc.events import RankEventKind
from zrun.core.ipc.heartbeat import Flag, Phase
from zrun.core.logs.spools import spool_path
from zrun.core.run_dir import LEARNED_MODULES
from zrun.core.storage.path import parse_location
from zrun.worker import hook_installer, script_support
from zrun.worker.audit import sources
from zrun.worker.collectives.flight_recorder import FlightDump
from zrun.worker.errors import cleanup
from zrun.worker.errors import report as errors_report
from zrun.worker.errors.watcher import Watcher
from zrun.worker.guard import Guard
from zrun.worker.process import output
from zrun.worker.process.at_exit import AtExit
from zrun.worker.process.open_files import OpenFiles
from zrun.worker.process.preload import ImportRecorder
from zrun.worker.process.torch_import import import_torch
from zrun.worker.rank import stack_dumps
from zrun.worker.rank.context import RankContext, arm
from zrun.worker.rank.sigterm import SigtermHandler
from zrun.worker.script import load_module, load_script, without_our_frames

_QUICK_FLUSH_S: Final = 0.1
_SLOW_FLUSH_S: Final = 1.0


def main(arguments: list[str], exit_: AtExit | None = None) -> None:
    """Set up this process as a rank and run the script.

    Args:
        arguments: A script, or `-m` and a module, followed by its arguments.
        exit_: The exit handler of a standby, which must create it before its imports.

    Raises:
        SystemExit: If the script exits or raises an exception.

    """
    exit_ = exit_ or AtExit()
    rank = _start_rank(arguments)
    try:
        arguments = script_support.prepare(rank, arguments)
        script = _load(arguments)
        _instrument_torch(rank, arguments)
        rank.enter_phase(Phase.SETUP)
        sources.watch(rank, arguments)
        script()
    except BaseException as error:  # report every exception before the process exits
        try:
            ending = _handle_uncaught(rank, error, exit_)
        except Exception:  # the script's timer handler raised before the report was written
            try:  # must be inline: the timer may fire again, and a function call would run its handler first
                signal.setitimer(signal.ITIMER_REAL, 0)
            except Exception:  # noqa: S110 - the timer is now off
                pass
            ending = _handle_uncaught(rank, error, exit_)
    else:
        ending = None
        _report_finished(rank)
    if rank.heartbeat is not None and (ending is None or errors_report.exit_code_of(ending) == 0):
        exit_.mark_success()
    if ending is not None:
        raise ending


def _start_rank(arguments: list[str]) -> RankContext:
    rank, folder = arm()
    rank.note(RankEventKind.STARTED, pid=os.getpid(), python=sys.version.split()[0], argv=arguments)
    if folder is not None:
        output.reopen(folder, rank.rank)
        rank.spools = {descriptor: identify_file(descriptor) for descriptor in (1, 2)}
        rank.stderr_spool = spool_path(folder, rank.rank, 2)
    output.unbuffer()
    _export_resume_step(rank)
    stack_dumps.allow_ptrace()
    stacks = stack_dumps.StackDumper(folder / f"rank-{rank.rank}.stacks") if folder is not None else None
    if rank.heartbeat is not None:
        term = SigtermHandler(rank)
        term.arm()
        Watcher(rank, term, main.__code__, stacks).start()
        hook_installer.install(rank)
        if stacks is not None:
            stacks.arm()
            rank.raise_flag(Flag.DUMP_READY)
    return rank


def _export_resume_step(rank: RankContext) -> None:
    """Set ZRUN_RESUME_STEP from the newest checkpoint, without verifying it. Session corrects it later."""
    directory, resume = env.get(env.CHECKPOINT_DIR), rank.settings.resume
    if not directory:
        return
    job = env.get(env.JOB) if rank.settings.fresh or resume != "auto" else None  # ignore other jobs' checkpoints
    step = newest_step(parse_location(directory), job) if resume != "never" else None
    if step is None and resume not in ("auto", "never"):
        step = newest_step(parse_location(resume))
    env.put(env.RESUME_STEP, str(step or 0))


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


def _instrument_torch(rank: RankContext, arguments: list[str]) -> None:
    try:
        import_torch()
        from zrun.worker.native import crc32
        from zrun.worker.process.script_variables import VariableRecorder, apply_on_torch_import
        from zrun.worker.process.seeds import seed_script
        from zrun.worker.rank import step_count
        from zrun.worker.rank.first_steps import FirstSteps

        seed_script(rank, arguments)
    except Exception as error:  # a broken torch must fail where the script imports it, with the script's traceback
        rank.warn(
            "torch cannot be used, so seeding, collective recording and step counting are disabled "
            f"({type(error).__name__}: {error})"
        )
        return
    if rank.heartbeat is None:
        return
    with Guard("native CRC-32", rank.warn):
        crc32.install()
    with Guard("exception timing", rank.warn):
        cleanup.install(rank, main.__code__)
    if folder := env.get(env.ATTEMPT_DIR):
        with Guard("import tracking", rank.warn):
            rank.sweepers.append(ImportRecorder(rank, Path(folder).parent / LEARNED_MODULES).sweep)
            rank.sweepers.append(VariableRecorder(rank, Path(folder).parent).sweep)
        with Guard("flight recorder dump", rank.warn):
            spool_dir = Path(env.get(env.SPOOL_DIR, folder))
            rank.sweepers.append(FlightDump(rank, spool_dir / f"rank-{rank.rank}.flight").sweep)
    with Guard("measurement of the first steps", rank.warn):
        rank.first_steps = FirstSteps(rank, step_count.counter_of(rank))
    if asked := env.get(env.DRILL):
        with Guard("fault injection", rank.warn):
            from zrun.worker.rank import fault_injection

            fault_injection.arm(rank, asked)  # after the step counter, whose numbers it uses
    script_support.watch(rank)
    with Guard("environment tracking", rank.warn):
        apply_on_torch_import(rank)


def _report_finished(rank: RankContext) -> None:
    """Report a successful end of the script. Interpreter shutdown has a separate timeout."""
    rank.over = True
    if rank.heartbeat is not None and not rank.session and (done := rank.heartbeat.completed()):
        rank.heartbeat.begin_step(done, None)  # the step announced as next never started
    rank.enter_phase(Phase.DONE)
    rank.raise_flag(Flag.FINISHED)
    rank.note(RankEventKind.FINISHED, exit_code=0)


def _handle_uncaught(rank: RankContext, error: BaseException, exit_: AtExit) -> SystemExit | None:
    """Report `error` and print it as Python would. Return the SystemExit to raise."""
    errors_report.retry_if_interrupted(error, partial(_report_exit, rank, error))
    if isinstance(error, SystemExit):
        return error
    try:
        sys.excepthook(type(error), error, error.__traceback__)
        if sys.version_info < (3, 11):  # its tracebacks omit notes, which hold the hints of zrun's errors
            sys.stderr.writelines(f"{note}\n" for note in getattr(error, "__notes__", ()))
    except Exception:  # the user's excepthook failed: print both errors, as Python does
        traceback.print_exc()
        traceback.print_exception(error)
    if isinstance(error, KeyboardInterrupt):
        exit_.interrupted = True
    return SystemExit(1)


def _report_exit(rank: RankContext, error: BaseException) -> None:
    error.__traceback__ = without_our_frames(error)
    if errors_report.exit_code_of(error) == 0:
        _report_finished(rank)
    elif errors_report.is_failure(error) and not rank.child:
        errors_report.send_final(rank, error, partial(_flush_files, rank, error))
        errors_report.write_error_file(error)


def _flush_files(rank: RankContext, error: BaseException) -> None:
    """Flush the script's files before the final error report, which makes the agent end the attempt.

    If flushing is slow, send a preliminary report and mark it as fatal, so that other ranks do not wait for the disk.
    """
    if rank.heartbeat is None:
        return  # Python flushes them at exit
    rank.over = True
    with contextlib.suppress(
        Exception
    ):  # out of memory, or the script's signal handler raised: the report must still be sent
        files = OpenFiles()
        files.write()
        if not files.wait(_QUICK_FLUSH_S):
            errors_report.send(rank, error, final=False)
            rank.note(RankEventKind.LEAVING)
            files.wait(_SLOW_FLUSH_S)
