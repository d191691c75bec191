"""Gives the script of an srun task the signals that Slurm would have given it without zrun.

Depending on its configuration, Slurm signals every process of a step, or only each task's first one, which is now zrun.
A script that has got a warning directly does not get it again (watch/rank/held_warnings.py).

A *warning* is a signal such as SIGUSR1 that announces the time limit. A script may handle it to save and requeue
itself.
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
        self._has_warned = False
        self._is_unhandled = False

    def update(self, status: JobStatus) -> None:
        nodes = [node for node in status["nodes"] if self._node in ("", node["node"])]
        self._rank_pid = next((rank["pid"] or 0 for node in nodes for rank in node["ranks"]), 0)

    def request_for(self, number: int) -> stop_requests.Request | None:
        """Return the request that passes a warning on, or None if the script has no handler for it."""
        script = self._find_script()
        if script is None or not procfs.has_signal(script, "SigCgt", number):
            return None
        self._has_warned = True
        return stop_requests.passing_on(number)

    def describe_unhandled(self, number: int) -> str:
        """Return, once, what the user must know of a warning for which `request_for` has found no handler."""
        if self._has_warned or self._is_unhandled:
            return ""
        self._is_unhandled = True
        name = signal.Signals(number).name
        return f"the script has no handler for {name} at this moment, so it will not requeue the job itself"

    def pass_on_term(self) -> None:
        """Send SIGTERM to a script that has been warned.

        After a warning, the job is stopping already, so its agent sends no SIGTERM. A script may wait for that.
        """
        if self._has_warned and (script := self._find_script()) is not None:
            self._has_warned = False  # SIGTERM comes both from Slurm and from the command above a launch
            with suppress(OSError):
                os.kill(script, signal.SIGTERM)

    def _find_script(self) -> int | None:
        """Return the pid of the script's topmost process. The rank may be a worker that the script has started."""
        lineage = [self._rank_pid, *procfs.ancestors(self._rank_pid)]
        script_pids = list(takewhile(lambda pid: env.TASK.encode() in procfs.environ(pid), lineage))
        return script_pids[-1] if script_pids else None
