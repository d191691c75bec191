"""Handles SIGTERM in a rank, and gives the script's own handlers their turn.

A SIGTERM has one of two meanings. The agent announces its own in the heartbeat block, and it means "exit now". Any
other is a scheduler's request to preempt the job. The rank reports that request with the flag TERM_SEEN, however often
it comes, and the agent arranges the stop.

    The script has                     The agent's SIGTERM    A scheduler's SIGTERM
    no handler                         raises EndedByAgent    is reported, and training goes on
    a handler                          runs that handler      is reported, and runs the handler
    a handler, and zrun saves for it   runs that handler      is reported, and the handler waits for the save

In the last case, `hold_handler` has put a `_HeldHandler` in front of the script's. Once the stop step is saved, every
rank calls `hand_over`, which repeats the signal for the script. The loop then goes on, since most handlers only set a
flag. zrun saves nothing more, so the job resumes from the stop step whatever the script does afterwards.

The script's handlers for Slurm's *warnings*, such as SIGUSR1, wait for the save in the same way (held_warnings.py).

The agent signals only the rank. If the script trains in child processes, the rank passes the agent's SIGTERM on to
them, and waits for them before it exits, so that they can save.
"""

import _signal  # type: ignore[import-not-found]  # CPython's own
import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Final, Protocol

from zrun.core.host.warning_signals import WARNINGS
from zrun.core.ipc.heartbeat import Flag, Phase, StopKind
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.held_warnings import HeldWarnings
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
        must_end = end_ordered(self._rank) or (handed_over(self._rank) and self._is_installed())
        if not must_end:
            _ask_preemption(self._rank)
            return

        self._is_unwinding = True
        self._workers.terminate()
        while not self._workers.have_ended():  # the agent kills them all when the time for the stop is up
            time.sleep(_POLL_S)
        raise EndedByAgent

    def look(self) -> bytes:
        """Handle SIGTERM on the watcher thread. Return the signals received since the last call, one byte each."""
        signals = super().look()
        self._rank.part(HeldWarnings).look(signals, scripts_handler)
        if signal.SIGTERM in signals and not _passed_to_launch(self._rank):
            self._on_sigterm_in_watcher()
        self._exit_if_main_thread_is_stuck()
        self._hand_over_after_loop()
        return signals

    def _on_sigterm_in_watcher(self) -> None:
        if not end_ordered(self._rank):
            _ask_preemption(self._rank)
            return
        self._workers.terminate()
        if self._is_installed() and self._end_at is None:
            self._end_at = time.monotonic() + _UNWIND_S

    def _exit_if_main_thread_is_stuck(self) -> None:
        is_overdue = self._end_at is not None and not self._is_unwinding and time.monotonic() >= self._end_at
        if is_overdue and self._workers.have_ended():
            # Only the main thread may call signal.signal, so use libc instead. A null handler is SIG_DFL.
            ctypes.CDLL(None).signal(signal.SIGTERM.value, None)
            os.kill(os.getpid(), signal.SIGTERM)

    def _hand_over_after_loop(self) -> None:
        """Give the script its signal now if a stop comes after a Session's loop, when no step will save any more."""
        rank = self._rank
        has_trained = rank.has_flag(Flag.USES_SESSION) and _left_the_loop(rank)
        is_ending = rank.reported_error or rank.has_flag(Flag.STOPPED_SAFE)
        if has_trained and not is_ending and awaited_signal(rank):
            hand_over(rank)

    def ignore(self) -> None:
        """Ignore SIGTERM from now on, unless the script handles it.

        Call before Python's teardown, which would restore the default action and let a scheduler cut it short.
        """
        if self._is_installed():
            signal.signal(signal.SIGTERM, signal.SIG_IGN)

    def _is_installed(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self.handle

    def _block(self) -> None:
        """Block SIGTERM during a fork, until the child has reset its handler."""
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


# The script's own handlers


def hold_handler(rank: RankContext) -> None:
    """Put a `_HeldHandler` in front of each of the script's handlers.

    Call at the start of each step that can end in a stop, since a script may install its handler at any time.
    """
    if rank.heartbeat is None:
        return
    for number in (signal.SIGTERM, *WARNINGS):
        # signal.getsignal takes ten times as long, because it tries to convert the handler to an enum.
        current = _signal.getsignal(number)
        if not callable(current) or _is_ours(current):
            continue
        # Slurm sends warnings only to the tasks of srun. In any other rank, `numbers` is empty.
        if number != signal.SIGTERM and number not in rank.part(HeldWarnings).numbers:
            continue
        if (handler := scripts_handler(number)) and threading.current_thread() is threading.main_thread():
            signal.signal(number, _HeldHandler(rank, handler))


class _HeldHandler:
    """Stands in for the script's handler of a signal, and calls it unless zrun has yet to save."""

    def __init__(self, rank: RankContext, handler: Callable[[int, FrameType | None], object]) -> None:
        self._rank = rank
        self._handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        rank = self._rank
        # STOPS_AT_STEP says that zrun can save for this rank at the end of a step.
        will_save = rank.has_flag(Flag.STOPS_AT_STEP) and not (handed_over(rank) or end_ordered(rank))
        if not will_save or _left_the_loop(rank):
            self._handler(number, frame)
        elif number == signal.SIGTERM:
            _ask_preemption(rank)
        elif not rank.part(HeldWarnings).hold(number):
            # This warning was held before and has been sent again, because no stop followed it.
            self._handler(number, frame)


def _is_ours(handler: object) -> bool:
    return isinstance(handler, _HeldHandler) or isinstance(getattr(handler, "__self__", None), SigtermHandler)


def awaited_signal(rank: RankContext) -> int:
    """Return the signal that caused the requested stop if the script has a handler for it, or else 0."""
    if (request := rank.stop_request()) is None or request.kind is not StopKind.STOP:
        return 0
    number = request.signal or (signal.SIGTERM if rank.has_flag(Flag.TERM_SEEN) else 0)
    return number if number and scripts_handler(number) is not None else 0


def hand_over(rank: RankContext) -> None:
    """Leave the end of this rank to the script, and run its handler if it has one. Raises what the handler raises."""
    number = awaited_signal(rank)
    rank.raise_flag(Flag.HANDED_OVER)
    rank.raise_flag(Flag.STOPPED_SAFE)  # it has obeyed the request to save and stop
    if number and rank.rank == 0:
        rank.say(f"passing {signal.Signals(number).name} to the script's handler")
    if number:
        signal.pthread_kill(threading.main_thread().ident or 0, number)


def handed_over(rank: RankContext) -> bool:
    return rank.has_flag(Flag.HANDED_OVER)


def scripts_handler(number: int) -> Callable[[int, FrameType | None], object] | None:
    """Return the handler that the script has installed for a signal, if any."""
    handler = signal.getsignal(number)
    built_in = handler is signal.default_int_handler or isinstance(getattr(handler, "__self__", None), SigtermHandler)
    return handler if callable(handler) and not built_in else None


def _passed_to_launch(rank: RankContext) -> bool:
    """Pass SIGTERM on to a job that the script has launched, and return whether there is one.

    While a job runs below the script, that one has to end first (worker/command/launch_watch.py).
    """
    return rank.command is not None and rank.command.relay(signal.SIGTERM)


def _left_the_loop(rank: RankContext) -> bool:
    return rank.phase()[0] in {Phase.EXIT, Phase.DONE}


def end_ordered(rank: RankContext) -> bool:
    """Whether the agent has announced its own SIGTERM."""
    request = rank.stop_request()
    return request is not None and request.kind is StopKind.END


def _ask_preemption(rank: RankContext) -> None:
    if not handed_over(rank):
        rank.raise_flag(Flag.TERM_SEEN)
        if rank.notes is not None:
            # This wakes the agent, so that it sees the flag at once.
            rank.notes.poke()
