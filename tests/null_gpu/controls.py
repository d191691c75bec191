"""What a script can make its null GPU do, and ask of it.

Importing this also makes `tensor.max()` compute, on the host, because `all_gather_object` depends on it.
"""

import ctypes
import warnings

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

_LIBRARY = ctypes.CDLL("libcuda.so.1")
_CYCLES_PER_S = 1.5e9
_CUDA_ERROR_ECC_UNCORRECTABLE = 214
_CUDA_ERROR_ASSERT = 710

_KERNELS = torch.library.Library("aten", "IMPL")


def compute_on_host(name):
    """Make the default overload of an operator, such as `take`, give its real result. It then waits for the stream."""

    def kernel(*arguments):
        device = tree_leaves(arguments)[0].device
        return getattr(torch, name)(*tree_map_only(torch.Tensor, torch.Tensor.cpu, arguments)).to(device)

    with warnings.catch_warnings(action="ignore"):  # about overriding a kernel
        _KERNELS.impl(name, kernel, "CUDA")


compute_on_host("max")


def busy(seconds):
    """Enqueue a kernel that occupies the current stream for this long."""
    torch.cuda._sleep(int(seconds * _CYCLES_PER_S))


def first_launch():
    """Wait for the device as a kernel's first launch does: without the GIL, but blocking all other calls to CUDA."""
    _LIBRARY.null_gpu_first_launch()


def blocking_stream():
    """A stream that synchronizes with the default one, as those of other libraries may."""
    handle = ctypes.c_void_p()
    _LIBRARY.cudaStreamCreateWithFlags(ctypes.byref(handle), 0)
    return torch.cuda.ExternalStream(handle.value)


def ecc_error():
    """From now on, every CUDA call of this process fails."""
    _LIBRARY.null_gpu_fail(_CUDA_ERROR_ECC_UNCORRECTABLE)


def device_assert():
    """Like `ecc_error`, with the error of a kernel whose assertion has failed."""
    _LIBRARY.null_gpu_fail(_CUDA_ERROR_ASSERT)


def cut_link():
    """This rank's collectives no longer finish, and its communicators report a network error."""
    _LIBRARY.null_gpu_cut_link()


def calls(name):
    """How often this process has made a call, such as `cudaDeviceSynchronize`, `kernel` or `pageable copy`."""
    return _LIBRARY.null_gpu_calls(name.encode())


def contexts():
    """The devices on which this process has a context."""
    return [index for index in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(index)]
