"""Replaces a supervisor that has died. Its coordinator and its agent both watch it, so one survivor suffices."""

import os
import resource
import signal
import subprocess
import threading
import time
from contextlib import suppress
from typing import Final

from zrun.client.lookup import is_supervised
from zrun.client.stored import read_supervisor
from zrun.core import env
from zrun.core.host.procfs import Proc, is_alive
from zrun.core.interpreters import own_command
from zrun.core.run_dir import RunFolder
from zrun.launch.supervisor import crash_loop
from zrun.launch.supervisor.files import living_children
from zrun.launch.supervisor.main import REPLACES
from zrun.launch.supervisor.process import open_log
from zrun.launch.supervisor.supervision import NEVER_CAME_UP
from zrun.launch.supervisor.waking import Waker

POLL_S: Final = 0.5
PAUSE_S: Final = 2.0
"""The wait before a replacement. A user who kills the job's processes one by one has this long to kill the rest."""
_MAX_FAILED_STARTS: Final = NEVER_CAME_UP
"""How many replacements in a row may die early. A supervisor has the same limit for its own children."""
_LISTED_WITHIN_LOOKS: Final = 5
_LISTING_POLL_S: Final = 2.0


class SupervisorWatch:
    """A thread that waits for the supervisor's end, and then starts another with the launch's environment.

    While the supervisor lives, only /proc is read. If both children start one, the supervisor's lock decides. Create
    the watch before the process changes its variables or limits, which the ranks would inherit.
    """

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._environment = env.snapshot()
        self._open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._started: list[subprocess.Popen[bytes]] = []
        self._tries = 0
        """How many replacements this process has started since a supervisor last lived for `crash_loop.STABLE_S`."""

    def start(self) -> None:
        threading.Thread(target=self._run, name="supervisor-watch", daemon=True).start()

    def _run(self) -> None:
        for _ in range(_LISTED_WITHIN_LOOKS):  # a supervisor lists a child just after its start
            if self._is_listed():
                break
            time.sleep(_LISTING_POLL_S)
        else:
            return  # this process is no supervisor's child: it was started by hand, through srun or over ssh

        while True:
            self._wait_for_end()
            # Once several replacements in a row have died early, wait much longer before the next.
            time.sleep(PAUSE_S if self._tries < _MAX_FAILED_STARTS else crash_loop.STABLE_S)
            self._started = [process for process in self._started if process.poll() is None]
            has_given_up = bool(read_supervisor(self._folder)["failed"])
            # Do nothing if the supervisor has ended on purpose, or if a replacement is starting or holds the lock.
            if has_given_up or self._started or is_supervised(self._folder):
                continue
            if self._is_listed():  # a later supervisor may have replaced this process with another child
                self._replace()

    def _is_listed(self) -> bool:
        """Whether the supervisor's state file names this process as one of its children."""
        return any(child.pid == os.getpid() for child in living_children(self._folder).values())

    def _wait_for_end(self) -> None:
        state = read_supervisor(self._folder)
        supervisor = Proc(state["pid"], state["started"])
        waker = Waker()  # continues a supervisor that a stray SIGSTOP has stopped
        since = time.monotonic()
        while is_alive(supervisor):
            waker.look([supervisor], time.monotonic())
            time.sleep(POLL_S)
        if time.monotonic() - since >= crash_loop.STABLE_S:
            self._tries = 0

    def _replace(self) -> None:
        """Start a supervisor. If too many have died early, and only the coordinator is left, end that instead."""
        if self._tries >= _MAX_FAILED_STARTS and list(living_children(self._folder)) == ["coordinator"]:
            # As the only living child, this process is that coordinator. No agent will come, so it stops, and the
            # user's command then says how to resume.
            os.kill(os.getpid(), signal.SIGINT)
            return

        self._tries += 1
        with suppress(OSError), open_log(self._folder.supervisor_log) as log:  # the next round tries again
            # The "0" is the coordinator's port. A replacement reads the real one from the published address.
            process = subprocess.Popen(
                [*own_command("zrun.launch.supervisor.main"), str(self._folder.root), "0", REPLACES],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._folder.root,
                env=self._environment,
                start_new_session=True,
            )
            self._started.append(process)
            resource.prlimit(process.pid, resource.RLIMIT_NOFILE, self._open_files)
