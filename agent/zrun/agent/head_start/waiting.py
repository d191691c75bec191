"""The shim's end of a head start: the torchrun that it inherited from the forerunner. Standard library only."""

import contextlib
import json
import os
import signal
import socket
import sys
from typing import Final

from zrun.agent.head_start.variables import TORCHRUN, changed_at_import
from zrun.agent.host import procfs
from zrun.agent.shim.messages import Command
from zrun.core.host import syscalls
from zrun.core.import_ahead import READY, Order

_LONGEST_ERROR: Final = 1 << 14


class WaitingTorchrun:
    """A child that imports torch and then waits for its order.

    `line` becomes readable when it is ready or has died. It gets an order only after that, so that a failed import
    is repeated and reported by an ordinary start.
    """

    def __init__(self, pid: int, line: int, cwd: str) -> None:
        self.pid, self._cwd = pid, cwd
        found = procfs.stat(pid)
        self._proc = procfs.Proc(pid, found.started if found else 0)
        self._first_env = {os.fsdecode(name): os.fsdecode(value) for name, value in procfs.environ(pid).items()}
        self.line = socket.socket(fileno=line)
        self.line.set_inheritable(False)
        self.line.setblocking(False)

    def find_mismatch(self, command: Command) -> str:
        """Return why this process cannot stand in for the command, or nothing."""
        if command["argv"][:3] != [sys.executable, "-m", TORCHRUN] or command["cwd"] != self._cwd:
            return "the command or its directory has changed"
        if not procfs.is_alive(self._proc):
            return "it has exited"
        names = changed_at_import(self._first_env, command["env"])
        return f"the environment differs in {', '.join(names)}" if names else ""

    def start(self, command: Command, stdin: int) -> bool:
        """Send the order, once `line` is readable. Return False if the process has died. See `Spawned` for `stdin`."""
        order = Order(**command, first_env=self._first_env)
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            if self.line.recv(len(READY)) == READY:
                file = stack.enter_context(os.fdopen(syscalls.anonymous_file("zrun-order"), "w+b"))
                file.write(json.dumps(order).encode())
                file.seek(0)
                if stdin < 0:
                    stack.callback(os.close, stdin := os.open(os.devnull, os.O_RDWR))
                socket.send_fds(self.line, [b"."], [file.fileno(), stdin])
                return True
        return False

    def kill(self) -> None:
        procfs.send(self._proc, signal.SIGKILL)
        self.line.close()

    def close(self) -> OSError | None:
        """Return the error that has kept it from carrying out its order, if any."""
        with self.line:
            try:
                text = self.line.recv(_LONGEST_ERROR)
            except OSError:
                return None
        return OSError(*json.loads(text)) if text else None
