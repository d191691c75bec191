"""The process that starts torchrun ahead of its order, and later becomes the job's shim. See handle.py.

Run as `python -m zrun.agent.head_start.forerunner SOCKET BOOT RUN_DIR`. It exits at once if the job allows no head
start, and kills torchrun if the socket closes. Standard library only, and little of it: torchrun waits for the imports.
"""

import contextlib
import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

from zrun.agent.head_start.variables import TORCHRUN, predict_environment
from zrun.core import env
from zrun.core.host import syscalls
from zrun.core.shadows import find_shadows

_PR_SET_CHILD_SUBREAPER: Final = 36
_WARNINGS: Final = (signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGQUIT)


def _read_job(embedded: str) -> tuple[Path, dict[str, Any]]:
    """Return the job's run directory, and its spec on this node; see node_command.py. Raises OSError or ValueError."""
    own: dict[str, Any] = {"run_dir": embedded, "spec": {}}
    if folder := env.get(env.NODE_COMMAND):
        own = json.loads(Path(folder, "command.json").read_bytes())
    run_dir = Path(own["run_dir"])
    return run_dir, json.loads((run_dir / "spec.json").read_bytes()) | own["spec"]


def _allows_head_start(spec: dict[str, Any]) -> bool:
    """Setup may replace torch, and another interpreter may be a script that changes the environment."""
    return not (spec["setup"] or spec["python"] or spec["logs"]["line_buffered"] or find_shadows(spec["workdir"]))


def _start_torchrun(spec: dict[str, Any], marks: dict[str, str], line: socket.socket) -> "subprocess.Popen[bytes]":
    """Start it like the shim would: in its own session, with SIGTERM blocked and the other signals at their default."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    with os.fdopen(syscalls.anonymous_file("zrun-torchrun"), "wb") as output:
        torchrun = subprocess.Popen(
            [sys.executable, "-P", "-m", "zrun.core.import_ahead", str(line.fileno()), TORCHRUN],
            env=predict_environment(spec, env.snapshot()) | marks,
            cwd=spec["workdir"],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            pass_fds=(line.fileno(),),
            start_new_session=True,
        )
    signal.pthread_sigmask(signal.SIG_SETMASK, before)
    return torchrun


def _become_shim(agent: socket.socket, torchrun: int, line: socket.socket, cwd: str) -> None:
    """Wait for the shim's command line and descriptors. Returns only if the agent needs no shim from this process."""
    agent.sendall(b"started")
    text, descriptors, _, _ = socket.recv_fds(agent, 1 << 16, 3)
    if not descriptors:
        return
    control, beats, log = descriptors
    for number in (1, 2):
        os.dup2(log, number)
    os.close(log)
    line.set_inheritable(True)
    argv = [*json.loads(text), "--control", str(control), "--beats", str(beats)]
    os.execv(argv[0], [*argv, "--head-start", json.dumps([torchrun, line.fileno(), cwd])])  # noqa: S606


def main() -> None:
    agent, boot = socket.socket(fileno=int(sys.argv[1])), sys.argv[2]
    agent.set_inheritable(False)
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    for number in _WARNINGS:
        signal.signal(number, lambda *_: None)
    with contextlib.suppress(OSError, ValueError, KeyError):  # the ordinary start reports what is wrong with the job
        run_dir, spec = _read_job(sys.argv[3])
        if not _allows_head_start(spec):
            return
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            marks = {env.JOB: run_dir.name, env.RUN_DIR: str(run_dir), env.MARK: f"{run_dir.name}/0/{boot}"}
            torchrun = _start_torchrun(spec, marks, theirs)
        try:
            _become_shim(agent, torchrun.pid, ours, spec["workdir"])
        finally:
            os.killpg(torchrun.pid, signal.SIGKILL)
            torchrun.wait()


if __name__ == "__main__":
    main()
