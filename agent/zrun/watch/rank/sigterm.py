"""Handles SIGTERM in a rank. The signal has one of two meanings:

- The agent announces its own in the heartbeat block (`has_agent_ordered_exit`), and it means "exit now".
- Any other is a scheduler's request to preempt the job. The rank reports it, and trains on until the agent stops it.

A script may replace zrun's handler with its own. If zrun saves for that script, it holds a scheduler's signal back, and
*hands it over* after the save (script_handlers.py).
"""

import ctypes
import os
import signal
import threading
import time
from types import FrameType
from typing import Final, Protocol

from zrun.core.ipc.heartbeat import Flag
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.held_warnings import HeldWarnings
from zrun.watch.rank.script_handlers import (
    ask_preemption,
    awaited_signal,
    has_agent_ordered_exit,
    leave_exit_to_script,
    left_the_loop,
    script_owns_exit,
    scripts_handler,
)
from zrun.watch.rank.signal_pipe import SignalPipe

_UNWIND_S: Final = 1.0
"""How long the main thread gets to run its handler before the default action ends the process."""
_POLL_S: Final = 0.02


class EndedByAgent(SystemExit):
    """Raised in the main thread when the agent ends the rank; not a failure of the script."""

    def __init__(self) -> None:
        super().__init__(128 + signal.SIGTERM)


class Workers(Protocol):
    """The child processes in which the script trains, if any."""

    def terminate(self) -> None: ...

    def have_ended(self) -> bool: ...


class SigtermHandler(SignalPipe):
    """Turns a SIGTERM into a request for preemption, or ends the rank if the agent has ordered that.

    Python's handlers do not run during a collective, so two threads see the signal: the main one in `handle`, and the
    watcher thread in `look`. For that, Python writes each signal's number to `_inlet`, the write end of the base
    class's pipe. Create and arm it in the main thread, before the script runs.
    """

    def __init__(self, rank: RankContext, workers: Workers) -> None:
        super().__init__()
        self._rank = rank
        self._workers = workers
        self._is_unwinding = False
        """The main thread has begun to end the rank."""
        self._end_at: float | None = None
        """When the watcher ends the process, unless the main thread is unwinding by then."""
        self._is_blocked_for_fork = False

    def arm(self) -> None:
        signal.set_wakeup_fd(self._inlet, warn_on_full_buffer=False)
        signal.signal(signal.SIGTERM, self.handle)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # torchrun was started with it blocked
        os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._disarm)

    def handle(self, _signal: int, _frame: FrameType | None) -> None:
        """The Python handler: runs in the main thread as soon as that is not inside native code."""
        if _passed_to_launch(self._rank):
            return
        # A script's handler often ends by restoring the previous handler and sending the signal again, in order to die
        # of it. That previous handler is this method, so after a hand-over it has to end the rank.
        must_end = has_agent_ordered_exit(self._rank) or (script_owns_exit(self._rank) and self._is_installed())
        if not must_end:
            ask_preemption(self._rank)
            return

        self._is_unwinding = True
        # The agent signals only the rank. Pass the signal on to children that train, and wait so that they can save.
        self._workers.terminate()
        while not self._workers.have_ended():  # the agent kills them all when the time for the stop is up
            time.sleep(_POLL_S)
        raise EndedByAgent

    def look(self) -> bytes:
        """Handle SIGTERM on the watcher thread. Return the signals received since the last call, one byte each."""
        signals = super().look()
        # Slurm's warnings, such as SIGUSR1, arrive in the same pipe.
        self._rank.part(HeldWarnings).look(signals, scripts_handler)
        if signal.SIGTERM in signals and not _passed_to_launch(self._rank):
            self._on_sigterm_in_watcher()
        self._exit_if_main_thread_is_stuck()
        self._hand_over_after_loop()
        return signals

    def _on_sigterm_in_watcher(self) -> None:
        if not has_agent_ordered_exit(self._rank):
            ask_preemption(self._rank)
            return
        self._workers.terminate()
        # A script with a handler of its own gets no deadline here, because that handler may be saving.
        if self._is_installed() and self._end_at is None:
            self._end_at = time.monotonic() + _UNWIND_S

    def _exit_if_main_thread_is_stuck(self) -> None:
        """Die of SIGTERM if the main thread has not run `handle` in time, as when it is blocked in a collective."""
        is_overdue = self._end_at is not None and not self._is_unwinding and time.monotonic() >= self._end_at
        if is_overdue and self._workers.have_ended():
            # Only the main thread may call signal.signal, so use libc instead. A null handler is SIG_DFL.
            ctypes.CDLL(None).signal(signal.SIGTERM.value, None)
            os.kill(os.getpid(), signal.SIGTERM)

    def _hand_over_after_loop(self) -> None:
        """Give the script its signal now if a stop comes after a Session's loop, when no step will save any more."""
        rank = self._rank
        has_trained = rank.has_flag(Flag.USES_SESSION) and left_the_loop(rank)
        # A rank that has reported an error, or has already stopped at a safe point, exits without the signal.
        is_ending = rank.reported_error_serial or rank.has_flag(Flag.STOPPED_SAFE)
        # Only a handler of its own counts here. A Ctrl-C during the last step must not interrupt the final export.
        if has_trained and not is_ending and (number := awaited_signal(rank)) and scripts_handler(number):
            leave_exit_to_script(rank)

    def ignore(self) -> None:
        """Ignore SIGTERM from now on, unless the script handles it.

        Call before Python's teardown, which would restore the default action and let a scheduler cut it short.
        """
        if self._is_installed():
            signal.signal(signal.SIGTERM, signal.SIG_IGN)

    def _is_installed(self) -> bool:
        """Whether `handle` is the current handler, which the script may have replaced with its own."""
        return signal.getsignal(signal.SIGTERM) == self.handle

    # Around a fork

    def _block(self) -> None:
        """Block SIGTERM during a fork, until the child has reset its handler."""
        # The call returns the previous mask. If the script had blocked SIGTERM itself, it must stay blocked afterwards.
        self._is_blocked_for_fork = signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def _unblock(self) -> None:
        if self._is_blocked_for_fork:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    def _disarm(self) -> None:
        """In a forked child, restore the default action and detach from the wakeup pipe."""
        if self._is_installed():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if threading.current_thread() is threading.main_thread():
            signal.set_wakeup_fd(-1)
        self._unblock()


def _passed_to_launch(rank: RankContext) -> bool:
    """Pass SIGTERM on to a job that the script has launched, and return whether there is one.

    While a job runs below the script, that one has to end first (worker/command/launch_watch.py).
    """
    return rank.command is not None and rank.command.relay_signal(signal.SIGTERM)
