"""Waits for an accelerator, records events on it, and checks its communicators.

These helpers avoid the calls of torch that would create a CUDA context on another rank's GPU.

Any call to the driver can block for as long as a kernel is stuck: another kernel's first launch waits for the GPU while
it holds the context's lock. Most of torch's calls keep the GIL meanwhile, which would stop the heartbeat and the abort.
So zrun's threads ask the driver through ctypes, which releases it. torch does so only to record or destroy an event.
"""

import ctypes
import functools
from collections.abc import Iterable
from typing import Any, Final

import torch
import torch.distributed as dist

_HOST_TYPES: Final = ("cpu", "meta")
_CAPTURE_MODE_RELAXED: Final = 2
"""CU_STREAM_CAPTURE_MODE_RELAXED: the thread may call CUDA while another one captures a graph."""
_NOT_READY: Final = 600
"""CUDA_ERROR_NOT_READY, and hipErrorNotReady."""


def accelerators(tensors: Iterable[torch.Tensor]) -> set[torch.device]:
    """The accelerator devices that hold any of these tensors."""
    return {device for device in {tensor.device for tensor in tensors} if device.type not in _HOST_TYPES}


def synchronize(devices: Iterable[torch.device]) -> None:
    """Wait for every stream: a step may update the weights on one that is no longer current when the step ends."""
    for device in devices:
        if device.type == "cuda":
            torch.cuda.synchronize(device)  # see record_event
        elif has_streams(device.type):
            torch.accelerator.synchronize(device)


def record_event(device: torch.device, event: Any = None) -> Any:
    """Record an event on the device's current stream. To reuse one, pass the `event` that an earlier call returned.

    Up to torch 2.14, `torch.Event` and `torch.accelerator.synchronize` switch back to the current device in a way that
    creates a context there. In a script that never calls `set_device`, that is rank 0's GPU.
    """
    if device.type == "cuda":
        cuda: Any = torch.cuda
        event = cuda.Event() if event is None else event
        event.record(cuda.current_stream(device))
    else:
        event = torch.Event(device) if event is None else event
        event.record(torch.accelerator.current_stream(device))
    return event


def is_event_done(event: Any) -> bool:
    """Like `event.query()`, for an event from `record_event`, but other threads run while the driver blocks."""
    if handle := getattr(event, "cuda_event", None):
        code = _driver_function("EventQuery")(ctypes.c_void_p(handle))
        if code == _NOT_READY and torch.version.hip:
            _driver_function("GetLastError")()  # or else the thread's next kernel launch would fail
        if code in {0, _NOT_READY}:
            return not code
    return bool(event.query())  # another kind of device, or an error, which torch raises in its usual form


@functools.cache
def _driver_function(name: str) -> Any:
    """Return a function of CUDA's driver or of HIP, by its name without the prefix `cu` or `hip`."""
    if torch.version.hip:
        # The runtime's file name varies, and the system may have a second one. A lookup in torch's own extension
        # searches the libraries that it is linked with.
        return getattr(ctypes.CDLL(torch._C.__file__), f"hip{name}")  # noqa: SLF001
    return getattr(ctypes.CDLL("libcuda.so.1"), f"cu{name}")


def bind_thread(device: torch.device) -> None:
    """Prepare one of zrun's threads for calls to the device.

    Without this, a thread's event query creates a context on GPU 0 and invalidates the script's graph capture.
    """
    torch.get_device_module(device).set_device(device.index)
    if device.type != "cuda":
        return
    if code := _driver_function("ThreadExchangeStreamCaptureMode")(ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED))):
        raise OSError(f"the driver refused to set the thread's capture mode (error {code})")


def is_capturing(stream: Any) -> bool:
    """Whether the stream's work goes into a graph. An old torch can tell that only for the current stream."""
    if hasattr(stream, "is_capturing"):
        return bool(stream.is_capturing())
    return stream.device.type == "cuda" and torch.cuda.is_current_stream_capturing()


@functools.cache
def has_streams(device_type: str) -> bool:
    """Whether `torch.accelerator` drives this kind of device. It does not drive lazy ones such as XLA."""
    if device_type in _HOST_TYPES or not torch.accelerator.is_available():
        return False
    current = torch.accelerator.current_accelerator()
    return current is not None and current.type == device_type


def communicator_failure(devices: Iterable[torch.device]) -> str | None:
    """Describe a failed communicator, if any. After a failure, queued kernels run on data that was never reduced."""
    groups = list(dist.distributed_c10d._world.pg_map) if dist.is_initialized() else []  # noqa: SLF001 - no public list
    for device in devices:
        for group in groups:
            try:
                backend: Any = group._get_backend(device)  # noqa: SLF001 - no public accessor
                status = backend.get_error().name
            except (AttributeError, RuntimeError):
                continue  # no backend for this device, or one that does not report errors
            if status != "SUCCESS":
                return f"process group {group.group_name} reports {status}"
    return None
