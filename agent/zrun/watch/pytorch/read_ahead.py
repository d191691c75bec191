"""Finds out which batch the script gets for a read from its DataLoader, so that a fault is blamed on the right one.

A prefetcher between the two hands out each batch only after it has read the next. For well-known callers, the stack
tells how far the reads are ahead. For any other, the pattern of the first reads does.
"""

import dis
import inspect
import sys
from collections import deque
from types import FrameType
from typing import Final

from zrun.watch.pytorch.batch_names import NamedBatch

_MAX_PREFETCH_DEPTH: Final = 2
_MAX_SEARCHED_FRAMES: Final = 32
"""How many frames are searched for the caller of a read. A captured loop reads from deep inside zrun."""
_LIGHTNING: Final = ("lightning.pytorch", "pytorch_lightning")
_PASSING_ON: Final = (
    "zrun.",
    "tqdm.",
    "torchdata.stateful_dataloader.",
    *(f"{package}.utilities.combined_loader" for package in _LIGHTNING),
)
"""Modules that hand each batch on at once."""
_FETCHERS: Final = tuple(f"{package}.loops.fetchers" for package in _LIGHTNING)


class ReadAhead:
    """Follows one pass over a loader, and works out its `prefetch_depth`: by how many batches the reads are ahead.

    A *burst* is a run of reads with no computation between them. A prefetcher that is ahead by n batches shows as a
    first burst of n + 1 reads, followed by single reads.

    For example, by the lengths of the bursts:

        1, 1, 1    depth 0    an ordinary loop
        2, 1, 1    depth 1    a prefetcher, whose read of batch 3 hands out batch 2
        2, 2, 2    depth 0    two micro-batches in each step
        9, 1, 1    depth 0    too many for a prefetcher, so the script has skipped batches
    """

    def __init__(self, name: str) -> None:
        self.prefetch_depth: int | None = None
        """None until it is known."""
        self.batches_to_skip = 0
        """How many more batches the caller reads only to skip them."""
        self.name = name
        """The name of the pass in the record of batches."""
        self._recent: deque[NamedBatch | None] = deque(maxlen=_MAX_PREFETCH_DEPTH + 1)
        """The batches of the latest reads, the newest last."""
        self._bursts: list[int] = []
        """The number of reads in each burst so far."""
        self._last_work_count: object = None

    def record_read(self, batch: NamedBatch | None, work_count: object) -> list[NamedBatch]:
        """Count a read, and return the batches that it gives to the script.

        `batch` is None for the read that finds the end. `work_count` counts the script's autograd nodes and updates,
        so a read with the same value as the previous one belongs to the same burst.
        """
        if self.batches_to_skip:
            self.batches_to_skip -= 1
            return []

        self._recent.append(batch)
        if self.prefetch_depth is None:
            if work_count != self._last_work_count:
                self._last_work_count = work_count
                self._bursts.append(0)
            self._bursts[-1] += 1
            self.prefetch_depth = _depth_from_bursts(self._bursts)

        if self.prefetch_depth is None:
            # It is too early to tell, so return every batch that the script may have received. During the first burst,
            # that is the one just read. After bursts of 2 and 1, it is batch 2 behind a prefetcher, and batch 3 if not.
            first_burst, *later_bursts = self._bursts
            candidate_count = first_burst if later_bursts else 1
            return [candidate for candidate in list(self._recent)[-candidate_count:] if candidate is not None]

        if len(self._recent) <= self.prefetch_depth:  # the prefetcher is still filling up
            return []
        handed_out = self._recent[-1 - self.prefetch_depth]
        return [] if handed_out is None else [handed_out]


def _depth_from_bursts(bursts: list[int]) -> int | None:
    """Return how far the reads are ahead, or None if it is too early to tell. The last burst may still grow."""
    if bursts[0] > _MAX_PREFETCH_DEPTH + 1:  # skipped batches
        return 0
    if len(bursts) == 1:
        return None

    first, second, *later = bursts
    if first == 1 or second > 1:  # an ordinary loop, or micro-batches
        return 0
    # The second burst is known to be a single read only once a third has begun.
    return first - 1 if later else None


def learn_from_caller(reader: ReadAhead) -> None:
    """Set by how many batches the caller reads ahead, if it is a known loader or a plain `for` loop."""
    # Go up the stack to the first frame that does more than hand the batch on.
    frame = sys._getframe(1)  # noqa: SLF001
    for _ in range(_MAX_SEARCHED_FRAMES):
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(_PASSING_ON) or frame.f_back is None:
            break
        frame = frame.f_back
    else:
        return  # no caller was found, so the bursts will decide

    caller = (module, frame.f_code.co_name)
    if _is_plain_loop(frame):
        reader.prefetch_depth = 0
    elif caller == ("accelerate.data_loader", "__iter__"):
        reader.prefetch_depth = 1
        reader.batches_to_skip = getattr(frame.f_locals.get("self"), "skip_batches", 0)
    elif caller == ("accelerate.data_loader", "_fetch_batches"):
        # With Accelerate's `dispatch_batches`, rank 0 reads for all ranks, so a read does not tell what this rank gets.
        # With a value beyond the batches that ReadAhead remembers, `record_read` returns none.
        reader.prefetch_depth = _MAX_PREFETCH_DEPTH + 1
    elif module in _FETCHERS and hasattr(fetcher := frame.f_locals["self"], "prefetch_batches"):
        # Lightning prefetches only from a loader without a length.
        reader.prefetch_depth = fetcher.prefetch_batches if fetcher.length is None else 0


def _is_plain_loop(frame: FrameType) -> bool:
    """Whether the frame reads with a `for` statement. A generator does not count, since it may be a prefetcher."""
    code = frame.f_code
    return not code.co_flags & inspect.CO_GENERATOR and code.co_code[frame.f_lasti] == dis.opmap["FOR_ITER"]
