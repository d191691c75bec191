"""The agent's end of a head start: torchrun imports torch while the agent and the coordinator are still starting.

torchrun must be the shim's child, but a shim needs an order. So before its own imports, the agent starts a forerunner,
which starts torchrun (core/import_ahead.py) with a predicted environment. When the agent needs a shim, the forerunner
executes it and so keeps that child. The shim then uses it or kills it (waiting.py). If anything fails on the way, the
shim and torchrun start in the ordinary way.
"""

import contextlib
import json
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from zrun.core.ids import new_incarnation_id

KEPT_S: Final = 600.0
"""A node that has needed no shim for this long, such as a spare, gets torchrun's memory back."""


class HeadStart:
    """A forerunner for the job in `run_dir`, or else that of the node's command. Raises OSError.

    `boot` is the id that the agent must take, because torchrun is marked with it.
    """

    def __init__(self, run_dir: Path | None) -> None:
        self.boot = new_incarnation_id()
        self._line, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._line.setblocking(False)
        program = [sys.executable, "-P", "-m", "zrun.agent.head_start.forerunner"]
        with theirs:
            self._process: subprocess.Popen[bytes] | None = subprocess.Popen(
                [*program, str(theirs.fileno()), self.boot, str(run_dir.absolute() if run_dir else "")],
                pass_fds=(theirs.fileno(),),
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )

    def become_shim(self, argv: Sequence[str], control: int, beats: int, log: int) -> "subprocess.Popen[bytes] | None":
        """Have the forerunner execute `argv`, and return it. None if it has exited, is late or was used before."""
        process = None
        with contextlib.suppress(OSError):
            if self._line.recv(64):  # it has started torchrun, and no longer depends on shared storage
                socket.send_fds(self._line, [json.dumps(argv).encode()], [control, beats, log])
                process, self._process = self._process, None
        self.close(wait_s=0.0)
        return process

    def close(self, wait_s: float = 1.0) -> None:
        """Make an unused forerunner kill torchrun and exit."""
        self._line.close()
        if self._process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(wait_s)
