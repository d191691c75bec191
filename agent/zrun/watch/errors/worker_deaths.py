"""Recognizes an error that stands for the death of a DataLoader worker, and keeps what is known about that worker.

When a worker dies, the rank gets either torch's "DataLoader worker (pid 123) is killed by signal" or a broken
connection. Neither shows where the worker was. So the loader's hooks attach the worker's stack to the error with
`mark`, and the rank's failure report later uses `describe_death` and `findings_of`.
"""

import faulthandler
import queue
import signal
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import WORKER_LOOP
from zrun.core.host.private_files import open_append
from zrun.watch.errors import remote

_TORCHS_MESSAGE: Final = "DataLoader worker (pid"
_FINDINGS: Final = "_zrun_dead_worker"
"""The attribute of an exception in which `mark` stores the WorkerFindings."""
_WORKER_ENTRIES: Final = (f" in {WORKER_LOOP}", " in _read_again")
"""The outermost function of torch's worker, and that of the process in which zrun repeats a dead worker's reads."""
_EXIT_CODE_WAIT_S: Final = 1.0
"""The longest wait between a broken connection and the kernel reporting that the peer process is dead."""


class WorkerFindings(NamedTuple):
    frames: list[str]
    """The lines of the worker's stack, outermost first."""
    keeps_batch: bool
    """Whether the failure report may name the rank's current batch, because the worker was reading that very batch."""

    @property
    def frame_locations(self) -> list[tuple[str, int]]:
        """The file and the line number of each frame."""
        return remote.frames_in("\n".join(self.frames))


def hook_crashes(patches: Patches, locate_file: Callable[[], Path | None]) -> None:
    """Have a worker append its stack to a file at a fatal signal, before torch's own handler runs."""

    def set_up_worker() -> Observation:
        if (file := locate_file()) is not None:
            faulthandler.disable()
            # torch installs its handlers at this point.
            yield
            write_stack_at_crash(file)

    signals = patches.module._utils.signal_handling  # noqa: SLF001 - torch has no public name for it
    patches.observe("_utils.signal_handling._set_worker_signal_handlers", set_up_worker, on=signals)


def write_stack_at_crash(file: Path | None) -> None:
    if file is not None:
        with suppress(OSError):
            faulthandler.enable(open_append(file), all_threads=False)


def mark(error: BaseException, stack: str, *, keeps_batch: bool) -> None:
    """Attach the worker's stack to the error. `stack` is faulthandler's output, with the innermost frame first."""
    frames: list[str] = []
    for line in stack.splitlines():
        if line.endswith(_WORKER_ENTRIES):
            break  # the remaining frames are the rank's, which the worker has inherited through the fork
        if remote.frames_in(line):
            # Convert to the order and the form of a traceback: `line 7 in load` becomes `line 7, in load`.
            frames.insert(0, ", in ".join(line.rsplit(" in ", 1)))
    vars(error)[_FINDINGS] = WorkerFindings(frames, keeps_batch)


def findings_of(errors: list[BaseException]) -> WorkerFindings:
    """Return what `mark` has attached to the latest marked error in a chain of exceptions, or empty findings."""
    marked = (vars(error)[_FINDINGS] for error in reversed(errors) if _FINDINGS in vars(error))
    return next(marked, WorkerFindings([], keeps_batch=False))


def may_be_death(error: BaseException) -> bool:
    return bool(_torchs_message(error)) or _is_lost_connection(error)


def describe_death(errors: list[BaseException]) -> str:
    """Return how a worker has died, or "" if no death has caused this chain of exceptions. `errors[0]` is its root."""
    if not may_be_death(errors[0]):
        return ""
    if message := next(filter(None, map(_torchs_message, errors)), ""):
        return message
    # The rank has seen only a broken connection. torch raises its own error just once, wherever the main thread
    # happens to be, so that error may be missing from the chain.
    return _describe_from_exit_code()


def _describe_from_exit_code() -> str:
    """Wait briefly for a worker to show a failing exit code, and word that as torch does. Return "" if none does."""
    children = vars(sys.modules["multiprocessing.process"])["_children"]  # `active_children` drops the dead ones
    workers = [child for child in list(children) if child.daemon]  # torch starts its workers as daemons
    until = time.monotonic() + _EXIT_CODE_WAIT_S
    while workers and time.monotonic() < until:
        for worker in workers:
            if code := worker.exitcode:
                how = f"is killed by signal: {signal.strsignal(-code)}" if code < 0 else f"exited with code {code}"
                return f"{_TORCHS_MESSAGE} {worker.pid}) {how}."
        time.sleep(0.005)
    return ""


def _torchs_message(error: BaseException) -> str:
    message = error.args[0] if type(error) is RuntimeError and error.args else None
    return message if isinstance(message, str) and message.startswith(_TORCHS_MESSAGE) else ""


def _is_lost_connection(error: BaseException) -> bool:
    """Whether torch's loader has failed to receive from a worker: its connection broke, or its queue stayed empty."""
    if not isinstance(error, ConnectionError | EOFError | FileNotFoundError | queue.Empty):
        return False
    # The script may raise these common types too, so check that the traceback passes through the loader.
    files = "".join(frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__))
    return "/torch/utils/data/" in files and ("/multiprocessing/" in files or isinstance(error, queue.Empty))
