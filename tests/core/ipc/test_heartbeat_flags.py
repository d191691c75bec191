"""Concurrent flag updates from signal handlers and threads are not lost."""

import signal
import time
from pathlib import Path
from typing import Any

from zrun.core.ipc.heartbeat import Flag, create_heartbeat, heartbeat_path
from zrun.core.ipc.heartbeat_reader import HeartbeatReader
from zrun.core.ipc.heartbeat_writer import HeartbeatWriter


def test_a_flag_that_a_signal_handler_raises_while_another_is_being_raised_stays_up(tmp_path: Path) -> None:
    create_heartbeat(heartbeat_path(tmp_path, 0), 0, 1, 0.0)
    writer, reader = HeartbeatWriter(heartbeat_path(tmp_path, 0)), HeartbeatReader(heartbeat_path(tmp_path, 0))
    rings = 0

    def ring(*_: Any) -> None:
        nonlocal rings
        rings += 1
        change = writer.raise_flag if rings % 2 else writer.lower_flag
        change(Flag.TERM_SEEN)

    before = signal.signal(signal.SIGALRM, ring)
    lost = 0
    deadline = time.monotonic() + 1.0
    try:
        while rings <= 100 or time.monotonic() < deadline:
            rung = rings
            signal.setitimer(signal.ITIMER_REAL, 0.00005)  # once: a handler must not be interrupted by itself
            while rings == rung:
                writer.raise_flag(Flag.IN_LOADER)
                writer.lower_flag(Flag.IN_LOADER)
            lost += (Flag.TERM_SEEN in reader.read().flags) != bool(rings % 2)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert lost == 0
