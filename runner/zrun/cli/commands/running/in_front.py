"""Prepares and finishes the job of `zrun COMMAND`, which runs a user's whole command once, as its only rank.

The command may train by itself, or call a launcher. Each such launch becomes a job of its own (cli/takeover.py), and
the command's job is then only their *host*. A command that is known to be a launcher runs in child_command.py instead.
"""

import shutil
import signal
from dataclasses import replace

import msgspec

from zrun.cli.commands.running.torchrun_form import name_for
from zrun.cli.output.copy_results import print_results
from zrun.client import credential_store
from zrun.client.stored import find_code_copy, read_spec
from zrun.core import env, split_runs
from zrun.core.errors import Exit
from zrun.core.host.procfs import read_or_empty
from zrun.core.ipc.command_folder import OUTCOME_FILE
from zrun.core.run_dir import RunFolder
from zrun.launch import command_record, runs
from zrun.launch.observer import has_only_launched, has_stepped
from zrun.launch.same_command import Command
from zrun.spec.job import JobSpec
from zrun.spec.secret_values import hide_secrets


def with_command(settings: JobSpec, words: list[str], name: str | None) -> JobSpec:
    """Return the job that has these settings, and runs the command once."""
    spec = hide_secrets(msgspec.structs.replace(settings, run=words, once_per_node=True), env.snapshot())
    return msgspec.structs.replace(spec, name=name or name_for(spec.run))


def pass_on_ignored_signals() -> None:
    """Have the job's ranks ignore what `nohup` or a script's `&` has this process ignore. The shim resets signals."""
    terminal_signals = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT)
    if ignored := [str(int(number)) for number in terminal_signals if signal.getsignal(number) is signal.SIG_IGN]:
        env.put(env.IGNORED_SIGNALS, " ".join(ignored))


def leave_resume_to_launches(command: Command) -> Command:
    """Decide whether `--resume` is meant for the command's own job, and return the command without it if not.

    In `zrun --resume python sweep.py`, the script may train by itself, or only start launches that are jobs of their
    own. In the second case its own job has nothing to resume, and only the launches act on the option.
    """
    spec = command.spec
    # `resume` is an id or a name for `--resume=JOB`, empty for a bare `--resume`, and None without the option.
    if command.resume and command.resume != spec.name:
        # A launch's job is named after its command's job, with a suffix.
        name = read_spec(RunFolder(command.runs_dir / command.resume))["name"]
        in_project = split_runs.find_project_folder(command.runs_dir / command.resume)
        if not name and in_project is not None and in_project.is_dir():  # a split run whose directory is gone
            name = command.resume.rpartition("-")[0]
        if not name and runs.find_runs(command.runs_dir, command.resume):
            name = command.resume
        is_for_launch = spec.may_run_own_launcher and name.startswith(f"{spec.name}-")
    elif (command.resume and spec.may_run_own_launcher) or (command.resume == "" and spec.once_per_node):
        earlier = runs.find_runs(command.runs_dir, spec.name)  # those of other nodes too
        # Its own job has something to resume if an earlier run has trained, or was started by this very command.
        has_own_run = any(has_stepped(folder) or command.has_launched(folder) for folder in earlier)
        is_for_launch = not (has_own_run or command.find_lost_split_runs())
        if command.resume:  # unlike a bare `--resume`, the command's name must not start a new run
            is_for_launch = is_for_launch and bool(runs.find_launches_of(command.runs_dir, spec.name))
    else:
        return command
    return replace(command, resume=None, step=None, skip_batches=None) if is_for_launch else command


def finish_host(folder: RunFolder | None, code: int) -> int:
    """Return zrun's exit code after a job has ended with `code`.

    If the job's command has left all training to its launches, the job is of no further use. Its run directory is
    removed, and zrun exits with the command's own status.
    """
    if folder is None or not has_only_launched(folder):
        return code

    command_status = read_or_empty(folder.root / OUTCOME_FILE)
    if (copy := find_code_copy(folder)) is not None:
        print_results(copy)
    command_record.withdraw(folder)
    shutil.rmtree(folder.root, ignore_errors=True)
    credential_store.forget(folder.job)

    if not command_status.isdecimal():  # the file was empty or unreadable
        return code
    # A command that zrun has ended may report only "preempted". The job's code then has the exact reason.
    is_ended_by_zrun = code in (Exit.STOPPED, Exit.TIMED_OUT, Exit.INTERRUPTED)
    if is_ended_by_zrun and command_status == str(int(Exit.PREEMPTED)):
        return code
    return int(command_status)
