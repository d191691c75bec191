"""Byte views of tensor memory without NumPy, and the dtype names of the safetensors format."""

import ctypes
import sys
from typing import Final

import torch

from zrun.core.errors import CheckpointError

_NAMES: Final = {
    "F64": "float64",
    "F32": "float32",
    "F16": "float16",
    "BF16": "bfloat16",
    "I64": "int64",
    "I32": "int32",
    "I16": "int16",
    "I8": "int8",
    "U64": "uint64",
    "U32": "uint32",
    "U16": "uint16",
    "U8": "uint8",
    "BOOL": "bool",
    "C64": "complex64",
    "F8_E4M3": "float8_e4m3fn",
    "F8_E5M2": "float8_e5m2",
    "F8_E4M3FNUZ": "float8_e4m3fnuz",
    "F8_E5M2FNUZ": "float8_e5m2fnuz",
    "F8_E8M0": "float8_e8m0fnu",
}
DTYPES: Final[dict[str, torch.dtype]] = {
    name: getattr(torch, attribute) for name, attribute in _NAMES.items() if hasattr(torch, attribute)
}
"""safetensors dtype name -> torch dtype, for the dtypes that this torch version has."""
_NAME_OF: Final = {dtype: name for name, dtype in DTYPES.items()}

# A memoryview of a ctypes array would have another item format than plain bytes, so use Python's C function.
_view = ctypes.pythonapi.PyMemoryView_FromMemory
_view.restype = ctypes.py_object
_view.argtypes = (ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)
_WRITABLE: Final = 0x200  # PyBUF_WRITE

if sys.byteorder != "little":  # pragma: no cover - no such machine runs torch today
    raise ImportError("zrun writes tensors in little-endian order; this machine is big-endian")


def dtype_name(dtype: torch.dtype, what: str) -> str:
    """Return a dtype's safetensors name, such as "BF16". Raises CheckpointError, in which `what` names the tensor."""
    try:
        return _NAME_OF[dtype]
    except KeyError:
        raise CheckpointError(f"{what} has dtype {dtype}, which the safetensors format cannot hold") from None


def dtype_of(name: str, what: str) -> torch.dtype:
    """Return the torch dtype of a safetensors name. Raises CheckpointError, in which `what` names the tensor."""
    try:
        return DTYPES[name]
    except KeyError:
        raise CheckpointError(f"{what} has dtype {name}, which torch {torch.__version__} does not have") from None


def aligned(size: int) -> int:
    """Round up to a cache line, so that a tensor of any dtype can follow."""
    return -(-size // 64) * 64


def dense(tensor: torch.Tensor) -> torch.Tensor:
    """Return the detached tensor. Raises CheckpointError if its layout is not strided."""
    plain = tensor.detach()
    if plain.layout is not torch.strided:
        raise CheckpointError(f"a {plain.layout} tensor of shape {tuple(plain.shape)} cannot be saved; make it dense")
    return plain


def on_cpu(tensor: torch.Tensor) -> torch.Tensor:
    """Return a dense, contiguous CPU tensor with the same bits, copying only if necessary."""
    return dense(tensor).resolve_conj().resolve_neg().to("cpu").contiguous()


def view_of(tensor: torch.Tensor) -> memoryview:
    """The bytes of a contiguous CPU tensor, writable and not copied; valid only while the tensor lives."""
    if tensor.device.type != "cpu" or not tensor.is_contiguous():
        raise ValueError("only a contiguous CPU tensor has one block of bytes")
    size = tensor.numel() * tensor.element_size()
    if size == 0:
        return memoryview(b"")
    view: memoryview = _view(tensor.data_ptr(), size, _WRITABLE)
    return view
