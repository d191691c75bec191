"""Remembers the batch in training and its place in the epoch, for the report of an error. It does not import torch."""

import json
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from zrun.core.batches.step_data import BatchContents, EpochPlace
from zrun.core.ipc.events import RankEventKind
from zrun.core.strings.formatting import format_list
from zrun.formats.batches.records import describe_stream_batches
from zrun.watch.rank.context import RankContext

_MAX_LISTED: Final = 64
"""The most samples that a message names."""
_MAX_REPORTED: Final = 1024
"""A batch with more samples is reported without its indices."""
_COMPARED_BATCHES: Final = 16
"""How many batches `_usual_size` looks at."""


def describe_samples(indices: list[Any]) -> str:
    return f"{'sample' if len(indices) == 1 else 'samples'} {format_list(indices, _MAX_LISTED)}"


class StepData:
    """Holds the micro-batches of the current step, and the steps at which the last two epochs began.

    Whatever hands out the training batches calls `begin_epoch`, `add` and `release`. Those calls only store references,
    because they are made in every step. An error's report works out the rest.
    """

    def __init__(self, rank: RankContext) -> None:
        self.data_parallel_rank: int | None = None
        """Set by a Session. It tells this rank's share of a batch from the others'."""
        self.is_reading = False
        """A read is under way or has failed, so an error is not about the micro-batches so far."""
        self.step = 0
        """The step of the latest training batch."""
        self.batch_count = 0
        """How many training batches the script has received."""
        self.read_updated_step: weakref.WeakMethod[Callable[[], int | None]] | None = None
        """Set by a Session. It returns the Session's current step if an optimizer has stepped in it."""
        self._rank = rank
        self._micro_batches: list[tuple[str, int | None]] = []
        """The micro-batches, such as ("[4, 9]", None) for two samples, or ("", 17) for a stream's 17th batch."""
        self._recent: deque[str] = deque(maxlen=_COMPARED_BATCHES)
        """The samples of the epoch's latest micro-batches, for `_usual_size`."""
        self._epoch_starts: deque[int] = deque(maxlen=2)
        self._is_whole_epoch = False

    def begin_epoch(self, step: int, *, is_whole: bool = False) -> None:
        """Note that `step` has the first batch of a pass. `is_whole` says that no resume has cut the pass short."""
        self._recent.clear()
        if step not in self._epoch_starts:  # a step may read several loaders
            # Only a process's first pass can have been cut short, and only if it begins after step 1.
            self._is_whole_epoch = is_whole or step == 1 or bool(self._epoch_starts)
            self._epoch_starts.append(step)

    def resume_at(self, step: int) -> None:
        """Correct the current step, whose batches were read before zrun knew that the script has resumed."""
        self.step = step
        if self._epoch_starts:
            self._epoch_starts.clear()
            self.begin_epoch(step)

    def add(self, step: int, samples: str, stream_number: int | None) -> None:
        """Add a micro-batch, by its indices as a list in JSON, or else by its number in a stream."""
        self.is_reading = False
        self.step = step
        self.batch_count += 1
        self._micro_batches.append((samples, stream_number))
        self._recent.append(samples)

    def release(self) -> None:
        """Note that the script no longer trains on the micro-batches so far."""
        self._micro_batches = []

    def describe(self) -> str:
        """Return the samples of the batch, or its position in a stream."""
        indices = self._indices()
        numbers = [number for _, number in self._micro_batches if number is not None]
        phrases = []
        if indices:
            phrases.append(describe_samples(indices))
        if numbers:
            share = "" if self.data_parallel_rank is None else f"share {self.data_parallel_rank} of "
            phrases.append(share + describe_stream_batches(numbers))
        return " and ".join(phrases) or "its batch"

    def describe_batch(self) -> BatchContents | None:
        """Describe the training batch that the script has received. Return None unless it is in that batch's step."""
        heartbeat = self._rank.heartbeat
        if not self._micro_batches or heartbeat is None:
            return None
        if heartbeat.completed_step() >= self.step:
            return None  # the batch's step is over, as during an evaluation
        if self.is_reading:
            return None  # an error now concerns the next batch

        indices = self._indices()
        if len(indices) > _MAX_REPORTED:
            indices = []
        return {"samples": self.describe(), "indices": indices, "usual_size": self._usual_size()}

    def is_after_update(self, step: int | None) -> bool:
        """Whether a Session has made its update in `step`, which goes on until the end of the loop's body."""
        read = self.read_updated_step() if self.read_updated_step is not None else None
        return step is not None and read is not None and read() == step

    def epoch_place(self) -> EpochPlace | None:
        """Return which step of its epoch this is, and the step at which the older of the last two epochs began.

        With epochs from steps 1 and 101, step 103 has `place` 3 and `since` 1. The place is None if a resume may have
        cut the epoch short.
        """
        if not self._epoch_starts:
            return None

        place = self.step - self._epoch_starts[-1] + 1
        return {"place": place if self._is_whole_epoch else None, "since": self._epoch_starts[0]}

    def announce_synchronized(self, step: int, step_data: str | None = None) -> None:
        """Tell the agent that the device has finished the steps before `step`, and what it computes next.

        After a device error, NCCL's watchdog usually aborts the process before it can report anything.
        So an attempt that searches for the step of such an error waits for the device, and sends this in advance.
        """
        self._rank.note(
            RankEventKind.SYNCHRONIZED, step=step, device_step=step - 1, step_data=step_data, data=self.describe_batch()
        )

    def _indices(self) -> list[Any]:
        return [index for samples, _ in self._micro_batches for index in json.loads(samples or "[]")]

    def _usual_size(self) -> int | None:
        """Return the size of the preceding batches, if they all have one size and the newest is smaller.

        Sizes of 32, 32, 32, 7 give 32. Such a short last batch may explain an error about shapes.
        """
        sizes = [len(json.loads(samples or "[]")) for samples in tuple(self._recent)]
        if len(set(sizes[:-1])) == 1 and sizes[-1] < sizes[0]:
            return sizes[0]
        return None
