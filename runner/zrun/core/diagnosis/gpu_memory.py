"""Reads the figures in torch's error for a full GPU, and tells what has filled it.

Only the message has the figures of that moment: the exception frees the step's tensors as it unwinds.
"""

import re
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from zrun.core.diagnosis.measurements import GpuSteps
from zrun.core.strings.formatting import format_size

_SIZE: Final = r"(\d+(?:\.\d+)?) (bytes|[KMG]iB)"
_UNITS: Final = {"bytes": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
_CONTEXT_BYTES: Final = 2 << 30
"""An allowance for the process's CUDA context and NCCL's buffers, if the driver has not said what it holds."""
_OTHERS_SHARE: Final = 0.1
_CACHED_SHARE: Final = 0.05
_GROWTH_SHARE: Final = 0.02
"""Other processes, the cache and growth are not blamed below these shares of the capacity, which are ordinary."""
_GROWTH_SHARE_OF_ROOM: Final = 1 / 3
"""Growth is blamed only if it has taken this share of the memory that the first steps left free."""
_FAR_LARGER: Final = 1.25
"""A step that needs this many times the earlier peak is the sole cause."""


class Filler(Enum):
    """Why an allocation did not fit."""

    GROWTH = auto()
    LARGER_STEP = auto()
    OTHER_PROCESS = auto()
    FRAGMENTATION = auto()
    FRACTION = auto()
    """The process has limited itself to a part of the GPU."""


@dataclass(frozen=True, slots=True)
class GpuFigures:
    """The state of the GPU's memory at the allocation that failed, in bytes."""

    requested: int
    total: int
    free: int
    allocated: int
    cached: int
    """Reserved by torch, but not allocated."""
    own: int | None = None
    """All that the process holds, according to the driver. In a container, torch cannot find that."""
    process_limit_bytes: int | None = None
    """The limit that the process has set itself, if any."""

    @property
    def needed(self) -> int:
        return self.allocated + self.requested

    @property
    def other_processes_bytes(self) -> int:
        """What other processes hold, at least."""
        own = self.own or (self.allocated + self.cached + _CONTEXT_BYTES)
        return max(0, self.total - self.free - own)

    def describe(self) -> str:
        return (
            f"torch asked for {format_size(self.requested)} on a GPU of {format_size(self.total)}, with "
            f"{format_size(self.allocated)} in tensors, {format_size(self.cached)} in its cache and "
            f"{format_size(self.free)} free"
        )


def parse_figures(message: str) -> GpuFigures | None:
    """Return None unless the error comes from torch's caching allocator."""

    def find(pattern: str) -> int | None:
        """Return the bytes at the place of `{}` in the pattern, as in `Tried to allocate 2.00 GiB`."""
        match = re.search(pattern.format(_SIZE), message)
        return int(float(match[1]) * _UNITS[match[2]]) if match else None

    requested = find("Tried to allocate {}")
    total = find("total capacity of {}")
    free = find("{} is free")
    allocated = find("{} is allocated by PyTorch")
    cached = find("{} is reserved by PyTorch but unallocated")
    if requested is None or total is None or free is None or allocated is None or cached is None:
        return None
    return GpuFigures(
        requested=requested,
        total=total,
        free=free,
        allocated=allocated,
        cached=cached,
        own=find("this process has {}"),
        process_limit_bytes=find("{} allowed;"),
    )


def find_fillers(figures: GpuFigures, steps: GpuSteps | None) -> set[Filler]:
    """Return the causes that the figures support. `steps` describes the earlier steps, if there were enough.

    `steps` has the memory in tensors between two steps (`resting`) and at the `peak`. The `early_` keys have the same
    for the first steps. The causes, with examples for a GPU of 80 GiB:

        GROWTH           the early peak was 50 GiB, and the resting memory has since grown by 10 of the other 30
        LARGER_STEP      this step needs more than any earlier one
        OTHER_PROCESS    other processes hold 8 GiB or more, and the request would fit without them
        FRAGMENTATION    torch's cache holds 4 GiB or more, and the request would fit if that were in one piece
        FRACTION         the GPU has room, but `set_per_process_memory_fraction` forbids its use
    """
    capacity = min(figures.total, figures.process_limit_bytes or figures.total)
    if steps is not None:
        early_room = capacity - figures.other_processes_bytes - steps["early_peak"]
        growth = steps["resting"] - steps["early_resting"]
        if growth >= max(_GROWTH_SHARE * capacity, _GROWTH_SHARE_OF_ROOM * early_room):
            return {Filler.GROWTH}
        # So large a step would hardly fit even without other processes and fragmentation, so neither is named.
        if figures.needed >= _FAR_LARGER * steps["peak"]:
            return {Filler.LARGER_STEP}

    fillers: set[Filler] = set()
    if steps is not None and figures.needed > steps["peak"]:
        fillers.add(Filler.LARGER_STEP)

    fits_without_others = (
        figures.free < figures.requested <= figures.free + figures.cached + figures.other_processes_bytes
    )
    if fits_without_others and figures.other_processes_bytes >= _OTHERS_SHARE * figures.total:
        fillers.add(Filler.OTHER_PROCESS)

    # What torch could still get from the driver, within the process's own limit.
    obtainable = min(figures.free, capacity - figures.allocated - figures.cached)
    fits_with_cache = figures.requested <= obtainable + figures.cached
    if fits_with_cache and figures.cached >= _CACHED_SHARE * capacity:
        fillers.add(Filler.FRAGMENTATION)

    fits_without_limit = obtainable < figures.requested <= figures.free
    if fits_without_limit and capacity < figures.total:
        fillers.add(Filler.FRACTION)
    return fillers
