"""A minimal init for running zrun as process 1: forwards signals, reaps orphans and exits last.

The kernel drops signals that process 1 does not handle, reparents orphans to it, and kills the container when it exits.
The command therefore runs in a child with normal semantics, and process 1 waits for any supervisor, agent or shim that
the command leaves behind.
"""

import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from zrun.core import env
from zrun.core.host.procfs import read_proc

FORWARDED_SIGNALS: Final = frozenset(
    {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCONT}
)
_SI_KERNEL: Final = 128
"""The `si_code` of a signal that the kernel has sent, such as a terminal's Ctrl-C."""
_POLL_S: Final = 0.5


def guard(work: Callable[[], int]) -> int:
    """Run `work`, in a child if we are process 1, and return its exit code."""
    if os.getpid() != 1:
        return work()
    if not proc_is_ours():
        print(
            "zrun: /proc belongs to another PID namespace; mount it for this container\n  use unshare -pf "
            "--mount-proc (Docker and Kubernetes do this automatically)",
            file=sys.stderr,
        )
        return 1

    # Block the signals before the fork, so that none is lost until `_run_init` waits for them.
    old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {*FORWARDED_SIGNALS, signal.SIGCHLD})
    child = os.fork()
    if child:
        return _run_init(child)
    signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
    return work()


def parent_is_init() -> bool:
    """Whether our parent is zrun running as process 1, in which case detaching is impossible."""
    # The fork in `guard` gives both processes one command line. An empty one means that it could not be read.
    return os.getppid() == 1 and read_proc(1, "cmdline") == read_proc(os.getpid(), "cmdline") != b""


def proc_is_ours() -> bool:
    """Whether /proc belongs to this PID namespace, which all process inspection requires."""
    try:
        return Path("/proc/self").readlink() == Path(str(os.getpid()))
    except OSError:
        return False


def _run_init(child: int) -> int:
    from zrun.core.host.syscalls import send
    from zrun.launch.supervisor.process import reap_children  # imported lazily to keep startup fast

    exit_code: int | None = None
    while True:
        for pid, status in reap_children():
            if pid == child:
                exit_code = status if status >= 0 else 128 - status
        remaining = [child] if exit_code is None else _zrun_orphans()
        if exit_code is not None and not remaining:
            if exit_code == 0:
                _warn_of_strays()
            return exit_code

        received = signal.sigtimedwait({*FORWARDED_SIGNALS, signal.SIGCHLD}, _POLL_S)
        if received is None or received.si_signo == signal.SIGCHLD:
            continue
        # A terminal's signals go to the whole foreground group, and must not arrive twice. The exception is its hangup,
        # which only the session's leader gets.
        has_reached_group = received.si_code == _SI_KERNEL and received.si_signo != signal.SIGHUP
        if not has_reached_group:
            for pid in remaining:
                send(pid, received.si_signo)


def _warn_of_strays() -> None:
    """Say that our exit kills what the script has left running. Its arguments are omitted, as they may be secret."""
    from zrun.launch.supervisor.process import children_of

    # This leaves out the copiers of their output (agent/shim/late_output.py).
    strays = [pid for pid in children_of(os.getpid()) if f"{env.MARK}=".encode() in read_proc(pid, "environ")]
    if names := sorted({os.fsdecode(read_proc(pid, "comm").strip()) for pid in strays}):
        text = f"the container ends with zrun, and kills what the script has not waited for: {', '.join(names)}"
        with suppress(OSError):
            os.write(2, os.fsencode(f"zrun: warning: {text}\n"))


def _zrun_orphans() -> list[int]:
    """List zrun processes that were reparented to us. Each exits by itself and cleans up its own children."""
    from zrun.launch.supervisor.process import children_of

    ours = (b"\0zrun.cli.", b"\0zrun.launch.", b"\0zrun.agent.")
    return [pid for pid in children_of(os.getpid()) if any(name in read_proc(pid, "cmdline") for name in ours)]
