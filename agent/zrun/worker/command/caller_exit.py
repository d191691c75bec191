"""Keeps a launcher's stand-in from returning once the whole command must end, as after a preemption.

Take `zrun bash train.sh`, whose script calls torchrun and then evaluates the model. If torchrun returned, bash would
begin the evaluation. So the stand-in waits until its *caller*, bash, has been ended by the *host*, which is zrun's
process that runs the command.
"""

import os
import signal
import time
from typing import Final, NoReturn

from zrun.core.host.procfs import ancestors
from zrun.core.ipc.command_folder import CommandContext, CommandFolder
from zrun.worker.command.signal_handlers import handling_signals

_POLL_S: Final = 0.02
_CALLER_ENDS_S: Final = 10.0


def exit_after_caller(folder: CommandFolder) -> NoReturn:
    """Exit with the command's status, once the host has ended the caller."""
    context = folder.context()
    caller_pid = os.getppid()
    # In `zrun torchrun ...`, this process is the whole command, and the host is its parent. If the command runs as a
    # job's rank (`context.job`), the host runs it in its own process instead.
    is_the_command = context.host_pid == (os.getpid() if context.job else caller_pid)

    received_signals: list[int] = []
    with handling_signals(received_signals.append):
        if is_the_command:
            pass  # there is no caller
        elif caller_pid == context.host_pid:
            _await_hosts_script(context, received_signals)
        else:
            _await_or_kill_caller(folder, caller_pid, context.host_pid)
    raise SystemExit(folder.requested_exit_status())


def _await_hosts_script(context: CommandContext, received_signals: list[int]) -> None:
    """Wait for a caller that is a Python script in the host's own process, until it has exited or is unwinding."""
    while _both_live(caller_pid=context.host_pid, host_pid=context.host_pid):
        # The host signals this process once the script unwinds. But if several ranks of a node run the command, all
        # except the first are spare copies, whose host exits without unwinding.
        if received_signals and not context.is_spare_copy:
            return
        time.sleep(_POLL_S)


def _await_or_kill_caller(folder: CommandFolder, caller_pid: int, host_pid: int) -> None:
    """Wait for the caller to exit. Kill it if it still lives _CALLER_ENDS_S after the last launch has ended."""
    deadline = time.monotonic() + _CALLER_ENDS_S
    while _both_live(caller_pid, host_pid):
        if folder.running_takeovers():
            deadline = time.monotonic() + _CALLER_ENDS_S
        elif time.monotonic() >= deadline:
            os.kill(caller_pid, signal.SIGKILL)  # it has a handler that does not exit
            return
        time.sleep(_POLL_S)


def _both_live(caller_pid: int, host_pid: int) -> bool:
    # When the caller dies, this process gets another parent.
    return caller_pid == os.getppid() and host_pid in ancestors(os.getpid())
