"""Keeps a scheduler's signal from the script's own handler until zrun has saved.

A script's handler for SIGTERM may exit at once, before the ranks have reached the step at which they save. So:

1. `hold_handler` puts a `_HeldHandler` in front of the script's. At a signal, that only asks the agent for a stop.
2. The ranks train on to a common step, and save it.
3. Every rank calls `leave_exit_to_script`, which repeats the signal for the script.

The loop then goes on, since most handlers only set a flag. zrun saves nothing more, so the job resumes from the saved
step whatever the script does afterwards.

The script's handlers for Slurm's *warnings*, such as SIGUSR1, wait for the save in the same way (held_warnings.py).

Ctrl-C reaches only zrun, so it needs no stand-in. Python's own handler counts as the script's for it, and so step 3
raises KeyboardInterrupt in the loop.
"""

import _signal  # type: ignore[import-not-found]  # CPython's own
import signal
import threading
from collections.abc import Callable
from types import FrameType

from zrun.core.host.warning_signals import WARNINGS
from zrun.core.ipc.heartbeat import Flag, Phase, StopKind
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.held_warnings import HeldWarnings
from zrun.watch.rank.signal_pipe import SignalPipe


def hold_handler(rank: RankContext) -> None:
    """Put a `_HeldHandler` in front of each of the script's handlers.

    Call at the start of each step that can end in a stop, since a script may install its handler at any time.
    """
    if rank.heartbeat is None:
        return  # without a heartbeat block, no agent can be asked for a stop
    for number in (signal.SIGTERM, *WARNINGS):
        # signal.getsignal takes ten times as long, because it tries to convert the handler to an enum.
        current = _signal.getsignal(number)
        if not callable(current) or _is_installed_by_zrun(current):
            continue  # the script has no handler, or it is held already
        # Slurm sends warnings only to the tasks of srun. In any other rank, `signal_numbers` is empty.
        if number != signal.SIGTERM and number not in rank.part(HeldWarnings).signal_numbers:
            continue
        # `scripts_handler` also rules out Python's default_int_handler, which passes the first test above.
        # Python lets only the main thread set a handler. If another thread trains, the script's handler is not held.
        if (handler := scripts_handler(number)) and threading.current_thread() is threading.main_thread():
            signal.signal(number, _HeldHandler(rank, handler))


class _HeldHandler:
    """Stands in for the script's handler of a signal, and calls it unless zrun has yet to save."""

    def __init__(self, rank: RankContext, handler: Callable[[int, FrameType | None], object]) -> None:
        self._rank = rank
        self._handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        rank = self._rank
        if not _will_save(rank):
            self._handler(number, frame)
        elif number == signal.SIGTERM:
            ask_preemption(rank)
        elif not rank.part(HeldWarnings).hold(number):
            # This warning was held before and has been sent again, because no stop followed it.
            self._handler(number, frame)


def _will_save(rank: RankContext) -> bool:
    """Whether zrun can still save for this rank at the end of a step, so that a signal should wait."""
    if not rank.has_flag(Flag.STOPS_AT_STEP):
        return False
    if script_owns_exit(rank) or has_agent_ordered_exit(rank):
        return False
    return not left_the_loop(rank)


def _is_installed_by_zrun(handler: object) -> bool:
    """Whether this is a stand-in, or zrun's own handler (sigterm.py), which is a method of a SignalPipe."""
    return isinstance(handler, _HeldHandler) or isinstance(getattr(handler, "__self__", None), SignalPipe)


def awaited_signal(rank: RankContext) -> int:
    """Return the signal that caused the requested stop if the script has a handler for it, or else 0."""
    if (request := rank.stop_request()) is None or request.kind is not StopKind.STOP:
        return 0
    # The request may name no signal, although this rank has itself received a SIGTERM.
    number = request.signal or (signal.SIGTERM if rank.has_flag(Flag.TERM_SEEN) else 0)
    is_ctrl_c = number == signal.SIGINT and signal.getsignal(number) is signal.default_int_handler
    return number if is_ctrl_c or (number and scripts_handler(number) is not None) else 0


def leave_exit_to_script(rank: RankContext) -> None:
    """Leave the end of this rank to the script, and run its handler if it has one. Raises what the handler raises."""
    number = awaited_signal(rank)
    rank.raise_flag(Flag.HANDED_OVER)
    rank.raise_flag(Flag.STOPPED_SAFE)  # it has obeyed the request to save and stop
    if number and rank.rank == 0 and scripts_handler(number) is not None:
        rank.say(f"passing {signal.Signals(number).name} to the script's handler")
    if number:
        signal.pthread_kill(threading.main_thread().ident or 0, number)


def script_owns_exit(rank: RankContext) -> bool:
    return rank.has_flag(Flag.HANDED_OVER)


def scripts_handler(number: int) -> Callable[[int, FrameType | None], object] | None:
    """Return the handler that the script has installed for a signal, or the `_HeldHandler` that stands in for it.

    Either shows that the script handles the signal. Return None if it does not.
    """
    handler = signal.getsignal(number)
    built_in = handler is signal.default_int_handler or isinstance(getattr(handler, "__self__", None), SignalPipe)
    return handler if callable(handler) and not built_in else None


def left_the_loop(rank: RankContext) -> bool:
    return rank.phase()[0] in {Phase.EXIT, Phase.DONE}


def has_agent_ordered_exit(rank: RankContext) -> bool:
    """Whether the agent has announced its own SIGTERM, which means "exit now" and is never held."""
    request = rank.stop_request()
    return request is not None and request.kind is StopKind.END


def ask_preemption(rank: RankContext) -> None:
    """Report a scheduler's SIGTERM to the agent, which arranges the stop."""
    if not script_owns_exit(rank):
        rank.raise_flag(Flag.TERM_SEEN)
        if rank.event_writer is not None:
            # This wakes the agent, so that it sees the flag at once.
            rank.event_writer.wake_agent()
