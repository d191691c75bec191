"""Importing this makes the null GPU compute: each CUDA kernel runs its CPU counterpart on the device's memory.

That memory is ordinary memory. A kernel first waits for its stream, so it is ordered like a real one, but the host
waits for it too. Random numbers come from the CPU's generator.
"""

import os
import warnings

import torch
from torch.utils._pytree import tree_map

_NOT_KERNELS = {
    *("empty", "empty_strided", "_efficientzerotensor", "resize_", "_resize_output_", "set_", "is_set_to"),
    *("_copy_from", "_local_scalar_dense", "zero_", "is_pinned", "record_stream", "_assert_async", "_fused_sdp_choice"),
}
"""These allocate, copy or answer questions, and work on the null GPU as they are."""
_CPU_KEYS = ("CPU", "CompositeExplicitAutograd", "CompositeExplicitAutogradNonFunctional")
_KERNELS = torch.library.Library("aten", "IMPL")


def _on_host(tensor):
    """A CPU tensor that shares the memory of a CUDA tensor."""
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    memory = tensor.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), torch.device("cpu"), memory.nbytes())
    view = torch.empty(0, dtype=tensor.dtype, device="cpu")
    view.set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())
    torch._C._set_conj(view, tensor.is_conj())
    torch._C._set_neg(view, tensor.is_neg())
    return view


def _kernel(operator):
    def run(*args, **kwargs):
        originals, devices = {}, []

        def to_host(value):
            if isinstance(value, torch.Tensor) and value.is_cuda:
                view = _on_host(value)
                originals[id(view)] = value
                devices.append(value.device)
                return view
            if isinstance(value, torch.device) and value.type == "cuda":
                devices.append(value)
                return torch.device("cpu")
            return None if isinstance(value, torch.Generator) else value

        def to_device(value):
            if not isinstance(value, torch.Tensor):
                return value
            result = originals.get(id(value))
            if result is not None and result.shape == value.shape:
                return result  # the operator has worked in place
            result = torch.empty_like(value, device=devices[0]) if result is None else result.resize_(value.shape)
            _on_host(result).copy_(value)
            return result

        with torch._C.DisableTorchFunction():
            args, kwargs = tree_map(to_host, (args, kwargs))
            torch.cuda.current_stream(devices[0]).synchronize()
            return tree_map(to_device, operator(*args, **kwargs))

    return run


def _rms_norm(values, _shape, weight=None, eps=None):
    """On CUDA, torch takes a fused kernel that has no CPU counterpart."""
    normed = values * torch.rsqrt(values.square().mean(-1, keepdim=True) + (eps or torch.finfo(values.dtype).eps))
    return normed if weight is None else normed * weight


def _install():
    has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
    for name in torch._C._dispatch_get_all_op_names():
        base, _, overload = name.removeprefix("aten::").partition(".")
        if not name.startswith("aten::") or base in _NOT_KERNELS:
            continue
        if (has_kernel(name, "CUDA") or name == "aten::copy_") and any(has_kernel(name, key) for key in _CPU_KEYS):
            operator = getattr(getattr(torch.ops.aten, base), overload or "default", None)
            if operator is not None and not operator.is_view:
                _KERNELS.impl(operator, _kernel(operator), "CUDA")


with warnings.catch_warnings(action="ignore"):  # about overriding a kernel
    _install()
for _enable in ("enable_flash_sdp", "enable_mem_efficient_sdp", "enable_cudnn_sdp"):  # they have no CPU counterpart
    getattr(torch.backends.cuda, _enable)(False)
torch.backends.cudnn.enabled = False
torch.nn.functional.rms_norm = _rms_norm
os.environ.setdefault("NULL_GPU_CARRY_MB", "32")
