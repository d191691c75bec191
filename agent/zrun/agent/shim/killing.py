"""Sends SIGKILL to a job's processes until none is left, or until the rest prove unkillable.

A killed process may take long to exit, because the GPU's driver unpins its host memory page by page: 26 s for 243 GB in
https://github.com/sgl-project/sglang/pull/32829. It holds its GPU until then, so the kill is not complete before.
That wait does not count against `placement.wait`, and the job keeps its size.
"""

import contextlib
import os
import time
from collections.abc import Callable, Iterable
from typing import Final

from zrun.agent.shim.child_watch import ChildWatch, kill
from zrun.agent.shim.process_finder import ProcessFinder
from zrun.agent.shim.strays import Strays
from zrun.core.host import procfs
from zrun.core.host.procfs import Proc

KILL_LIMIT_S: Final = 5.0
"""If none of the survivors has been exiting for this long, they are reported as unkillable and retried later."""
EXIT_LIMIT_S: Final = 300.0
"""The longest wait for processes that are exiting."""
HURRY_S: Final = 0.2
"""After this long, killed low-priority processes get normal priority so that they can exit."""
_KILL_POLL_S: Final = 0.005
_SLOW_AFTER_S: Final = 1.0
_SLOW_POLL_S: Final = 0.1


def kill_until_gone(
    finder: ProcessFinder, watch: ChildWatch, stuck: set[Proc], keep_alive: Callable[[], None], strays: Strays | None
) -> set[Proc]:
    """Return the survivors. The `stuck` processes have survived an earlier kill, and are not waited for again.

    The `strays` are left alone, and do not count as survivors.
    """
    began = time.monotonic()
    exiting_seen_at = began
    watch.expect_none()  # stop looking out for new ranks
    while True:
        procs = {proc for proc in finder.find_all() if strays is None or proc not in strays}
        now = time.monotonic()
        waited_s = now - began
        is_slow = waited_s >= _SLOW_AFTER_S
        if is_slow and any(map(_is_exiting, procs - stuck)):
            exiting_seen_at = now
        all_stuck = bool(procs) and procs <= stuck
        all_gone = not procs and not watch.awaits_exit(finder.spared)
        if all_stuck or all_gone or should_give_up(waited_s, now - exiting_seen_at):
            watch.give_up(procs)
            return procs

        if strays is None:
            for group in finder.cgroups:
                group.kill()
        kill(procs)
        if waited_s >= HURRY_S:
            _raise_priority(procs)

        time.sleep(_SLOW_POLL_S if is_slow else _KILL_POLL_S)
        # Stand in for the shim's main loop: note the time, and reap and report the processes that have exited.
        watch.woken_unix = time.time()
        watch.poll_processes(watch.all_pidfds())
        keep_alive()


def should_give_up(waited_s: float, blocked_s: float) -> bool:
    """Whether to give up `waited_s` after SIGKILL, if no process has been exiting in the last `blocked_s`."""
    return blocked_s >= KILL_LIMIT_S or waited_s >= EXIT_LIMIT_S


def _is_exiting(proc: Proc) -> bool:
    """Whether any thread of a killed process is in its exit, or is runnable and so on its way there.

    The last thread releases the memory and the devices. The main thread is often a zombie by then.
    """
    return any(thread.is_exiting or thread.state == "R" for thread in procfs.read_threads(proc.pid))


def _raise_priority(procs: Iterable[Proc]) -> None:
    for proc in procs:
        with contextlib.suppress(OSError):  # already exited, or not permitted
            os.setpriority(os.PRIO_PROCESS, proc.pid, 0)
