"""A standby worker, which preloads a rank's imports, waits, and then becomes that rank in the next attempt.

It starts with the rank's environment, but has no heartbeat, event file or spool files until it is activated. It never
imports the user's code. On a spare node the rank is not yet known, so it preloads only torch and zrun, which do not
read the rank at import.
"""

import contextlib
import importlib
import json
import os
import socket
import sys
import threading
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.run_dir import ANY_NODE_RANK, LEFT_OUT_MODULES, WANTED
from zrun.worker.process.at_exit import AtExit
from zrun.worker.process.script_variables import set_learned

_ONE_LINE: Final = 4096
_MODULES: Final = (
    "torch.distributed",
    "torch.nn.parallel",
    "torch.utils.data",
    "torch.distributed.fsdp",
    "zrun.worker.session.session",
    "zrun.worker.collectives.native_recorder",
    "zrun.worker.collectives.python_recorder",
    "zrun.worker.native.crc32",
    "zrun.worker.rank.step_count",
    "zrun.worker.process.store_host",
)


def main(arguments: list[str]) -> None:
    """Run a standby.

    `arguments` are the module list's path, optional flags, and the descriptor of the shim's socket.
    """
    learned, line = Path(arguments[0]), socket.socket(fileno=int(arguments[-1]))
    os.set_inheritable(line.fileno(), False)
    exit_ = AtExit()
    priority = LowPriority() if WANTED not in arguments else None
    warm()
    if ANY_NODE_RANK not in arguments:
        set_learned(learned.parent)
        if reason := import_learned(_names(learned), _names(learned.with_name(LEFT_OUT_MODULES))):
            line.sendall(f"leave out {reason}".encode())
            return
        warm_compiler()
    line.sendall(b"ready\n")
    message, descriptors, _, _ = socket.recv_fds(line, _ONE_LINE, 2)
    if not message or not descriptors:
        return  # the shim has exited or no longer needs a standby
    line.close()
    if priority is not None:
        priority.restore()
    activate(descriptors, exit_)


class LowPriority:
    """Lowers this process's CPU priority until it becomes a rank, so that it does not slow down training."""

    def __init__(self) -> None:
        self._nice = os.getpriority(os.PRIO_PROCESS, 0)
        # Only root can undo a higher nice value, whereas any user can leave SCHED_BATCH.
        self._lowered = os.geteuid() == 0
        if self._lowered:
            os.nice(19)
            _set_autogroup(19)
        else:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))

    def restore(self) -> None:
        if self._lowered:
            _set_autogroup(0)
        for task in Path("/proc/self/task").iterdir():
            try:
                if self._lowered:
                    os.setpriority(os.PRIO_PROCESS, int(task.name), self._nice)
                else:
                    os.sched_setscheduler(int(task.name), os.SCHED_OTHER, os.sched_param(0))
            except OSError:
                pass  # the thread has exited, or the system forbids the change


def _set_autogroup(nice: int) -> None:
    """With autogroup scheduling, a process's nice value only counts within its session, so set the group's too."""
    with contextlib.suppress(OSError):  # the kernel has no autogroup scheduling
        Path("/proc/self/autogroup").write_text(str(nice))


def warm() -> None:
    """Import torch and the modules that the first optimizer loads. A broken torch fails again in the script."""
    try:
        import torch

        torch.optim.AdamW([torch.nn.Parameter(torch.zeros(1))])
        for name in _MODULES:
            importlib.import_module(name)
    except Exception as error:
        print(f"standby: {type(error).__name__}: {error}", file=sys.stderr, flush=True)


def warm_compiler() -> None:
    """If the job uses Inductor, hash torch's source files now. Every lookup in the compile caches needs that key."""
    if "torch._inductor.compile_fx" in sys.modules:
        with contextlib.suppress(Exception):  # a private function; the first compilation calls it in any case
            sys.modules["torch._inductor.codecache"].torch_key()


def import_learned(names: list[str], left_out: list[str]) -> str:
    """Preload the job's modules. Return "", or the name of a package that must be excluded.

    An import that starts threads or initializes a GPU cannot be undone, so this process then exits and its replacement
    skips that package.
    """
    for name in names:
        if name.partition(".")[0] in left_out or name in sys.modules:
            continue
        before = threading.active_count()
        with contextlib.suppress(Exception):  # it may depend on setup in the script, which imports it later
            importlib.import_module(name)
        if threading.active_count() > before or _gpu_open():
            return name.partition(".")[0]
    return ""


def _gpu_open() -> bool:
    cuda = getattr(sys.modules.get("torch"), "cuda", None)
    return cuda is not None and bool(cuda.is_initialized())


def _names(path: Path) -> list[str]:
    try:
        value = json.loads(path.read_text())
    except (OSError, ValueError):
        return []
    return [name for name in value if isinstance(name, str)] if isinstance(value, list) else []


def activate(descriptors: list[int], exit_: AtExit) -> None:
    """Adopt the rank's environment and arguments, and run the normal bootstrap."""
    with os.fdopen(descriptors[0], encoding="utf-8") as page:
        given: dict[str, Any] = json.load(page)
    env.replace_all(given["env"])
    if len(descriptors) > 1:
        from zrun.worker.process import store_host

        os.set_inheritable(descriptors[1], False)
        store_host.host(descriptors[1])
    from zrun.worker import bootstrap

    sys.argv[:] = [sys.argv[0], *given["argv"]]
    bootstrap.main(given["argv"], exit_)


if __name__ == "__main__":
    main(sys.argv[1:])
