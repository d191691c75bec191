"""Handles the signals that end a job while a process waits for one, usually to pass them on."""

import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

RELAYED: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


@contextmanager
def handling_signals(handle: Callable[[int], object], wanted: Iterable[int] = RELAYED) -> Iterator[None]:
    """Call `handle` for the signals that end a job, unless they are ignored. Only the main thread can do that."""
    is_main = threading.current_thread() is threading.main_thread()
    numbers = [number for number in wanted if is_main and signal.getsignal(number) not in (signal.SIG_IGN, None)]
    previous_handlers = {number: signal.signal(number, lambda received, _: handle(received)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
