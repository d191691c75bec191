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
_CAPTURE_IMPLICIT: Final = 906
"""CUDA_ERROR_STREAM_CAPTURE_IMPLICIT: the default stream cannot be used while a blocking stream is being captured."""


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


def current_stream(device: torch.device) -> Any:
    """Return the thread's current stream on the device. On CUDA, it has the handle that `is_capturing` needs."""
    return torch.cuda.current_stream(device) if device.type == "cuda" else torch.accelerator.current_stream(device)


def record_event(device: torch.device, event: Any = None) -> Any:
    """Record an event on the device's current stream. To reuse one, pass the `event` that an earlier call returned.

    Up to torch 2.14, `torch.Event` and `torch.accelerator.synchronize` switch back to the current device in a way that
    creates a context there. In a script that never calls `set_device`, that is rank 0's GPU.
    """
    if event is None:
        cuda: Any = torch.cuda
        event = cuda.Event() if device.type == "cuda" else torch.Event(device)
    event.record(current_stream(device))
    return event


def is_event_done(event: Any) -> bool:
    """Like `event.query()`, for an event from `record_event`, but other threads run while the driver blocks."""
    if handle := getattr(event, "cuda_event", None):
        code = _call_driver("EventQuery", ctypes.c_void_p(handle))
        if code in {0, _NOT_READY}:
            return not code
    return bool(event.query())  # another kind of device, or an error, which torch raises in its usual form


def is_capturing(stream: Any) -> bool:
    """Whether work on the stream would go into a graph, or would break the capture of one.

    Any thread can ask about a `torch.cuda.Stream`. Of other streams, an old torch knows only the thread's current one.
    """
    if (handle := getattr(stream, "cuda_stream", None)) is not None:
        status = ctypes.c_int()
        code = _call_driver("StreamIsCapturing", ctypes.c_void_p(handle), ctypes.byref(status))
        if code in {0, _CAPTURE_IMPLICIT}:
            return bool(code or status.value)
    if hasattr(stream, "is_capturing"):
        return bool(stream.is_capturing())
    return stream.device.type == "cuda" and torch.cuda.is_current_stream_capturing()


def wait_for_driver(device: torch.device) -> None:
    """Block while the driver does, on a bound thread. Call it before a function of torch that asks with the GIL."""
    if device.type == "cuda" and not is_capturing(stream := current_stream(device)):
        _call_driver("StreamQuery", ctypes.c_void_p(stream.cuda_stream))


def gpus_with_context() -> list[torch.device]:
    """Return the NVIDIA GPUs that this process already uses. Call it only after the script has initialized CUDA."""
    flags = ctypes.c_uint()
    is_active = ctypes.c_int()
    devices = []
    for index in range(torch._C._cuda_getDeviceCount()):  # noqa: SLF001 - the public count reads the environment
        _require("DevicePrimaryCtxGetState", _driver_device(index), ctypes.byref(flags), ctypes.byref(is_active))
        if is_active.value:
            devices.append(torch.device("cuda", index))
    return devices


def bind_thread(device: torch.device) -> None:
    """Prepare one of zrun's threads for calls to a device that the script uses.

    Without this, a thread's event query creates a context on GPU 0 and invalidates the script's graph capture.
    """
    if device.type != "cuda":
        torch.get_device_module(device).set_device(device.index)
        return
    _require("ThreadExchangeStreamCaptureMode", ctypes.byref(ctypes.c_int(_CAPTURE_MODE_RELAXED)))
    if torch.version.hip:
        _require("SetDevice", device.index)
    else:
        _require("CtxSetCurrent", _primary_context(device.index))  # the runtime takes its current device from this


@functools.cache
def _primary_context(index: int) -> ctypes.c_void_p:
    context = ctypes.c_void_p()
    _require("DevicePrimaryCtxRetain", ctypes.byref(context), _driver_device(index))
    return context


@functools.cache
def _driver_device(index: int) -> ctypes.c_int:
    device = ctypes.c_int()
    _require("DeviceGet", ctypes.byref(device), index)
    return device


def _require(name: str, *arguments: object) -> None:
    if code := _call_driver(name, *arguments):
        raise OSError(f"the GPU's driver refused {name} (error {code})")


def _call_driver(name: str, *arguments: object) -> int:
    """Call CUDA's driver or HIP without the GIL, and return the error code. `name` lacks the prefix `cu` or `hip`."""
    code: int = _driver_function(name)(*arguments)
    if code and torch.version.hip:
        _driver_function("GetLastError")()  # or else the thread's next kernel launch would fail
    return code


@functools.cache
def _driver_function(name: str) -> Any:
    if torch.version.hip:
        # The runtime's file name varies, and the system may have a second one. A lookup in torch's own extension
        # searches the libraries that it is linked with.
        return getattr(ctypes.CDLL(torch._C.__file__), f"hip{name}")  # noqa: SLF001
    return getattr(ctypes.CDLL("libcuda.so.1"), f"cu{name}")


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
