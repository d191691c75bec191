"""Reads the job's settings, and records its events for the benchmark. Importing it has no effect."""

import functools
import json
import os
import sys
import threading
import time
import traceback
from pathlib import Path

_SAMPLE_S = 0.01
_MAX_SAMPLING_S = 120
_has_stepped = threading.Event()


@functools.cache
def settings() -> dict:
    return json.loads(os.environ["BENCHMARK_SETTINGS"])


@functools.cache
def attempt() -> int:
    return int(os.environ.get("ZRUN_ATTEMPT") or int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")) + 1)


@functools.cache
def _events_file() -> int:
    return os.open(os.environ["BENCHMARK_EVENTS"], os.O_WRONLY | os.O_APPEND)


def note(kind: str, **fields) -> None:
    event = {"kind": kind, "at": time.time(), "attempt": attempt(), **fields}
    os.write(_events_file(), f"{json.dumps(event)}\n".encode())


def note_start(first_line_at: float) -> None:
    """Call it first in `main`."""
    note("first-line", at=first_line_at)
    note("main", pid=os.getpid(), snapshots=os.environ.get("ZRUN_MEMORY"), heartbeats=os.environ.get("ZRUN_SHM_DIR"))
    if settings()["samples_stacks"] and attempt() > 1:
        threading.Thread(target=_sample_stacks, daemon=True).start()


def note_step(step: int) -> None:
    """The device is not synchronized, since that would change the job's timing."""
    if pause_s := settings().get("pause_s"):
        time.sleep(pause_s)
    note("step", step=step)
    _has_stepped.set()


def _sample_stacks() -> None:
    """Record the main thread's stack until the first step has ended."""
    ends_at = time.monotonic() + _MAX_SAMPLING_S
    while not _has_stepped.wait(_SAMPLE_S) and time.monotonic() < ends_at:
        innermost = sys._current_frames()[threading.main_thread().ident]  # noqa: SLF001 - it has no public name
        frames = [_describe_frame(frame.f_code, line) for frame, line in traceback.walk_stack(innermost)]
        del innermost
        note("stack", frames=frames[::-1])


@functools.cache
def _describe_frame(code, line: int) -> str:
    return f"{'/'.join(Path(code.co_filename).parts[-2:])}:{line} {code.co_name}"
