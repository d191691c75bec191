"""Runs a launcher, or a shell script that names one, as a child of this process, as in `zrun bash train.sh`.

zrun takes over each launch from within the command, and runs it as a job (cli/takeover.py). This process passes signals
on to those launches, and ends the rest of the command if one is stopped or preempted. They are separate processes, and
communicate through the files of a CommandFolder.
"""

import os
import signal
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from zrun.agent.launch.command import command_context
from zrun.cli.output import console
from zrun.cli.output.copy_results import print_results
from zrun.client.stored import read_state
from zrun.core import env, stdio
from zrun.core.command import injection, processes
from zrun.core.errors import Exit, UsageError
from zrun.core.host.trust import make_temporary_folder
from zrun.core.interpreters import training_folders
from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.core.strings.secret_references import reveal_words
from zrun.launch.command_form import explain_refusal
from zrun.launch.signal_queue import SignalQueue, is_in_foreground
from zrun.launch.supervisor.process import become_subreaper, reap_children
from zrun.spec.copied_job import copy_variables, in_copy
from zrun.spec.job import JobSpec
from zrun.spec.launchers.translate import LAUNCHERS

_ENDING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
_POLL_S: Final = 0.05


class _CommandEnd(NamedTuple):
    status: int = 0
    """The command's exit status, or 0 if it has none yet."""
    ending_signal: int = 0
    """The signal to send to its remaining processes, or 0 for none."""


def run_launcher(spec: JobSpec, runs_dir: Path) -> int:
    """Run a command that only launches, on this terminal. Return its exit status, or zrun's if that ends it."""
    if spec.code_copy is not None:
        spec = in_copy(spec)
        os.chdir(spec.workdir)
        env.set_or_unset(copy_variables(spec, env.snapshot()))
    status = _run_child(spec, runs_dir)
    if status == -signal.SIGINT:
        die_of_interrupt()
    # As in a shell, death by signal N is status 128 + N.
    return status if status >= 0 else 128 - status


def die_of_interrupt() -> None:
    """End as Ctrl-C ends a program. A shell takes an exit code, even 130, to mean that its loop should go on."""
    stdio.silence_broken()
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)


def _run_child(spec: JobSpec, runs_dir: Path) -> int:
    """Run the command as a child, and wait for it and its launches.

    Return the exit status, or the negated number of the signal by which the command is to be seen as ended.
    """
    with make_temporary_folder("zrun-command-") as path:
        folder = CommandFolder(Path(path))
        context = command_context(spec, runs_dir, env.snapshot())
        refusal = explain_refusal(spec.run, env.snapshot())
        folder.create(replace(context, host_pid=os.getpid(), slurm_step=env.get("SLURM_STEP_ID"), refusal=refusal))
        become_subreaper()  # a launch may outlive its caller
        with SignalQueue({signal.SIGHUP, signal.SIGCHLD, *_ENDING_SIGNALS}) as signals:
            words = reveal_words(spec.run, env.snapshot())
            # The injected variables make each Python process below the command load zrun's hooks.
            child = _start(words, env.snapshot() | injection.variables(folder, env.snapshot()))
            status, ending_signal = _follow(child, folder, signals, has_rest=_has_rest(spec))
            # Under srun, another task's exit may bring a SIGTERM, which must not replace our exit code.
            signals.protect_exit_code(folder.requested_exit_status())

        # A launch or a signal may have asked to end the whole command early.
        if (end_code := folder.requested_exit_status()) is not None:
            processes.end_command(ending_signal)
            # This stores the status in each launch's run directory, so that the next command knows whether to resume.
            processes.close_launches(folder, end_code)
            _explain_early_end(spec, folder, end_code, child.returncode)
            return -signal.SIGINT if end_code == Exit.INTERRUPTED else end_code

        if not folder.has_launched():
            console.say(f"zrun: warning: {processes.NO_LAUNCH}", "yellow")
        # A bare launcher's verdict has named them already.
        if spec.code_copy is not None and (_has_rest(spec) or not folder.has_launched()):
            print_results(Path(spec.code_copy.folder))
        if status < 0:
            return status  # a signal has killed it; no status is stored, so the next command resumes
        processes.close_launches(folder, status)
        if status and folder.notes("trained"):  # the command has failed after a launch had finished and saved
            console.say(f"zrun: {processes.KEEP_FINISHED}")
        return status


def _start(words: list[str], variables: dict[str, str]) -> "subprocess.Popen[bytes]":
    """Start the command as a shell would. Raises UsageError."""
    # zrun may have been called by its path, in a virtual environment that is not activated. Add that environment to
    # PATH, so that the command finds its `torchrun`.
    if missing_folders := [folder for folder in training_folders() if folder not in os.get_exec_path()]:
        variables["PATH"] = os.pathsep.join([*os.get_exec_path(), *missing_folders])

    program = Path(words[0])
    # The command begins with an assignment, as in `A=1 torchrun train.py`.
    if "=" in words[0]:
        words = ["env", *words]
    elif program.is_file():
        with program.open("rb") as file:
            can_execute = os.access(program, os.X_OK) and file.read(4).startswith((b"#!", b"\x7fELF"))
        interpreter = [] if can_execute else ["bash"]  # as for a train.sh without `chmod +x` or a `#!` line
        path = words[0] if "/" in words[0] else f"./{program}"
        words = [*interpreter, path, *words[1:]]

    try:
        return subprocess.Popen(words, env=variables, close_fds=False)
    except OSError as error:
        raise UsageError(f"{words[0]} cannot be run: {error.strerror}") from None


def _follow(
    child: "subprocess.Popen[bytes]", folder: CommandFolder, signals: SignalQueue, *, has_rest: bool
) -> _CommandEnd:
    """Wait until the command and its launches have ended, or the command is to be ended."""
    # This warns of processes that seem to train without zrun watching them.
    escapes = processes.Escapes(
        lambda text: console.say(f"zrun: warning: {text}", "yellow"), folder.context().fields["secrets"]
    )
    first_signal: int | None = None
    while True:
        for number in signals.wait(_POLL_S):
            if number not in _ENDING_SIGNALS:
                continue  # SIGCHLD only wakes this loop, and SIGHUP is ignored
            first_signal = first_signal or number
            if folder.relay_signal(number):
                continue  # the running launches have got the signal, so wait for them to stop

            # No launch is running, so end the command at once.
            folder.request_exit(processes.status_after(number))
            if number == signal.SIGINT and is_in_foreground():
                return _CommandEnd()  # the terminal has sent Ctrl-C to the command too, and it must not arrive twice
            return _CommandEnd(ending_signal=number)

        # This collects the command's orphans too, and so has to fill in what `child.poll()` would.
        for pid, status in reap_children():
            if pid == child.pid:
                child.returncode = status
        escapes.look()

        if folder.running_takeovers():  # a launch is still running
            continue
        is_work_done = first_signal == signal.SIGTERM and not has_rest and bool(folder.notes("succeeded"))
        if first_signal is not None and not is_work_done:
            folder.request_exit(processes.status_after(first_signal))  # even if the launch has just succeeded
        if folder.requested_exit_status() is not None:
            return _CommandEnd(child.returncode or 0, signal.SIGTERM)
        # The command is over once it has exited, unless it has left a `torchrun ... &` whose launch is yet to begin.
        if child.returncode is not None and not processes.is_launching():
            return _CommandEnd(child.returncode, signal.SIGTERM)


def _has_rest(spec: JobSpec) -> bool:
    """A bare launcher has nothing left to run after its launch, but a shell script may."""
    return Path(spec.run[0]).name not in LAUNCHERS


def _explain_early_end(spec: JobSpec, folder: CommandFolder, end_code: int, child_status: int | None) -> None:
    remarks = []
    if _has_rest(spec) and child_status != 0:  # with 0, the script has run to its end, with a launch in the background
        remarks.append("the rest of the command was not run")
    if end_code == Exit.PREEMPTED and not _has_advised(folder):
        remarks.append("run the same command again to continue")
    if end_code in {Exit.STOPPED, Exit.TIMED_OUT} and folder.notes("trained"):
        remarks.append(processes.KEEP_AFTER_STOP)
    if remarks:
        console.say(f"zrun: {'; '.join(remarks)}")


def _has_advised(folder: CommandFolder) -> bool:
    """Whether a preempted launch has already said in its verdict how to resume it, which may need an option."""
    # Each of the `records` is the path of a file in one launch's run directory.
    return any(read_state(RunFolder(Path(record).parent)) == JobState.PREEMPTED for record in folder.notes("records"))
