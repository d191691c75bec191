"""Waits for a program that the rank runs as its child, where its script has asked for an `exec`.

The rank must outlive the launches below it, so it cannot be replaced. To look as if it were, it passes signals on, and
ends as the program does. The CommandFolder lists those launches, and says when the whole command must end.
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
from zrun.watch.rank.sigterm import end_ordered
from zrun.worker.command import stand_in

_POLL_S: Final = 0.05


class ChildProgram:
    def __init__(self, rank: RankContext, folder: CommandFolder, process: "subprocess.Popen[bytes]") -> None:
        self._rank = rank
        self._folder = folder
        self._process = process
        self._is_interrupted = False

    def wait_and_exit(self, *, should_launch: bool) -> NoReturn:
        """Wait for the program. Warn if it `should_launch`, but zrun has seen no training."""
        with stand_in.handling_signals(self._pass_on):
            while self._process.poll() is None and self._folder.ended() is None:
                time.sleep(_POLL_S)

        if not has_spawned_group():  # none of its processes has become a rank
            self._rank.raise_flag(Flag.UNWATCHED)
        if should_launch and not (self._folder.has_launched() or self._is_interrupted or has_spawned_group()):
            self._rank.warn(processes.NO_LAUNCH)

        status = self._process.returncode or 0
        # A signal has killed the program, so die of the same signal.
        if status < 0 and not self._folder.has_launched():
            with suppress(OSError):  # SIGKILL has no handler
                signal.signal(-status, signal.SIG_DFL)
            os.kill(os.getpid(), -status)
        raise SystemExit(status if status >= 0 else 128 - status)

    def _pass_on(self, number: int) -> None:
        # After SIGTERM, zrun advises running the command again. The user must still be warned that it would start over.
        if number != signal.SIGTERM:
            self._is_interrupted = True

        if self._folder.relay(number):
            return  # a running launch has taken it
        if number == signal.SIGTERM and not end_ordered(self._rank):
            return  # it is a scheduler's, which the agent follows with its own
        if self._folder.has_launched():
            self._folder.end(processes.status_after(number))
        else:
            self._process.send_signal(number)
