"""Keeps a scheduler's SIGTERM from ending a DataLoader's worker, or the server of a multiprocessing Manager.

Slurm sends SIGTERM to every process of a job, but the rank needs batches until it has saved. The rank itself must
still be able to end its workers. Python cannot see who has sent a signal, so the rank sends END_SIGNAL along with its
own SIGTERM (hooks.py). It also starts these processes with SIGTERM blocked, which protects them until they get here.

The *shield* moves SIGTERM's action to END_SIGNAL. That action is native, and so also ends a worker that is stuck with
the GIL held.

SIGTERM gets a native handler that does nothing. To block or ignore it would be simpler, but the programs that a dataset
starts would inherit that, and `Popen.terminate` could not end them.

A spawned process runs this file by its path, and may be unable to import zrun. Use only the standard library.
"""

# ruff: noqa: SLF001 - torch has no public names for these

import _signal  # type: ignore[import-not-found]  # CPython's own
import ctypes
import os
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any, Final

END_SIGNAL: Final = signal.SIGRTMIN + 7
_ACTION_BYTES: Final = 512
"""More than a `struct sigaction` takes on any platform."""


def call_with_sigterm_blocked(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call `function` with SIGTERM blocked, so that a process that it starts inherits the block."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        return function(*args, **kwargs)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def shield_worker() -> None:
    """Call in a loader's worker before its loop. SIGTERM stays blocked until the loop has set torch's handlers."""
    handling: Any = sys.modules["torch.utils.data._utils.signal_handling"]
    set_handlers = handling._set_worker_signal_handlers
    shield = _Shield()

    def set_handlers_and_shield() -> None:
        set_handlers()
        shield.put_up()

    handling._set_worker_signal_handlers = set_handlers_and_shield

    # Under the sharing strategy file_system, the first call of either method below starts the process
    # torch_shm_manager. That must survive SIGTERM too, so it inherits a block. It exits once its clients have gone.
    storage = sys.modules["torch"].UntypedStorage
    share = storage._share_filename_cpu_
    create = storage._new_using_filename_cpu
    storage._share_filename_cpu_ = lambda *args: call_with_sigterm_blocked(share, *args)
    storage._new_using_filename_cpu = staticmethod(lambda *args: call_with_sigterm_blocked(create, *args))


def shield_manager() -> None:
    """Call in the server of a Manager. If it has inherited the script's SIGTERM handler, that stays in charge."""
    shield = _Shield()
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        shield.put_up()
    else:
        shield.step_aside()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


class _Shield:
    """Switches this process's signal actions between two settings.

    - After `put_up`, SIGTERM does nothing, and END_SIGNAL does what SIGTERM did.
    - After `step_aside`, END_SIGNAL does nothing. This is for a script that sets its own handler for SIGTERM, as in a
      `worker_init_fn`: that handler alone then decides.

    A child that this process forks gets SIGTERM's original action back.
    """

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._action = ctypes.create_string_buffer(_ACTION_BYTES)
        self._is_up = False
        self._forking = threading.local()
        self._set_handler = _signal.signal
        # `signal.signal` calls this function, so the replacement sees every handler that the script sets.
        _signal.signal = self._set_scripts_handler
        os.register_at_fork(before=self._before_fork, after_in_parent=self._after_fork, after_in_child=self._in_child)

    def put_up(self) -> None:
        # sigaction(signal, new, old): read SIGTERM's action into the buffer, and install it for END_SIGNAL.
        self._libc.sigaction(int(signal.SIGTERM), None, self._action)
        self._libc.sigaction(END_SIGNAL, self._action, None)
        self._do_nothing_at(signal.SIGTERM)
        self._is_up = True
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    def step_aside(self) -> None:
        self._do_nothing_at(END_SIGNAL)
        self._is_up = False

    def _do_nothing_at(self, number: int) -> None:
        self._libc.signal(int(number), self._libc.getpid)  # a function without effects that is safe in a handler

    def _set_scripts_handler(self, number: int, handler: object) -> Any:
        previous = self._set_handler(number, handler)
        if number == signal.SIGTERM:
            self.step_aside()
        return previous

    def _before_fork(self) -> None:
        """Block SIGTERM during a fork. The child would lose one that comes before `_in_child` restores its action."""
        self._forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def _after_fork(self) -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, self._forking.mask)

    def _in_child(self) -> None:
        if self._is_up:
            self._libc.sigaction(int(signal.SIGTERM), self._action, None)
            self._is_up = False
        self._after_fork()
