"""Waits for a program that the rank runs as its child, where its script has asked for an `exec`.

With zrun in front of a command, that command runs as a rank, and zrun takes over each *launch*, such as a torchrun,
that it makes. The rank must outlive those launches, so it cannot let an `exec` replace it. It starts the program as a
child instead, passes signals on, and ends as the program does.

The CommandFolder is shared by all of the command's processes. It lists the launches, and holds any request to end the
whole command, as after a preemption.
"""

import os
import signal
import subprocess
import time
from contextlib import suppress
from typing import Final, NoReturn

from zrun.core.command import processes
from zrun.core.ipc.command_folder import CommandFolder
from zrun.core.ipc.events import has_spawned_group
from zrun.core.ipc.heartbeat import Flag
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.script_handlers import has_agent_ordered_exit
from zrun.worker.command.signal_handlers import handling_signals

_POLL_S: Final = 0.05


class ChildProgram:
    def __init__(self, rank: RankContext, folder: CommandFolder, process: "subprocess.Popen[bytes]") -> None:
        self._rank = rank
        self._folder = folder
        self._process = process
        self._is_interrupted = False
        """A signal such as Ctrl-C has arrived, which explains why the program may have launched nothing."""

    def wait_and_exit(self, *, should_launch: bool) -> NoReturn:
        """Wait until the program exits or the command is asked to end, and then exit.

        With `should_launch`, the program is expected to start a training, and the user is warned if zrun saw none.
        """
        with handling_signals(self._pass_on):
            while self._process.poll() is None and self._folder.requested_exit_status() is None:
                time.sleep(_POLL_S)

        if not has_spawned_group():
            # None of the program's processes has become a rank, so tell the agent that this rank saw none of its work.
            self._rank.raise_flag(Flag.UNWATCHED)
        if should_launch and not (self._folder.has_launched() or self._is_interrupted or has_spawned_group()):
            self._rank.warn(processes.NO_LAUNCH)

        # The return code is -N if signal N has killed the program. It is None if a request to end cut the wait short.
        status = self._process.returncode or 0
        # Without any launch, die of the same signal, as after a real exec. Otherwise exit with 128 + N, like a shell.
        if status < 0 and not self._folder.has_launched():
            with suppress(OSError):  # SIGKILL has no handler
                signal.signal(-status, signal.SIG_DFL)
            os.kill(os.getpid(), -status)
        raise SystemExit(status if status >= 0 else 128 - status)

    def _pass_on(self, number: int) -> None:
        """Handle a signal that this rank has received."""
        # SIGTERM does not silence the warning that nothing was launched. zrun will advise running the command again,
        # and the user must know that it would start over.
        if number != signal.SIGTERM:
            self._is_interrupted = True

        if self._folder.relay_signal(number):
            return  # a running launch has taken it
        if number == signal.SIGTERM and not has_agent_ordered_exit(self._rank):
            # This is a scheduler's notice of preemption. The agent arranges the stop, and then sends its own SIGTERM.
            return
        if self._folder.has_launched():
            # The earlier launches are over. End the whole command, so that it starts no further one.
            self._folder.request_exit(processes.status_after(number))
        else:
            self._process.send_signal(number)
