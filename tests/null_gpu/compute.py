"""Makes the null GPU compute: each CUDA kernel runs its CPU counterpart on the device's memory.

That memory is ordinary memory. A kernel first waits for its stream, so it is ordered like a real one, but the host
waits for it too. The rules of CUDA that a resume can break still hold: mixed devices raise, random numbers come from
the device's generators, and copies to pinned memory are asynchronous.

With `autoload/` on the search path, torch calls `install` at the end of its own import.
"""

import contextlib
import functools
import hashlib
import os
import threading
import warnings

import torch

_NOT_KERNELS = {
    *("empty", "empty_strided", "_efficientzerotensor", "resize_", "_resize_output_", "set_", "is_set_to"),
    *("_local_scalar_dense", "is_pinned", "record_stream", "_fused_sdp_choice"),
}
"""These allocate or answer questions, and work on the null GPU as they are."""
_COPIES = {"copy_", "_foreach_copy_"}
_COMPOSITES = {"aten::copy_", "aten::convolution", "aten::convolution_backward"}
"""These have no CUDA kernel of their own, but choose code that exists only for CUDA."""
_HOST = torch.device("cpu")
_KERNELS = torch.library.Library("aten", "IMPL")


class _ThreadState(threading.local):
    is_checking_devices = False


_thread = _ThreadState()


def _map(function, value):
    """Like torch's `tree_map`, which would cost more than most kernels."""
    if isinstance(value, tuple):
        return tuple([_map(function, item) for item in value])
    if isinstance(value, list):
        return [_map(function, item) for item in value]
    if isinstance(value, dict):
        return {key: _map(function, item) for key, item in value.items()}
    return function(value)


def _on_host(tensor):
    """Return a CPU tensor that shares the memory of a CUDA tensor."""
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=_HOST)
    memory = tensor.untyped_storage()
    if not memory.nbytes():
        raise RuntimeError("CUDA error: an illegal memory access was encountered (the tensor's storage is freed)")

    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), _HOST, memory.nbytes())
    view = torch.empty(0, dtype=tensor.dtype, device=_HOST)
    view.set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())
    torch._C._set_conj(view, tensor.is_conj())
    torch._C._set_neg(view, tensor.is_neg())
    return view


@contextlib.contextmanager
def _drawing_from(generator):
    """Derive the CPU's random numbers from a CUDA generator's seed and offset, and advance only that offset."""
    if generator.device.type != "cuda":
        raise RuntimeError(f"Expected a 'cuda' device type for generator but found '{generator.device.type}'")
    offset = generator.get_offset()
    generator.set_offset(offset + 4)  # torch accepts only multiples of 4
    seed = hashlib.sha256(b"%d %d" % (generator.initial_seed(), offset)).digest()[:4]

    host_state = torch.default_generator.get_state()
    torch.default_generator.manual_seed(int.from_bytes(seed))
    try:
        yield
    finally:
        torch.default_generator.set_state(host_state)


def _generator(arguments, device):
    for argument in arguments:
        if isinstance(argument, torch.Generator):
            return argument
    return torch.cuda.default_generators[torch.cuda._get_device_index(device, optional=True)]


def _check_devices(cuda_kernel, keys, args, kwargs):
    """Let torch's CUDA code judge a mix of devices. It runs on clones, and the null GPU drops its kernels."""
    args, kwargs = _map(lambda value: value.clone() if torch.is_tensor(value) else value, (args, kwargs))
    _thread.is_checking_devices = True
    try:
        cuda_kernel.call_boxed(keys, *args, **kwargs)
    finally:
        _thread.is_checking_devices = False


def _compute(operator, device, args, kwargs):
    originals = {}

    def to_host(value):
        if isinstance(value, torch.Tensor) and value.is_cuda:
            view = _on_host(value)
            originals[id(view)] = value
            return view
        if isinstance(value, torch.device):
            return _HOST
        if isinstance(value, torch.Generator):
            return None
        return value

    def to_device(value):
        if not isinstance(value, torch.Tensor):
            return value
        result = originals.get(id(value))
        if result is None:
            result = torch.empty_like(value, device=device)
        elif result.shape == value.shape:
            return result  # the operator has worked in place
        else:
            result.resize_(value.shape)
        _on_host(result).copy_(value)
        return result

    torch.cuda.current_stream(device).synchronize()
    args, kwargs = _map(to_host, (args, kwargs))
    return _map(to_device, operator(*args, **kwargs))  # raises if the operator has no CPU kernel


def _is_blocking_read(target, source, non_blocking=False):
    return target.is_cpu and source.is_cuda and not non_blocking


def _replace_kernel(operator, name):
    cuda_kernel = torch.library.get_kernel(operator, "CUDA")
    is_random = torch.Tag.nondeterministic_seeded in operator.tags

    def kernel(keys, *args, **kwargs):
        if _thread.is_checking_devices:
            if not operator._schema.returns:
                return None  # such as an assertion, which would judge values that no kernel has computed
            return cuda_kernel.call_boxed(keys, *args, **kwargs)

        with torch._C.DisableTorchFunction():
            arguments = []
            _map(arguments.append, (args, kwargs))
            devices = {argument.device for argument in arguments if isinstance(argument, torch.Tensor)}
            if len(devices) > 1:
                if name in _COPIES:  # a transfer: asynchronous with pinned memory, and at the link's rate
                    if name == "copy_" and _is_blocking_read(*args, **kwargs):
                        # On CUDA, this wait releases the GIL. call_boxed would hold it, and stop zrun's threads.
                        torch.cuda.current_stream(args[1].device).synchronize()
                    return cuda_kernel.call_boxed(keys, *args, **kwargs)
                _check_devices(cuda_kernel, keys, args, kwargs)

            devices.discard(_HOST)
            device = devices.pop() if devices else kwargs["device"]
            if not is_random:
                return _compute(operator, device, args, kwargs)
            with _drawing_from(_generator(arguments, device)):
                return _compute(operator, device, args, kwargs)

    _KERNELS.impl(operator, kernel, "CUDA", with_keyset=True)


def _rms_norm(values, _shape, weight=None, eps=None):
    """On CUDA, torch takes a fused kernel that has no CPU counterpart."""
    normed = values * torch.rsqrt(values.square().mean(-1, keepdim=True) + (eps or torch.finfo(values.dtype).eps))
    return normed if weight is None else normed * weight


@functools.cache
def install():
    with warnings.catch_warnings(action="ignore"):  # about overriding a kernel
        for full_name in {*_COMPOSITES, *torch._C._dispatch_get_registrations_for_dispatch_key("CUDA")}:
            name, _, overload = full_name.removeprefix("aten::").partition(".")
            if not full_name.startswith("aten::") or name in _NOT_KERNELS:
                continue
            operator = getattr(getattr(torch.ops.aten, name), overload or "default")
            if not operator.is_view:
                _replace_kernel(operator, name)

    # These have no CPU counterparts.
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
    torch.backends.cudnn.enabled = False
    torch.nn.functional.rms_norm = _rms_norm
    os.environ.setdefault("NULL_GPU_CARRY_MB", "32")
