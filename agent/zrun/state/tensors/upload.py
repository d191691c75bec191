"""Copies stored bytes to a GPU through a few pinned buffers, on several threads."""

from collections.abc import Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, Final

import torch

from zrun.restart.models.byte_view import view_of
from zrun.watch.objects.host_memory import HostBuffer, allocate_host, split_at_pieces

BUFFER_BYTES: Final = 8 << 20


class Uploader:
    """Has one buffer for each of `threads`. While one thread's buffer is copied, the other threads fill theirs.

    Create it on the script's thread, and use it on others. The copies run on the script's current stream, and so after
    the kernels that have initialized their targets.
    """

    def __init__(self, device: torch.device, threads: int) -> None:
        self._module: Any = torch.get_device_module(device)
        self._device = device
        self._stream = self._module.current_stream(device)
        self._memory = HostBuffer(allocate_host(threads * BUFFER_BYTES), [device])
        self._free: SimpleQueue[torch.Tensor] = SimpleQueue()
        for buffer in torch.split(self._memory.data, BUFFER_BYTES):
            self._free.put(buffer)

    @contextmanager
    def buffer_for(self, target: torch.Tensor) -> Iterator[memoryview]:
        """Yield a buffer to fill, and then copy it to `target`, which is at most BUFFER_BYTES bytes on the device."""
        buffer = self._free.get()
        try:
            content = buffer[: len(target)]
            yield view_of(content)
            self._module.set_device(self._device.index)  # or else the thread would create a context on GPU 0
            with self._module.stream(self._stream):
                for host_part, device_part in split_at_pieces(content, target):
                    device_part.copy_(host_part)
        finally:
            self._free.put(buffer)
