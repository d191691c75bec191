"""Sends SIGKILL to a job's processes until none is left, or until the rest prove unkillable."""

import contextlib
import os
import time
from collections.abc import Callable, Iterable
from typing import Final

from zrun.agent.shim.child_watch import ChildWatch, kill
from zrun.agent.shim.process_finder import ProcessFinder
from zrun.core.host import procfs
from zrun.core.host.procfs import Proc

KILL_LIMIT_S: Final = 5.0
"""A process that survives SIGKILL for this long (state D) is reported as unkillable and retried later."""
DYING_S: Final = 60.0
"""The longer timeout for a killed process that is only waiting for CPU time."""
HURRY_S: Final = 0.2
"""After this long, killed low-priority processes get normal priority so that they can exit."""
_KILL_POLL_S: Final = 0.005


def kill_until_gone(
    finder: ProcessFinder, watch: ChildWatch, stuck: set[Proc], keep_alive: Callable[[], None]
) -> set[Proc]:
    """Return the survivors. The `stuck` processes have survived an earlier kill, and are not waited for again."""
    began = time.monotonic()
    watch.expect_none()  # stop looking out for new ranks
    while True:
        procs = finder.find_all()
        waited_s = time.monotonic() - began
        all_stuck = bool(procs) and procs <= stuck
        # `watch` is true while it has a process whose exit it has not reported yet.
        all_gone = not procs and not watch
        if all_stuck or all_gone or should_give_up(map(_state, procs), waited_s):
            watch.give_up(procs)
            return procs

        for group in finder.cgroups:
            group.kill()
        kill(procs)
        if waited_s >= HURRY_S:
            _raise_priority(procs)

        time.sleep(_KILL_POLL_S)
        # Stand in for the shim's main loop: note the time, and reap and report the processes that have exited.
        watch.woken_unix = time.time()
        watch.poll_processes(watch.all_pidfds())
        keep_alive()


def should_give_up(states: Iterable[str], waited_s: float) -> bool:
    """Whether to give up on processes that are in these states `waited_s` after SIGKILL."""
    # A process in state R is runnable, and only needs CPU time to die.
    return waited_s >= KILL_LIMIT_S and ("R" not in states or waited_s >= DYING_S)


def _state(proc: Proc) -> str:
    """Return the letter of the process's state in /proc, or X (dead) if it has gone."""
    stat = procfs.read_stat(proc.pid)
    return stat.state if stat is not None else "X"


def _raise_priority(procs: Iterable[Proc]) -> None:
    for proc in procs:
        with contextlib.suppress(OSError):  # already exited, or not permitted
            os.setpriority(os.PRIO_PROCESS, proc.pid, 0)
