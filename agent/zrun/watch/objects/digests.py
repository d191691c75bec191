"""Checksums of tensors, arrays and nested Python values, for telling whether they changed.

`checksum` reads a whole tensor. The digests read only a small sample, so their cost does not grow with the data, and
they can miss a change.

A tensor is read through `as_plain`. A subclass may give operations a meaning of its own: MONAI's MetaTensor slices its
metadata along with a batch, and raises if that has been flattened.
"""

import ctypes
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from itertools import islice
from typing import Any, Final, cast
from weakref import ProxyTypes
from zlib import crc32

import torch

from zrun.watch.objects.proxies import is_dead_proxy

SCALARS: Final = frozenset({type(None), bool, int, float, complex, str, bytes})
_PLAIN: Final = (torch.Tensor, torch.nn.Parameter)
_SAMPLED_ELEMENTS: Final = 256
"""About this many elements are read of a tensor, an array or a string."""
_SAMPLED_BYTES: Final = 4096
"""A tensor up to this size is read in full."""
_SAMPLED_ITEMS: Final = 8
"""At most this many items are read of a list or tuple, and eight times as many of a mapping."""
_SAMPLED_LEAVES: Final = 16
"""A digest covers only the first this many values that `leaves` yields."""
_CHUNK_BYTES: Final = 1 << 20
_MAX_DEPTH: Final = 4
_UNREADABLE: Final = b"?"


def is_array(value: Any) -> bool:
    """Whether `value` is a NumPy array of numbers. NumPy is not imported."""
    kind = type(value)
    # The kinds are bool, signed and unsigned integer, float and complex.
    return kind.__name__ == "ndarray" and kind.__module__ == "numpy" and value.dtype.kind in "biufc"


def as_plain(value: Any) -> Any:
    """Return a tensor subclass as a plain tensor with the same memory and version counter, without running its code.

    Any other value is returned as it is. So is a subclass without memory of its own: an uninitialized parameter, or one
    with its own dispatch, such as DTensor, which may only wrap other tensors.
    """
    kind = type(value)
    if kind in _PLAIN or not issubclass(kind, torch.Tensor):
        return value
    if kind.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__ or torch.nn.parameter.is_lazy(value):
        return value
    with torch._C.DisableTorchFunctionSubclass():  # noqa: SLF001 - no public name
        return torch.Tensor.detach(value)


def is_dense(value: Any) -> bool:
    """Whether `value` is a tensor whose elements are stored in its own strided memory."""
    if type(value) not in _PLAIN:
        value = as_plain(value)
    return (
        type(value) in _PLAIN
        and value.layout is torch.strided
        and not (value.is_meta or value.is_nested or value.is_quantized)
        and not torch._C._functorch.is_functorch_wrapped_tensor(value)  # noqa: SLF001 - no public equivalent
    )


def version_of(value: Any) -> int:
    """The number of a tensor's changes in place, or 0 for a value that does not count them."""
    if not isinstance(value, torch.Tensor):
        return 0
    with torch._C.DisableTorchFunctionSubclass():  # noqa: SLF001 - no public name
        return 0 if value.is_inference() else value._version  # noqa: SLF001


def checksum(tensor: torch.Tensor) -> int:
    """Checksum of every element of a dense tensor. Synchronizes with its device."""
    tensor = as_plain(tensor)
    host = tensor if tensor.is_cpu and tensor.is_contiguous() else tensor.detach().cpu().contiguous()
    start = host.data_ptr()
    size = host.nbytes
    total = 0
    for offset in range(0, size, _CHUNK_BYTES):
        total = crc32(ctypes.string_at(start + offset, min(_CHUNK_BYTES, size - offset)), total)
    return total


def sample_of(tensor: torch.Tensor) -> torch.Tensor:
    """A view of a few hundred elements spread over the tensor."""
    tensor = cast("torch.Tensor", as_plain(tensor)).detach()
    if tensor.is_contiguous():
        # `| 1` makes the stride odd. In a matrix of 256 by 256, a stride of 256 would visit only the first column.
        return tensor.view(-1)[:: tensor.numel() // _SAMPLED_ELEMENTS | 1]
    # It cannot be flattened without a copy, so each axis is sampled: 16 by 16 elements of a matrix.
    per_axis = max(1, int(_SAMPLED_ELEMENTS ** (1 / tensor.dim())))
    strides = [-(-length // per_axis) for length in tensor.shape]  # rounded up
    return tensor[tuple(slice(stride // 2, None, stride) for stride in strides)]


def leaves(value: Any, depth: int = _MAX_DEPTH) -> Iterator[Any]:
    """The values inside nested containers; only a few from each long container."""
    if issubclass(type(value), ProxyTypes) and is_dead_proxy(value):  # this runs in every step, so avoid the call
        return
    if isinstance(value, torch.Tensor) or type(value) in SCALARS or not depth:
        yield value
        return
    if isinstance(value, (list, tuple)):
        items = value[:: 1 + len(value) // _SAMPLED_ITEMS]
    elif isinstance(value, Mapping):
        keys = sorted(islice(value, 8 * _SAMPLED_ITEMS), key=str)  # key order may depend on the hash seed
        items = [value[key] for key in keys]
    elif is_dataclass(value):
        items = [getattr(value, field.name, None) for field in fields(value)]
    else:
        yield value
        return
    for item in items:
        yield from leaves(item, depth - 1)


def sampled_digest(value: Any, total: int = 0) -> int:
    """Return the checksum of a fixed-size sample of `value`, which is equal across processes.

    `total` is an earlier checksum to continue. Device memory is never read.
    """
    for leaf in islice(leaves(value), _SAMPLED_LEAVES):
        total = crc32(_sampled_bytes(leaf), total)
    return total


def host_digest(value: Any) -> int | None:
    """Like `sampled_digest`, but None if the sample has nothing that can be read on the host."""
    total = None
    for leaf in islice(leaves(value), _SAMPLED_LEAVES):
        is_on_device = is_dense(leaf) and not as_plain(leaf).is_cpu
        if not is_on_device and (content := _sampled_bytes(leaf)) != _UNREADABLE:
            total = crc32(content, total or 0)
    return total


def _sampled_bytes(leaf: Any) -> bytes:
    """Return the bytes that stand for one value in a digest. A tensor on a device contributes only its size."""
    leaf = as_plain(leaf)
    if is_dense(leaf):
        if not leaf.is_cpu:
            return b"%d" % leaf.numel()
        return b"%d %d" % (leaf.numel(), checksum(leaf if leaf.nbytes <= _SAMPLED_BYTES else sample_of(leaf)))
    if is_array(leaf):
        return bytes(leaf.flat[:: leaf.size // _SAMPLED_ELEMENTS | 1].tobytes())
    if isinstance(leaf, (str, bytes)):
        return ascii(leaf[:: 1 + len(leaf) // _SAMPLED_ELEMENTS]).encode()
    if type(leaf) in SCALARS or (type(leaf).__module__ == "numpy" and getattr(leaf, "ndim", None) == 0):
        return ascii(leaf).encode()
    return _UNREADABLE
