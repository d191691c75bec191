"""Gives the script of an srun task the signals that Slurm would have given it without zrun.

A *warning* is a signal such as SIGUSR1 that announces the time limit. A script may handle it to save and requeue
itself.

Depending on its configuration, Slurm signals every process of a step, or only each task's first one. That process is
now zrun, which must therefore pass the warning on. If the script has got it from Slurm too, it does not get it
again (watch/rank/held_warnings.py).
"""

import os
import signal
from contextlib import suppress
from itertools import takewhile

from zrun.core import env
from zrun.core.host import procfs
from zrun.decisions.views.schema import JobStatus
from zrun.launch import stop_requests


class TaskSignals:
    """Knows the script's process on one node from the job's last status, and what has become of its warnings."""

    def __init__(self, node: str) -> None:
        """`node` is empty if the job has only one."""
        self._node = node
        self._rank_pid = 0
        self._script_was_warned = False
        self._has_reported_no_handler = False

    def update(self, status: JobStatus) -> None:
        """Remember the pid of this node's first rank, or 0 if it has none yet."""
        nodes = [node for node in status["nodes"] if self._node in ("", node["node"])]
        self._rank_pid = next((rank["pid"] or 0 for node in nodes for rank in node["ranks"]), 0)

    def request_for(self, number: int) -> stop_requests.Request | None:
        """Return the request that passes a warning on, or None if the script has no handler for it."""
        script = self._find_script()
        # SigCgt, in /proc/PID/status, lists the signals for which a process has a handler.
        if script is None or not procfs.has_signal(script, "SigCgt", number):
            return None
        self._script_was_warned = True
        return stop_requests.passing_on(number)

    def describe_unhandled(self, number: int) -> str:
        """Return, once, what the user must know of a warning for which `request_for` has found no handler."""
        if self._script_was_warned or self._has_reported_no_handler:
            return ""
        self._has_reported_no_handler = True
        name = signal.Signals(number).name
        return f"the script has no handler for {name} at this moment, so it will not requeue the job itself"

    def pass_on_term(self) -> None:
        """Send SIGTERM to a script that has been warned.

        Such a script may wait for the SIGTERM that follows Slurm's warning. The agent will not send it, because the
        warning has made the job begin its stop already.
        """
        if self._script_was_warned and (script := self._find_script()) is not None:
            # Send it only once. zrun may get it twice: from Slurm, and from the command that has made this launch.
            self._script_was_warned = False
            with suppress(OSError):
                os.kill(script, signal.SIGTERM)

    def _find_script(self) -> int | None:
        """Return the pid of the script's topmost process. The rank may be a worker that the script has started."""
        lineage = [self._rank_pid, *procfs.ancestors(self._rank_pid)]
        # The script and its descendants have the variable TASK. zrun's agent and shim, further up, do not.
        script_pids = list(takewhile(lambda pid: env.TASK.encode() in procfs.environ(pid), lineage))
        return script_pids[-1] if script_pids else None
