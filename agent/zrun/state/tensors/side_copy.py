"""Copies device tensors to the host on a stream of their own, while training goes on.

Nothing locks the tensors meanwhile, so the copy is verified by content. The device computes their checksums before
training continues, and the host computes those of the finished copies. This finds a write of any kind and timing,
including one through `.data` or from a graph, and one that is undone before the copy ends.
"""

import time
from collections.abc import Sequence
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError
from zrun.state.tensors.checksums import checksums
from zrun.state.tensors.devices import bind_thread, copy_to_host, is_capturing, record_event
from zrun.state.tensors.staging import Pair

_POLL_S: Final = 0.002
"""Waiting for an event would keep a core spinning."""
_PROBE_WORDS: Final = 5000


class SideStream:
    """One copy at a time. `start`, `fence` and `wait` run on the training thread, and `finish` on another."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._module: Any = torch.get_device_module(device)
        with self._module.device(device):
            self._stream = self._module.Stream(device)
        self._done: Any = None
        self._expected: list[tuple[str, torch.Tensor, str]] = []

    def can_verify(self) -> bool:
        """Whether the device computes the same checksums as the host."""
        probe = torch.arange(_PROBE_WORDS, device="cpu") * 0x1234567_89ABCDEF
        return checksums([probe.to(self.device)]) == checksums([probe])

    def accepts(self, tensor: torch.Tensor) -> bool:
        """Other layouts need a temporary tensor, whose memory the allocator would set aside for this stream."""
        return tensor.device == self.device and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())

    def start(self, pairs: Sequence[Pair], names: Sequence[str]) -> None:
        """Begin to copy each (target, source). All earlier work on the sources must have finished."""
        sums = checksums([source for _, source in pairs])
        self._expected = [*zip(names, (target for target, _ in pairs), sums, strict=True)]
        with self._module.device(self.device), self._module.stream(self._stream):
            try:
                for target, source in pairs:
                    source.record_stream(self._stream)  # the script may free it
                    copy_to_host(target, source)
            finally:
                self._done = record_event(self.device)

    def fence(self) -> None:
        """Make the current stream's further work wait for the copy. The host does not wait."""
        if (done := self._done) is not None:
            stream = self._module.current_stream(self.device)
            if not is_capturing(stream):
                stream.wait_event(done)

    def mark(self) -> Any:
        """Return an event that takes the time at which the current stream's work so far has finished."""
        return record_event(self.device, self._module.Event(enable_timing=True))

    def wait(self) -> None:
        while (done := self._done) is not None and not done.query():
            time.sleep(_POLL_S)

    def finish(self) -> None:
        """Wait for the copy, and raise CheckpointError unless it equals the tensors as they were at `start`."""
        try:
            bind_thread(self.device)
        finally:
            self.wait()  # the targets may be freed after this call
        expected, self._expected, self._done = self._expected, [], None
        for name, copy, checksum in expected:
            if checksums([copy]) != [checksum]:
                raise CheckpointError(f"{name} changed before the optimizer's step")
