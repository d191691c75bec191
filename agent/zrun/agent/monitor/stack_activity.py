"""Recognizes a stack inside a save, a compilation or an evaluation, during which a set `watchdog.patience` pauses.

Only suspected ranks are sampled, first when they become suspects and then every few seconds while they stall.
A stack is judged by the paths of the source files in it.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from zrun.core.ipc.heartbeat_reader import HeartbeatState

RESAMPLE_S: Final = 5.0
FRESH_S: Final = 15.0
"""Older samples are ignored."""
_SAVES: Final = re.compile(r"torch/serialization\.py|torch/distributed/checkpoint/|safetensors/")
_JOINS_THREADS_AT_EXIT: Final = re.compile(r"Stack \(.*threading\.py\", line \d+ in _shutdown", re.DOTALL)
"""Matches a dump of only the main thread, which is joining the other threads at exit. One of those may be saving."""
_ALWAYS_BUSY: Final = re.compile(
    _SAVES.pattern + r"|torch/_dynamo/(convert_frame|symbolic_convert)\.py"
    r"|torch/_inductor/(async_compile|codecache|scheduler|graph|select_algorithm)\.py|triton/(compiler|runtime/build)"
    r"|torch/utils/cpp_extension\.py"
)
"""Code that saves, loads or compiles. A rank in it counts as busy even if it uses no CPU."""
_BUSY_IF_USING_CPU: Final = re.compile(
    r"torch/utils/_contextlib\.py|torch/(autograd|profiler)/profiler|[/(]subprocess\.py"
)
"""Code in which a rank counts as busy only while it or a child process uses CPU.

`_contextlib.py` wraps functions under `@torch.no_grad()`, such as `generate`. The others write a profile, or wait for
another program.
"""
_IDLE_CPU: Final = 0.05
"""A process tree that uses fewer cores than this is idle."""
_MAIN: Final = re.compile(r'^Thread \S+ .*"MainThread"|^Current thread', re.MULTILINE)


def works(stack: str) -> bool:
    """Whether the main thread is saving, loading or compiling. `stack` comes from faulthandler or py-spy."""
    return _ALWAYS_BUSY.search(_of_main_thread(stack)) is not None


def saving_ranks(stacks: Mapping[int, str]) -> frozenset[int]:
    """Return the ranks in which any thread is, or may be, in the code that writes a checkpoint."""
    return frozenset(
        rank for rank, stack in stacks.items() if _SAVES.search(stack) or _JOINS_THREADS_AT_EXIT.match(stack)
    )


def computes(stack: str) -> bool:
    """Whether the main thread is in a long call that counts as work while the rank or a child uses CPU."""
    return _BUSY_IF_USING_CPU.search(_of_main_thread(stack)) is not None


def _of_main_thread(stack: str) -> str:
    """Extract the main thread's block. faulthandler does not name threads, but prints the main one last."""
    blocks = [block for block in stack.split("\n\n") if block.strip()]
    return next((block for block in blocks if _MAIN.search(block)), blocks[-1] if blocks else "")


@dataclass(frozen=True, slots=True)
class _Sample:
    progress: tuple[int, int, int]
    """The rank's counters of progress when the stack was taken."""
    at: float
    is_busy: bool
    is_busy_if_using_cpu: bool
    stack: str


class StackActivity:
    """The latest stack samples of one attempt's local ranks. Times are monotonic.

    `record` stores the stacks that the agent has taken, and `due` says when to take them again. A sample holds only
    until the rank makes progress. For each report, `is_busy` judges the sample, and `take_new` passes it on to the
    search for deliberate waits (waiting.py).
    """

    def __init__(self) -> None:
        self._samples: dict[int, _Sample] = {}
        self._unread: set[int] = set()

    def record(self, stacks: Mapping[int, str], heartbeats: Mapping[int, HeartbeatState], now: float) -> None:
        """Record new stack samples."""
        for rank, stack in stacks.items():
            if rank in heartbeats:
                self._samples[rank] = _Sample(place_of(heartbeats[rank]), now, works(stack), computes(stack), stack)
                self._unread.add(rank)

    def take_new(self, heartbeat: HeartbeatState) -> str | None:
        """Return the rank's newest stack once, unless the rank has moved since."""
        sample = self._samples.get(heartbeat.rank)
        unread = heartbeat.rank in self._unread
        self._unread.discard(heartbeat.rank)
        return sample.stack if unread and sample is not None and sample.progress == place_of(heartbeat) else None

    def due(self, heartbeats: Mapping[int, HeartbeatState], now: float) -> list[int]:
        """Drop the samples of ranks that have made progress, and return the ranks that are due for a new sample."""
        moved = [
            rank
            for rank, sample in self._samples.items()
            if rank not in heartbeats or place_of(heartbeats[rank]) != sample.progress
        ]
        for rank in moved:
            del self._samples[rank]

        # A rank inside a collective is known to be waiting, so it needs no further sample.
        return [
            rank
            for rank, sample in self._samples.items()
            if now - sample.at >= RESAMPLE_S and not heartbeats[rank].in_collective
        ]

    def is_busy(self, heartbeat: HeartbeatState, now: float, cpu: float) -> bool:
        """Whether the rank's stack shows work. `cpu` is the number of cores that its process tree uses."""
        sample = self._samples.get(heartbeat.rank)
        if sample is None or sample.progress != place_of(heartbeat) or now - sample.at >= FRESH_S:
            return False
        return sample.is_busy or (sample.is_busy_if_using_cpu and cpu >= _IDLE_CPU)


def place_of(heartbeat: HeartbeatState) -> tuple[int, int, int]:
    """Return the rank's counters of progress. While they stay the same, it has not moved."""
    return heartbeat.progress_count, heartbeat.collectives_entered, heartbeat.collectives_finished
