"""`zrun COMMAND`: runs a user's whole command once. Its launches are taken over from within (cli/takeover.py).

A launcher, or a shell script that names one, runs as a child of this process (`run_launcher`). Any other command runs
as the only rank of a job, which `finish_host` removes if it has done nothing but launch. Whatever runs the command is
its *host*. The host and the launches are separate processes, and communicate through the files of a CommandFolder.
"""

import os
import shutil
import signal
import subprocess
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec

from zrun.agent.launch.command import command_context
from zrun.cli.commands.running.torchrun_form import name_for
from zrun.cli.output import console
from zrun.client.stored import read_spec, read_state
from zrun.core import env, stdio
from zrun.core.command import injection, processes
from zrun.core.errors import Exit, UsageError
from zrun.core.host.procfs import read_or_empty
from zrun.core.host.trust import make_temporary_folder
from zrun.core.interpreters import training_folders
from zrun.core.ipc.command_folder import OUTCOME_FILE, CommandFolder
from zrun.core.run_dir import RunFolder
from zrun.core.states import JobState
from zrun.core.strings.secret_references import reveal_words
from zrun.launch import command_record, runs
from zrun.launch.observer import has_only_launched, has_stepped
from zrun.launch.same_command import Command
from zrun.launch.signal_queue import SignalQueue
from zrun.launch.supervisor.process import become_subreaper, reap
from zrun.spec.job import JobSpec
from zrun.spec.launchers.translate import LAUNCHERS
from zrun.spec.secret_values import hide_secrets

_ENDING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
_POLL_S: Final = 0.05


def with_command(settings: JobSpec, words: list[str], name: str | None) -> JobSpec:
    """Return the job that has these settings, and runs the command once."""
    spec = hide_secrets(msgspec.structs.replace(settings, run=words, once_per_node=True), env.snapshot())
    return msgspec.structs.replace(spec, name=name or name_for(spec.run))


def run_launcher(spec: JobSpec, runs_dir: Path) -> int:
    """Run a command that only launches, on this terminal. Return its exit status, or zrun's if that ends it."""
    status = _host(spec, runs_dir)
    if status == -signal.SIGINT:
        die_of_interrupt()
    # As in a shell, death by signal N is status 128 + N.
    return status if status >= 0 else 128 - status


def pass_on_ignored_signals() -> None:
    """Have the job's ranks ignore what `nohup` or a script's `&` has this process ignore. The shim resets signals."""
    of_the_terminal = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT)
    if ignored := [str(int(number)) for number in of_the_terminal if signal.getsignal(number) is signal.SIG_IGN]:
        env.put(env.IGNORED_SIGNALS, " ".join(ignored))


def die_of_interrupt() -> None:
    """End as Ctrl-C ends a program. A shell takes an exit code, even 130, to mean that its loop should go on."""
    stdio.silence_broken()
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)


def _host(spec: JobSpec, runs_dir: Path) -> int:
    """Run the command as a child, and wait for it and its launches.

    Return the exit status, or the negated number of the signal by which the command is to be seen as ended.
    """
    with make_temporary_folder("zrun-command-") as path:
        folder = CommandFolder(Path(path))
        context = command_context(spec, runs_dir, env.snapshot())
        folder.create(replace(context, host_pid=os.getpid(), slurm_step=env.get("SLURM_STEP_ID")))
        become_subreaper()  # a launch may outlive its caller
        with SignalQueue({signal.SIGHUP, signal.SIGCHLD, *_ENDING_SIGNALS}) as signals:
            words = reveal_words(spec.run, env.snapshot())
            # The injected variables make each Python process below the command load zrun's hooks.
            child = _start(words, env.snapshot() | injection.variables(folder, env.snapshot()))
            status, ending_signal = _follow(child, folder, signals)
            # Under srun, another task's exit may bring a SIGTERM, which must not replace our exit code.
            signals.protect_exit_code(folder.ended())

        # `ended` has an exit code if a launch or a signal has asked to end the whole command early.
        if (end_code := folder.ended()) is not None:
            processes.end_command(ending_signal)
            # This stores the status in each launch's run directory, so that the next command knows whether to resume.
            processes.close_launches(folder, end_code)
            _explain_early_end(spec, folder, end_code, child.returncode)
            return -signal.SIGINT if end_code == Exit.INTERRUPTED else end_code

        if not folder.has_launched():
            console.say(f"zrun: warning: {processes.NO_LAUNCH}", "yellow")
        if status < 0:
            return status  # a signal has killed it; no status is stored, so the next command resumes
        processes.close_launches(folder, status)
        if status and folder.notes("trained"):  # the command has failed after a launch had finished and saved
            console.say(f"zrun: {processes.KEEP_FINISHED}")
        return status


def _explain_early_end(spec: JobSpec, folder: CommandFolder, end_code: int, child_status: int | None) -> None:
    remarks = []
    # A bare launcher has nothing left to run after its launch, but a shell script may.
    has_rest = Path(spec.run[0]).name not in LAUNCHERS
    if has_rest and child_status != 0:  # with 0, the script has run to its end, with a launch in the background
        remarks.append("the rest of the command was not run")
    if end_code == Exit.PREEMPTED and not _has_advised(folder):
        remarks.append("run the same command again to continue")
    if remarks:
        console.say(f"zrun: {'; '.join(remarks)}")


def _start(words: list[str], variables: dict[str, str]) -> "subprocess.Popen[bytes]":
    """Start the command as a shell would. Raises UsageError."""
    # zrun may have been called by its path, in a virtual environment that is not activated.
    if never_activated := [folder for folder in training_folders() if folder not in os.get_exec_path()]:
        variables["PATH"] = os.pathsep.join([*os.get_exec_path(), *never_activated])

    program = Path(words[0])
    # The command begins with an assignment, as in `A=1 torchrun train.py`.
    if "=" in words[0]:
        words = ["env", *words]
    elif program.is_file():
        with program.open("rb") as file:
            can_execute = os.access(program, os.X_OK) and file.read(4).startswith((b"#!", b"\x7fELF"))
        interpreter = [] if can_execute else ["bash"]
        path = str(program) if "/" in words[0] else f"./{program}"
        words = [*interpreter, path, *words[1:]]

    try:
        return subprocess.Popen(words, env=variables, close_fds=False)
    except OSError as error:
        raise UsageError(f"{words[0]} cannot be run: {error.strerror}") from None


def _has_advised(folder: CommandFolder) -> bool:
    """Whether a preempted launch has already said in its verdict how to resume it, which may need an option."""
    # Each of the `records` is the path of a file in one launch's run directory.
    return any(read_state(RunFolder(Path(record).parent)) == JobState.PREEMPTED for record in folder.notes("records"))


def _follow(child: "subprocess.Popen[bytes]", folder: CommandFolder, signals: SignalQueue) -> tuple[int, int]:
    """Wait until the command and its launches have ended, or the command is to be ended.

    Return its exit status, or 0 if it has none yet, and the signal to send to its remaining processes, or 0 for none.
    """
    # This warns of processes that seem to train without zrun watching them.
    escapes = processes.Escapes(
        lambda text: console.say(f"zrun: warning: {text}", "yellow"), folder.context().fields["secrets"]
    )
    first_signal: int | None = None
    while True:
        for number in signals.wait(_POLL_S):
            if number not in _ENDING_SIGNALS:
                continue
            first_signal = first_signal or number
            if folder.relay(number):
                continue  # the running launches have got the signal, so wait for them to stop

            # No launch is running, so end the command at once.
            folder.end(processes.status_after(number))
            if number == signal.SIGINT and _is_in_foreground():
                return 0, 0  # the terminal has sent Ctrl-C to the command too, and it must not arrive twice
            return 0, number

        # This collects the command's orphans too, and so has to fill in what `child.poll()` would.
        for pid, status in reap():
            if pid == child.pid:
                child.returncode = status
        escapes.look()

        if folder.running():  # a launch is still running
            continue
        if first_signal is not None:
            folder.end(processes.status_after(first_signal))  # even if the launch has just succeeded
        # A command that has exited may have left a launcher in the background, whose launch is yet to begin.
        if folder.ended() is not None or (child.returncode is not None and not processes.is_launching()):
            return child.returncode or 0, signal.SIGTERM


def _is_in_foreground() -> bool:
    """Whether Ctrl-C has reached the command's processes too."""
    with suppress(OSError), Path("/dev/tty").open("rb") as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def leave_resume_to_launches(command: Command) -> Command:
    """Decide whether `--resume` is meant for the command's own job, and return the command without it if not.

    In `zrun --resume python sweep.py`, the script may train by itself, or only start launches that are jobs of their
    own. In the second case its own job has nothing to resume, and only the launches act on the option.
    """
    spec = command.spec
    # `resume` is an id for `--resume=JOB`, empty for a bare `--resume`, and None without the option.
    if command.resume:
        # A launch's job is named after its command's job, with a suffix.
        name = read_spec(RunFolder(command.runs_dir / command.resume))["name"]
        is_for_launch = spec.may_launch and name.startswith(f"{spec.name}-")
    elif command.resume is not None and spec.once_per_node:
        earlier = runs.find_runs(command.runs_dir, spec.name)  # those of other nodes too
        # Its own job has something to resume if an earlier run has trained, or was started by this very command.
        is_for_launch = not any(has_stepped(folder) or command.has_launched(folder) for folder in earlier)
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
    command_record.withdraw(folder)
    shutil.rmtree(folder.root, ignore_errors=True)

    # A command that zrun has ended may report only "preempted". The job's code then has the exact reason.
    is_ended_by_zrun = code in (Exit.STOPPED, Exit.TIMED_OUT, Exit.INTERRUPTED) and command_status == str(
        int(Exit.PREEMPTED)
    )
    return code if is_ended_by_zrun or not command_status.isdecimal() else int(command_status)
