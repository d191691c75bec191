"""The command's side of the console process: reads torchrun's logging options, and starts and ends the process.

The console process (launch/streams/console_process.py) copies the ranks' streams to the terminal and to files, as
torchrun would.
"""

import contextlib
import json
import math
import os
import secrets
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

from zrun.cli.output import console
from zrun.core import env
from zrun.core.errors import Exit, UsageError
from zrun.core.host.private_files import identify_file
from zrun.core.host.procfs import PROC, Proc, read_start_time
from zrun.core.interpreters import own_command
from zrun.core.ipc.console import STDERR, STDOUT, address
from zrun.core.strings.commands import quote_command
from zrun.launch.signal_queue import SignalQueue
from zrun.launch.streams.layout import NAMES, PREFIX_VARIABLE, Layout, parse_selection
from zrun.launch.supervisor.waking import Waker
from zrun.spec.syntax.problem import Wrong, quoted

_LAST_WRITES_S: Final = 2.0
"""How long the console process may go on writing after a signal has interrupted the wait for it.

Killing it at once could lose output, and so turn a job that has just succeeded into a failure.
"""
_kept: Final[list["Passthrough"]] = []


def read_layout(options: Mapping[str, str], ranks: int, shown: frozenset[int]) -> Layout:
    """Return where torchrun's options send each local rank's output. Raises Wrong for an invalid option.

    `shown` has the ranks of --local-ranks-filter, and is empty to show all. The layout's `log_dir` is --log-dir itself,
    until `create_log_dir` replaces it with this run's directory.
    """
    masks = []
    for name in ("redirects", "tee"):
        try:
            masks.append(parse_selection(options.get(name, "0"), ranks))
        except ValueError:
            hint = "give 0 (none), 1 (stdout), 2 (stderr) or 3 (both), or one per local rank, as in 0:1,1:3"
            raise Wrong(f"--{name} is {quoted(options[name])}", hint) from None
    if (log_dir := options.get("log-dir", "")) == os.devnull:  # torchrun then ignores the other options
        return Layout([0] * ranks, [0] * ranks, [True] * ranks)

    filters = {name: options.get(f"duplicate-{name}-filters", "") for name in NAMES.values()}
    redirects, tee = masks
    return Layout(
        redirects=redirects,
        tee=tee,
        shown=[not shown or rank in shown for rank in range(ranks)],
        log_dir=log_dir,
        role=options.get("role", "default"),
        prefix=options.get("log-line-prefix-template") or env.get(PREFIX_VARIABLE),
        filters={name: _split_filters(text) for name, text in filters.items() if text},
        hostname=socket.gethostname(),
    )


def _split_filters(text: str) -> list[str]:
    """Split at commas. Two commas stand for a literal one, so "a,,b,c" becomes ["a,b", "c"]."""
    # A NUL, which no argument can contain, holds the place of each literal comma during the split.
    return [part.replace("\0", ",") for part in text.replace(",,", "\0").split(",") if part]


def create_log_dir(layout: Layout, run_id: str) -> Layout:
    """Create this run's directory below --log-dir, or below a temporary one if files are needed without it.

    Raises UsageError.
    """
    if not (layout.log_dir or any(layout.redirects) or any(layout.tee)):
        return layout
    try:
        root = Path(layout.log_dir or tempfile.mkdtemp(prefix="torchelastic_")).absolute()
        root.mkdir(parents=True, exist_ok=True)
        return replace(layout, log_dir=tempfile.mkdtemp(prefix=f"{run_id.replace(os.sep, '_')}_", dir=root))
    except OSError as error:
        raise UsageError(f"--log-dir {layout.log_dir}: {error.strerror}", "name a writable directory") from None


def _find_stdout_file() -> str | None:
    """Return the regular file that gets this command's stdout. One that gets its stderr too is a log."""
    if identify_file(STDOUT) == identify_file(STDERR):
        return None
    with contextlib.suppress(OSError):
        if stat.S_ISREG(os.fstat(STDOUT).st_mode):
            return str((PROC / f"self/fd/{STDOUT}").readlink())
    return None


class Passthrough:
    """A running console process. Programs started after it inherit the variables through which the shim finds it.

    zrun's messages go through the process too, so that they keep their place among the ranks' output. If it dies, the
    job continues and messages are printed directly.
    """

    def __init__(self, layout: Layout) -> None:
        # The process gets two sockets. Our requests arrive on `child_end`, and the shim connects to `listener`.
        name = f"zrun-console-{secrets.token_hex(8)}"
        self._control, child_end = socket.socketpair()
        self._attached = False
        self._job = ""
        with child_end, socket.socket(socket.AF_UNIX) as listener:
            listener.bind(address(name))
            listener.listen()
            descriptors = (listener.fileno(), child_end.fileno())
            program = own_command("zrun.launch.streams.console_process")
            self._process = subprocess.Popen(
                [*program, *map(str, descriptors), json.dumps(asdict(layout))],
                pass_fds=descriptors,
                start_new_session=True,
            )

        self._identity = Proc(self._process.pid, read_start_time(self._process.pid))
        self._waker = Waker()
        env.put(env.CONSOLE, name)
        env.set_or_unset({env.LOG_DIR: layout.log_dir or None, env.STDOUT_FILE: _find_stdout_file()})

    @classmethod
    def start(cls, layout: Layout) -> "Passthrough":
        """Start a console process, unless one was kept."""
        return _kept.pop() if _kept else cls(layout)

    def keep_for_next_job(self) -> None:
        """Have this command's next job use the process too. That job takes over a shim which is connected to it."""
        _kept.append(self)

    @property
    def attached(self) -> bool:
        """Whether a shim has connected the ranks' streams, which the console process announces with one byte.

        This stays false if the agent was started by an earlier command, and so has not inherited our variables.
        """
        if not self._attached:
            with contextlib.suppress(OSError):
                self._attached = bool(self._control.recv(1, socket.MSG_DONTWAIT))
        return self._attached

    def serve_job(self, job: str, pid: int) -> None:
        """Name the job for messages. If this command exits early, keep the console process while `pid` lives."""
        self._job = job
        self._send({"job": pid, "job_id": job})

    def keep_awake(self, now: float) -> None:
        """Continue the process if it has long been suspended, since the ranks and this command wait for it."""
        self._waker.look([self._identity], now)

    def say(self, text: str, style: str | None = None) -> None:
        if not self._send({"say": console.paint(text, style, sys.stderr) if style else text}):
            console.say(text, style)

    def finish(self, code: int, signals: SignalQueue) -> int:
        """Wait until all output is written, and return the job's exit `code`.

        SIGINT or SIGTERM cuts the wait short. If output was lost, a success becomes OWN_FAILURE.
        """
        self._send({"end": True})
        kill_at = math.inf
        while self._process.poll() is None:
            self.keep_awake(time.monotonic())
            if {signal.SIGINT, signal.SIGTERM}.intersection(signals.wait(0.01)):
                kill_at = min(kill_at, time.monotonic() + _LAST_WRITES_S)
            if time.monotonic() >= kill_at:
                self._process.kill()

        self._control.close()
        # When it ends by itself, the process exits with 0, or with 1 if it has lost output.
        if self._process.returncode not in (0, 1):
            remedy = f"see {quote_command('logs', self._job)}"
            console.say(f"zrun: output may be missing here, because the console process was killed; {remedy}")
        return Exit.OWN_FAILURE if self._process.returncode and code == Exit.DONE else code

    def _send(self, request: dict[str, Any]) -> bool:
        try:
            self._control.sendall(json.dumps(request).encode() + b"\n")
        except OSError:
            return False
        return True
