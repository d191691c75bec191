"""Tells the agent how the script's own ranks have ended, and which signals the script has sent to them.

A script may start ranks itself, as with `mp.spawn`, and may also kill them on purpose. The agent must tell that from a
fault. But only a parent gets the exit status of a process, and nobody learns who has killed it. So each process of the
script reports the exits that it collects, the signals that it is about to send, and the commands that it starts.
"""

import os
import signal
import sys
import threading
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks import patches
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.ipc.events import RankEventKind, RankEventWriter, admission_path, has_spawned_group
from zrun.core.ipc.heartbeat import wake_path

_guard: Final = Guard("the report of the workers' exits", partial(patches.warn_once, "worker-exits"))


def hook_signals(hooks: Patches) -> None:
    """Listen to Python's audit events for sending a signal and for starting a command."""
    hooks.on_audit_events(_guard.wrap(_on_audit_event))


def hook_multiprocessing(hooks: Patches) -> None:
    hooks.observe("Popen.poll", _report_exit, _guard)


def hook_subprocess(hooks: Patches) -> None:
    hooks.observe("Popen._handle_exitstatus", _report_exit, _guard)


def _report_exit(process: Any, *_: Any, **__: Any) -> Observation:
    """Report a rank's status if the hooked call, which runs at the `yield`, has just learned it."""
    if process.returncode is not None:  # an earlier call has learned it
        return
    yield
    if process.returncode is not None and _is_rank(process.pid):
        _note(RankEventKind.CHILD_EXITED, pid=process.pid, exit_code=process.returncode)


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Report a signal or a new command. Commands matter because one such as `pkill` may signal the ranks unseen."""
    if event in ("os.kill", "os.killpg"):
        pid, number = arguments
        # A pid of 0 or less addresses a process group, or all processes.
        _report_signal(pid, number, is_for_many=event == "os.killpg" or pid <= 0)
    elif has_spawned_group() and not _is_rank(os.getpid()):
        # The other events announce a command. It is reported once there are ranks to kill, unless a rank runs it.
        _note(RankEventKind.COMMAND_STARTED, waits=_waits_for_command(event))


def _report_signal(pid: int, number: int, *, is_for_many: bool) -> None:
    if not number:  # signal 0 only asks whether the process exists
        return
    may_reach_rank = has_spawned_group() if is_for_many else _is_rank(pid)
    if may_reach_rank:
        with suppress(ValueError):  # a real-time signal has no name
            name = signal.Signals(number).name
            _note(RankEventKind.SIGNAL_SENT, pid=0 if is_for_many else pid, name=name, sender=os.getpid())


def _waits_for_command(event: str) -> bool:
    """Whether the main thread blocks until the new command ends, as in `os.system` or `subprocess.run`.

    The agent then keeps checking whether the command still runs, since it could kill a rank at any time until then.
    """
    if threading.current_thread() is not threading.main_thread():
        return False
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))  # noqa: SLF001 - the current frame
    callers = {frame.f_code.co_name for frame in frames if frame.f_globals.get("__name__") == "subprocess"}
    return event == "os.system" or not callers.isdisjoint({"run", "call"})


def _is_rank(pid: int) -> bool:
    """Whether the agent has admitted this process as a rank, which leaves a file named after its pid."""
    return admission_path(Path(env.get(env.SPOOL_DIR)), pid).exists()


def _note(kind: RankEventKind, **fields: Any) -> None:
    """Append an event to the script's event file. The script itself was started as the job's rank 0."""
    notes = RankEventWriter(Path(env.get(env.SPOOL_DIR), "rank-0.notes"), wake_path(Path(env.get(env.SHM_DIR))))
    notes.write(kind, **fields)
    notes.close()
