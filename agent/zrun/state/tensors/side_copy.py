"""Copies device tensors to the host on a stream of their own, while training goes on.

Nothing locks the tensors meanwhile, so the copy is verified by content. The device computes their checksums ahead of
the script's next kernel, and the host computes those of the finished copies. This finds a write of any kind and timing,
including one through `.data` or from a graph, and one that is undone before the copy ends.

    training thread    start: queue the checksums | forward and backward | order_after_copy | update
    another thread                                | run: queue the copies, wait for them, and verify them
"""

import os
import threading
import time
from collections.abc import Callable, Sequence
from itertools import chain, islice
from typing import Any, Final, NamedTuple

import torch

from zrun.core.errors import CheckpointError
from zrun.restart.models.checksums import Checksums, find_packs
from zrun.state.tensors.device_digests import gets_device_digest, join_checksums, pieces_of
from zrun.state.tensors.staging import Pair, Spread
from zrun.watch.objects.devices import bind_thread, is_capturing, is_event_done, record_event
from zrun.watch.objects.host_memory import split_at_pieces

_POLL_S: Final = 0.002
"""Events are polled at this interval, because `synchronize()` would keep a core spinning."""
_COPIES_PER_CALL: Final = 32
"""Copies that one call queues. Each call takes the GIL from the training thread."""


class SideStream:
    """The stream on which copies overlap with training, one at a time. Used on the training thread."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._module: Any = torch.get_device_module(device)
        with self._module.device(device):
            self._stream = self._module.Stream(device)
        self._copy: SideCopy | None = None
        self._pid = os.getpid()

    def accepts(self, tensor: torch.Tensor) -> bool:
        """Whether the tensor can be copied on this stream.

        Other layouts need a temporary tensor, whose memory the allocator would set aside for this stream.
        """
        return tensor.device == self.device and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())

    def start(self, pairs: Sequence[Pair], names: Sequence[str], hand_over: Callable[["SideCopy"], None]) -> "SideCopy":
        """Begin to copy each (target, source). All earlier work on the sources must have finished.

        Unless it raises, `hand_over` must have another thread call the copy's `run`.
        """
        copy = SideCopy(self.device, self._stream, pairs, names)
        hand_over(copy)
        self._copy = copy
        return copy

    def order_after_copy(self) -> None:
        """Make the current stream's further work wait for the copy. The host waits only until it is queued."""
        # A forked child lacks the thread that queues the copy, and would wait for it forever.
        if (copy := self._copy) is None or os.getpid() != self._pid:
            return
        stream = self._module.current_stream(self.device)
        # A stream that is capturing a CUDA graph must not wait for an event from outside that graph.
        if not is_capturing(stream) and (copies_event := copy.queued()) is not None:
            stream.wait_event(copies_event)

    def mark(self) -> Any:
        """Return an event that takes the time at which the current stream's work so far has finished."""
        return record_event(self.device, self._module.Event(enable_timing=True))


class _VerifiedTogether(NamedTuple):
    """Tensors of a copy, by index, that are verified together: a pack of small ones, or one large one."""

    indices: list[int]
    is_large: bool

    def packs_in(self, tensors: Sequence[torch.Tensor]) -> list[list[torch.Tensor]]:
        """Return what gets one checksum each, of the sources or of the targets."""
        if self.is_large:
            return [[piece] for piece in pieces_of(tensors[self.indices[0]])]
        return [[tensors[index] for index in self.indices]]


class SideCopy:
    """One overlapped copy. The training thread only queues the checksums, in the constructor.

    `run` does the rest on another thread: it fetches the checksums, queues the copies, waits for them and verifies
    them. It lets go of the sources once they are queued, so that the script can free them.
    """

    verified = 0
    """How many copies of this process were found intact. `zrun doctor --gpu` reports it."""

    def __init__(self, device: torch.device, stream: Any, pairs: Sequence[Pair], names: Sequence[str]) -> None:
        self._device = device
        self._stream = stream
        self._pairs = pairs
        self._names = names
        sources = [source for _, source in pairs]
        self._addresses = [source.data_ptr() for source in sources]
        """Where each source's memory was at the start. Another address means that the script has freed it."""
        self._groups = [_VerifiedTogether(pack, gets_device_digest(sources[pack[0]])) for pack in find_packs(sources)]
        self._sums = Checksums([pack for group in self._groups for pack in group.packs_in(sources)])
        self._checksums_event = record_event(device)
        """The device event that follows the checksums."""
        self._queueing_ended = threading.Event()
        self._copies_event: Any = None
        """The device event that follows the copies, while they are under way."""
        self._has_queued_all = False
        self.transfer_s = 0.0
        """How long the copies have taken, once `run` has returned."""

    def queued(self) -> Any:
        """Wait until no more copies will be queued. Return the event that follows them, or None if they are over."""
        self._queueing_ended.wait()
        return self._copies_event

    def wait(self) -> bool:
        """Wait until the device has stopped copying. Return whether it has copied every tensor."""
        _poll(self.queued())
        return self._has_queued_all

    def run(self, spread: Spread = map) -> dict[int, str]:
        """Raise CheckpointError unless the targets end up equal to the sources as they were at the start.

        Return the device digests of the tensors that get one, by index into the pairs.
        """
        targets = [target for target, _ in self._pairs]
        started_at = time.perf_counter()
        try:
            bind_thread(self._device)
            _poll(self._checksums_event)
            with torch.get_device_module(self._device).stream(self._stream):
                expected = self._queue_copies()
        finally:
            self._pairs = ()
            self._queueing_ended.set()
            _poll(self._copies_event)  # the targets may be freed after this call
            self._copies_event = None
        self.transfer_s = time.perf_counter() - started_at

        packs = [group.packs_in(targets) for group in self._groups]
        actual = spread(lambda pack: Checksums([pack]).result()[0], chain.from_iterable(packs))
        results = zip(expected, actual, strict=True)
        digests = {}
        for (indices, is_large), group_packs in zip(self._groups, packs, strict=True):
            on_device, on_host = zip(*islice(results, len(group_packs)), strict=True)
            if on_host != on_device:
                others = f" or one of {len(indices) - 1} other tensors" if len(indices) > 1 else ""
                raise CheckpointError(f"{self._names[indices[0]]}{others} changed before the optimizer's step")
            if is_large:
                digests[indices[0]] = join_checksums(on_host)
        SideCopy.verified += 1
        return digests

    def _queue_copies(self) -> list[str]:
        """Queue the copies, and return the sources' checksums. Those are fetched first, to free device memory."""
        self._require_own_stream()
        expected = self._sums.result()

        try:
            for start in range(0, len(self._pairs), _COPIES_PER_CALL):
                self._require_own_stream()
                parts = []
                for index, (target, source) in enumerate(self._pairs[start : start + _COPIES_PER_CALL], start):
                    if source.data_ptr() != self._addresses[index]:
                        raise CheckpointError(
                            f"the memory of {self._names[index]} was freed before the optimizer's step"
                        )
                    source.record_stream(self._stream)  # the script may free it
                    # Host memory is pinned in pieces, and CUDA rejects a copy that spans two of them.
                    parts += split_at_pieces(target, source)
                torch._foreach_copy_([into for into, _ in parts], [part for _, part in parts], non_blocking=True)
        finally:
            self._require_own_stream()
            self._copies_event = record_event(self._device)
        self._has_queued_all = True
        return expected

    def _require_own_stream(self) -> None:
        """Raise if the script captures a graph on this stream. torch hands out streams in rotation, so it may."""
        if is_capturing(self._stream):
            raise CheckpointError("the script captures a graph on the stream of the copy")


def _poll(event: Any) -> None:
    while event is not None and not is_event_done(event):
        time.sleep(_POLL_S)
