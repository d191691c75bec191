"""Names the *tracers* that hold ranks stopped: debuggers and profilers that have attached through ptrace."""

from collections.abc import Callable, Mapping
from typing import Final

from zrun.agent.monitor.process_sample import ProcessSample
from zrun.agent.monitor.rank_rows import STOPPED_S
from zrun.core.host import procfs

_UNKNOWN: Final = "a debugger or profiler"


def describe_tracer(pid: int) -> str:
    """Return `gdb (pid 123)`. /proc names no tracer that is outside this container, or has just let go."""
    thread = procfs.read_number(procfs.PROC / f"{pid}/status", "TracerPid:")
    tracer = procfs.read_number(procfs.PROC / f"{thread}/status", "Tgid:") if thread else 0
    name = procfs.read_or_empty(procfs.PROC / f"{tracer}/comm").strip()
    return f"{name} (pid {tracer})" if name else _UNKNOWN


class TracerNotices:
    """Tells the user once of each tracer that has held a rank for more than a moment."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._announced: set[tuple[int, str]] = set()

    def update(self, samples: Mapping[int, ProcessSample]) -> None:
        for rank, sample in samples.items():
            if sample.tracer and sample.stopped_s >= STOPPED_S and (rank, sample.tracer) not in self._announced:
                self._announced.add((rank, sample.tracer))
                self._warn(
                    f"{sample.tracer} has paused rank {rank}; "
                    "zrun waits for it until another rank reaches the collective timeout"
                )
