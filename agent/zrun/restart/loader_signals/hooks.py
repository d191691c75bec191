"""The rank's hooks that keep a scheduler's SIGTERM from ending a DataLoader's workers.

Slurm sends SIGTERM to every process of a job, but the rank needs batches until it has saved. So:

1. `_prepare` has a worker start with SIGTERM blocked, which protects it while it starts up.
2. The worker sets up its *shield* (shield.py). From then on SIGTERM does nothing to it, and END_SIGNAL ends it.
3. When the rank itself sends SIGTERM to a worker, `_before_kill` adds END_SIGNAL, so that the worker does end.

The processes on which workers depend are protected too: a Manager's server, the fork server and torch_shm_manager.

srun also sends its task's processes the signals that warn of the time limit. Only the rank must act on them.
"""

import multiprocessing
import os
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final
from weakref import WeakValueDictionary

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import WORKER_LOOP
from zrun.core.host.warning_signals import WARNINGS
from zrun.restart.loader_signals import shield
from zrun.watch.rank import new_processes
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.new_processes import NewProcess, PickledCode, ProcessSetUp

_SHIELDS: Final = {
    ("torch.utils.data._utils.worker", WORKER_LOOP): shield.shield_worker,
    ("torchdata.stateful_dataloader.worker", WORKER_LOOP): shield.shield_worker,
    ("multiprocessing.managers", "_run_server"): shield.shield_manager,
}
"""The function that shields a process, by the module and name of the function that the process runs."""

# Source code for a new interpreter, which may be unable to import zrun.
_UNBLOCK: Final = "import signal; signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])"
_SET_UP: Final = """
try:
    import runpy
    runpy.run_path({path!r})[{function!r}]()
except Exception:
    {unblock}
"""
_IGNORE_WARNINGS: Final = """
import signal
for number in handled:
    signal.signal(number, lambda *_: None)
signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)
"""

_shielded: Final[WeakValueDictionary[int, Any]] = WeakValueDictionary()
"""By pid, the handle that multiprocessing keeps of each process with a shield."""


def install(patches: Patches, rank: RankContext) -> None:
    new_processes.subscribe(patches, _prepare)
    # This listens to Python's audit event for `os.kill`. It has a guard of its own, because the workers that have a
    # shield need it even after the rest of the feature has failed.
    patches.on_audit_events(Guard("ending a loader's workers", rank.warn).wrap(_before_kill), optional=False)


def _prepare(child: NewProcess) -> ProcessSetUp | None:
    """Arrange for the new process to set up its shield, if it needs one."""
    put_up = _SHIELDS.get(child.function)
    if put_up is None:
        return None

    warnings = _unblocked_warnings()
    # A Process whose `_start_method` is None uses the default method.
    start_method = getattr(child.process, "_start_method", "fork") or multiprocessing.get_start_method()
    # A child of the fork server inherits the block from that; see `install_fork_server`.
    blocked: dict[str, list[int]] = {"forkserver": [], "spawn": [signal.SIGTERM, *warnings]}
    return ProcessSetUp(
        after_fork=partial(_shield_forked, put_up),
        after_arguments=[
            PickledCode(_SET_UP.format(path=shield.__file__, function=put_up.__name__, unblock=_UNBLOCK)),
            PickledCode(_IGNORE_WARNINGS, {"handled": _handled_warnings(), "blocked": warnings}),
        ],
        blocked_signals=blocked.get(start_method, [signal.SIGTERM]),
        after_start=partial(_remember, child.process),
    )


def _remember(process: Any, error: BaseException | None) -> None:
    if error is None:
        # Keep the handle, since its `returncode` can be read without reaping the child, unlike `process.exitcode`.
        _shielded[process.pid] = process._popen  # noqa: SLF001


def _handled_warnings() -> list[int]:
    return [number for number in WARNINGS if callable(signal.getsignal(number))] if env.get(env.TASK) else []


def _unblocked_warnings() -> list[int]:
    """Return the warnings that zrun blocks for a new interpreter, which they would end, and then has to unblock."""
    # Blocking no signals only returns the present mask.
    return list(set(WARNINGS) - signal.pthread_sigmask(signal.SIG_BLOCK, ())) if env.get(env.TASK) else []


def _shield_forked(put_up: Callable[[], None]) -> None:
    try:
        put_up()
        for number in _handled_warnings():  # the rank's handler would save and requeue from here too
            signal.signal(number, lambda *_: None)
    except Exception:
        # Without a shield, the process must at least not keep SIGTERM blocked.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


def _before_kill(_event: str, arguments: tuple[Any, ...]) -> None:
    """Send END_SIGNAL ahead of the rank's own SIGTERM to a shielded process, so that it does end.

    This opens no file, because a loader often ends for the very reason that the rank has too many open.
    """
    pid, number = arguments
    child = _shielded.get(pid)
    if number == signal.SIGTERM and child is not None and child.returncode is None:
        with suppress(OSError):  # the script's own call will report it
            os.kill(pid, shield.END_SIGNAL)


def install_fork_server(patches: Patches, _rank: RankContext) -> None:
    """Start multiprocessing's fork server with SIGTERM, and in a task of srun the warnings, blocked for good.

    Under the start method forkserver, it is the parent of a loader's workers, and they exit when their parent has gone.
    """

    def ensure_running(original: Callable[..., Any], /, *args: Any) -> Any:
        # `original` would start the resource tracker, which unblocks SIGTERM. So start that before blocking.
        with new_processes.blocking(_unblocked_warnings()):
            patches.module.resource_tracker.ensure_running()
            return shield.call_with_sigterm_blocked(original, *args)

    patches.around("ForkServer.ensure_running", ensure_running, optional=True)
    new_processes.subscribe_to_preparation(patches, "spawn.get_preparation_data", _unblock_without_shield)


def _unblock_without_shield(set_ups: Mapping[str, ProcessSetUp]) -> list[PickledCode]:
    """Every child of the fork server inherits its block.

    One that gets no shield must unblock those signals again, unless the script has blocked them itself.
    """
    if "loader-signals" in set_ups:
        return []
    codes = []
    if signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ()):
        codes.append(PickledCode(_UNBLOCK))
    if warnings := _unblocked_warnings():
        codes.append(PickledCode(_IGNORE_WARNINGS, {"handled": [], "blocked": warnings}))
    return codes


def install_shm_manager(patches: Patches, _rank: RankContext) -> None:
    """Start torch_shm_manager with SIGTERM blocked. Forked workers use the one that their rank has started."""
    patches.around("UntypedStorage._share_filename_cpu_", shield.call_with_sigterm_blocked)
