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

A *warning* is a signal such as SIGUSR1, which Slurm sends to the tasks of srun before their time limit. The script's
handlers for warnings wait for the save in the same way (`_Warnings`).

The agent has two kinds of request: STOP means "save at a step, then exit", and END announces its SIGTERM. The rank's
flag STOPS_AT_STEP says that zrun can save for it, and STOPPED_SAFE that it has obeyed a STOP.

Python handlers do not run during a collective, so the watcher thread also reads signals from a wakeup pipe.

The agent signals only the rank. If the script trains in child processes, the rank passes the agent's SIGTERM on to
them, and waits for them before it exits, so that they can save.
"""

import _signal  # type: ignore[import-not-found]  # CPython's own
import contextlib
import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Final, Protocol

from zrun.core import env
from zrun.core.host.warning_signals import WARNINGS
from zrun.core.ipc.heartbeat import Flag, Phase, StopKind
from zrun.watch.rank.context import RankContext

_UNWIND_S: Final = 1.0
"""How long the main thread gets to run its handler before the default action ends the process."""
_POLL_S: Final = 0.02
_STOP_FOLLOWS_S: Final = 10.0
"""A warning that no stop follows within this time was sent to the rank alone."""


class EndedByAgent(SystemExit):
    """Raised in the main thread when the agent ends the rank; not a failure of the script."""

    def __init__(self) -> None:
        super().__init__(128 + signal.SIGTERM)


class Workers(Protocol):
    """The child processes in which the script trains, if any."""

    def terminate(self) -> None: ...

    def have_ended(self) -> bool: ...


class SignalPipe:
    """Wakes the watcher thread at a signal. By itself, it leaves SIGTERM as it is."""

    def __init__(self) -> None:
        self.pipe, self._inlet = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def connect(self) -> None:
        """Call in the main thread. A pipe that the script has set, as asyncio does, stays in place."""
        if (previous_fd := signal.set_wakeup_fd(self._inlet, warn_on_full_buffer=False)) != -1:
            signal.set_wakeup_fd(previous_fd)

    def close(self) -> None:
        """Outside the main thread, Python cannot be told to forget the pipe, so it stays open."""
        if threading.current_thread() is not threading.main_thread():
            return
        if (previous_fd := signal.set_wakeup_fd(-1)) != self._inlet:
            signal.set_wakeup_fd(previous_fd)
        os.close(self.pipe)
        os.close(self._inlet)

    def wake(self) -> None:
        """Wake the thread that waits on the pipe."""
        with contextlib.suppress(OSError):  # the pipe is full, or the script has closed it
            os.write(self._inlet, b"\0")

    def look(self) -> bytes:
        """Return the signals received since the last call, one byte each."""
        try:
            return os.read(self.pipe, 512)
        except BlockingIOError:
            return b""


class SigtermHandler(SignalPipe):
    """Turns a SIGTERM into a request for preemption, or ends the rank if the agent has ordered that.

    Both threads see the signal: the main one in `handle`, and the watcher in `look`. If the main thread has not begun
    to unwind by `_end_at`, the watcher ends the process. Create and arm it in the main thread, before the script runs.
    """

    def __init__(self, rank: RankContext, workers: Workers) -> None:
        super().__init__()
        self._rank = rank
        self._workers = workers
        self._unwinding = self._blocked = False
        """Whether `handle` has begun to end the rank, and whether `_block` has blocked SIGTERM for a fork."""
        self._end_at: float | None = None

    def arm(self) -> None:
        signal.set_wakeup_fd(self._inlet, warn_on_full_buffer=False)
        signal.signal(signal.SIGTERM, self.handle)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})  # torchrun was started with it blocked
        os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._disarm)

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
        self._blocked = signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})

    def _unblock(self) -> None:
        if self._blocked:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    def _disarm(self) -> None:
        """In a forked child, restore the default action and detach from the wakeup pipe."""
        if self._is_installed():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if threading.current_thread() is threading.main_thread():
            signal.set_wakeup_fd(-1)
        self._unblock()

    def handle(self, _signal: int, _frame: FrameType | None) -> None:
        """The Python handler: runs in the main thread as soon as that is not inside native code."""
        if _passed_to_launch(self._rank):
            return
        # The rank ends if the agent has ordered that. It also ends if, after the hand-over, the script's handler has
        # reinstalled this method and repeated the signal, which is the usual way to ask for the default action.
        if not _end_ordered(self._rank) and not (handed_over(self._rank) and self._is_installed()):
            _ask_preemption(self._rank)
            return

        self._unwinding = True
        self._workers.terminate()
        while not self._workers.have_ended():  # the agent kills them all when the time for the stop is up
            time.sleep(_POLL_S)
        raise EndedByAgent

    def look(self) -> bytes:
        """Handle SIGTERM on the watcher thread. Return the signals received since the last call, one byte each."""
        signals = super().look()
        self._rank.part(_Warnings).look(signals)
        if signal.SIGTERM in signals and not _passed_to_launch(self._rank):
            if not _end_ordered(self._rank):
                _ask_preemption(self._rank)
            else:
                self._workers.terminate()
                if self._is_installed():
                    self._end_at = self._end_at or time.monotonic() + _UNWIND_S

        is_overdue = self._end_at is not None and not self._unwinding and time.monotonic() >= self._end_at
        if is_overdue and self._workers.have_ended():
            # The main thread is stuck in native code. Only it may call signal.signal, so use libc instead.
            # A null handler is SIG_DFL.
            ctypes.CDLL(None).signal(signal.SIGTERM.value, None)
            os.kill(os.getpid(), signal.SIGTERM)

        # A stop may come after a Session's loop has ended. No step will save then, so the script gets its signal now.
        rank = self._rank
        has_trained = rank.has_flag(Flag.USES_SESSION) and _left_the_loop(rank)
        is_ending = rank.reported_error or rank.has_flag(Flag.STOPPED_SAFE)
        if has_trained and not is_ending and awaited_signal(rank):
            hand_over(rank)
        return signals


class _Warnings:
    """Has the script of an srun task handle a warning once, although both Slurm and zrun may send it.

    While zrun saves for the script, Slurm's signal is held, and `hand_over` repeats it. Otherwise the handler runs at
    once, and a flag keeps the agent from sending the signal again. If no stop follows, both are undone.

    While zrun saves for the script, a SIGUSR1 goes like this:

    1. On the main thread, `_HeldHandler` calls `hold`. On the watcher thread, `look` raises the flag WARNED.
    2. If the agent requests a stop within _STOP_FOLLOWS_S, this class does nothing more.
    3. Otherwise `look` lowers the flag, moves the signal from `_held` to `_released`, and sends it again. This time
       `hold` returns False, so the script's handler runs.
    """

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self.numbers = WARNINGS if env.get(env.TASK) else ()
        """The warning signals. Only a task of srun gets them from Slurm."""
        self._stop_expected_by: float | None = None
        self._held: set[int] = set()
        self._released: set[int] = set()
        """The held signals that `look` has sent again, and that `hold` must let through once."""

    def hold(self, number: int) -> bool:
        """Keep a signal from the script. Return False instead if it has been held before, and is now due."""
        if number in self._released:
            self._released.remove(number)
            return False
        self._held.add(number)
        self._stop_expected_by = time.monotonic() + _STOP_FOLLOWS_S
        return True

    def look(self, signals: bytes) -> None:
        """Note new warnings, and release the held ones if no stop has followed. Call it on the watcher thread."""
        if any(number in signals for number in self.numbers):
            self._rank.raise_flag(Flag.WARNED)
            self._stop_expected_by = time.monotonic() + _STOP_FOLLOWS_S
        if self._stop_expected_by is None or time.monotonic() < self._stop_expected_by:
            return
        request = self._rank.stop_request()
        if request is not None and request.kind in (StopKind.STOP, StopKind.END):
            return

        self._stop_expected_by = None
        self._rank.lower_flag(Flag.WARNED)
        while self._held:
            number = self._held.pop()
            if scripts_handler(number) is not None:  # Lightning removes its own at the end of a fit
                self._released.add(number)
                signal.pthread_kill(threading.main_thread().ident or 0, number)


class _HeldHandler:
    """Stands in for the script's handler of a signal, and calls it unless zrun has yet to save."""

    def __init__(self, rank: RankContext, handler: Callable[[int, FrameType | None], object]) -> None:
        self._rank = rank
        self._handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        rank = self._rank
        # There is no save to wait for if zrun does not save for this rank, has saved already, or never will.
        if not rank.has_flag(Flag.STOPS_AT_STEP) or handed_over(rank) or _end_ordered(rank) or _left_the_loop(rank):
            self._handler(number, frame)
        elif number == signal.SIGTERM:
            _ask_preemption(rank)
        elif not rank.part(_Warnings).hold(number):
            self._handler(number, frame)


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
        if number != signal.SIGTERM and number not in rank.part(_Warnings).numbers:  # it is no task of srun
            continue
        if (handler := scripts_handler(number)) and threading.current_thread() is threading.main_thread():
            signal.signal(number, _HeldHandler(rank, handler))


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
    rank.raise_flag(Flag.STOPPED_SAFE)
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

    While a job runs below the script, that one has to end first (worker/command/host.py).
    """
    return rank.command is not None and rank.command.relay(signal.SIGTERM)


def _left_the_loop(rank: RankContext) -> bool:
    return rank.phase()[0] in {Phase.EXIT, Phase.DONE}


def _end_ordered(rank: RankContext) -> bool:
    request = rank.stop_request()
    return request is not None and request.kind is StopKind.END


def _ask_preemption(rank: RankContext) -> None:
    if not handed_over(rank):
        rank.raise_flag(Flag.TERM_SEEN)
        if rank.notes is not None:
            # This wakes the agent, so that it sees the flag at once.
            rank.notes.poke()
