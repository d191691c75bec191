"""Copies a profiler's trace and prints its top operators: `python -m zrun.agent.monitor.trace_summary TRACE COPY`.

It is a process of its own, because a trace may have a million events and the copy may meet stalled storage.
"""

import mmap
import os
import shutil
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from zrun.core.host.private_files import make_folder
from zrun.wire.profile import Operator

TOP: Final = 15
_ON_HOST: Final = frozenset({"cpu_op", "user_annotation", "cuda_runtime", "cuda_driver"})
_ON_DEVICE: Final = frozenset({"kernel", "gpu_memcpy", "gpu_memset"})
_LONGEST_NAME: Final = 200


class Event(msgspec.Struct, gc=False):
    """An event of Chrome's trace format. Times are in microseconds."""

    name: str = ""
    cat: str = ""  # the category
    pid: int | str = 0
    tid: int | str = 0
    ts: float = 0.0  # the start
    dur: float = 0.0


class _Trace(msgspec.Struct, rename="camel"):
    trace_events: list[Event]


class Summary(msgspec.Struct):
    """What this program prints. `why` says what could not be done."""

    copied: bool = False
    why: str = ""
    operators: list[Operator] = []
    kernels: list[Operator] = []


def top_operators(events: Iterable[Event]) -> list[Operator]:
    """Return the operators that took longest, without the time of those that they called."""
    threads: dict[object, list[Event]] = defaultdict(list)
    for event in events:
        threads[event.pid, event.tid].append(event)

    calls: Counter[str] = Counter()
    own_us: dict[str, float] = defaultdict(float)
    for thread_events in threads.values():
        # Rebuild the call stack from the times. Of two events that start together, the longer one is the caller.
        callers: list[Event] = []
        for event in sorted(thread_events, key=lambda call: (call.ts, -call.dur)):
            while callers and callers[-1].ts + callers[-1].dur <= event.ts:
                callers.pop()
            if callers:
                # Take this event's time from its caller's. An asynchronous operator may outlast its caller, so only
                # the overlap counts.
                own_us[callers[-1].name] -= min(event.dur, callers[-1].ts + callers[-1].dur - event.ts)
            calls[event.name] += 1
            own_us[event.name] += event.dur
            callers.append(event)

    longest = sorted(own_us, key=lambda name: -own_us[name])[:TOP]
    return [Operator(name[:_LONGEST_NAME], calls[name], max(0.0, own_us[name]) / 1e6) for name in longest]


def summarize(trace: Path, copy: Path) -> Summary:
    summary = Summary()
    try:
        with trace.open("rb") as source:
            make_folder(copy.parent)
            with os.fdopen(os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as target:
                shutil.copyfileobj(source, target)
            summary.copied = True
            with mmap.mmap(source.fileno(), 0, access=mmap.ACCESS_READ) as content:
                events = msgspec.json.decode(content, type=_Trace, strict=False).trace_events
    except (OSError, ValueError, msgspec.DecodeError) as error:
        summary.why = f"the trace could not be {'read' if summary.copied else 'stored'}: {error}"
        return summary

    summary.operators = top_operators(event for event in events if event.cat in _ON_HOST)
    summary.kernels = top_operators(event for event in events if event.cat in _ON_DEVICE)
    return summary


if __name__ == "__main__":
    os.nice(10)
    print(msgspec.json.encode(summarize(Path(sys.argv[1]), Path(sys.argv[2]))).decode())
