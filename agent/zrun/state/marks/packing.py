"""Turns a value into one string, without pickle.

A dataset's state is saved in this form. Unlike the live value, the string cannot change later. And tensors inside it
do not become tensors of the snapshot, whose layout thus stays the same.

Before zlib and base64, it is one line of JSON with the value and its tensors' dtypes and shapes, and then their bytes.
"""

import base64
import ctypes
import json
import zlib
from collections import deque
from typing import Any, Final
from weakref import ProxyTypes

import torch

from zrun.state.tensors.values import decode, encode
from zrun.watch.objects.digests import is_array, is_dense
from zrun.watch.objects.proxies import is_dead_proxy

ITEM_BYTES: Final = 16
"""What `fits` counts for each item of a container."""


def fits(value: Any, limit: int) -> bool:
    """Return whether the value has at most about `limit` bytes. The limit also bounds the time that this takes."""
    size = 0
    pending = [value]
    while pending and size <= limit:
        item = pending.pop()
        if issubclass(type(item), ProxyTypes) and is_dead_proxy(item):  # this runs in every step, so avoid the call
            continue
        if isinstance(item, (str, bytes)):
            size += len(item)
        elif isinstance(item, (dict, list, tuple, set, frozenset, deque)):
            size += ITEM_BYTES * len(item)
            if size <= limit:
                pending.extend(item.values() if isinstance(item, dict) else item)
        # This is a tensor or a NumPy array. Numbers are ruled out first, because that test is cheap.
        elif not isinstance(item, (int, float)) and (is_dense(item) or is_array(item)):
            size += item.nbytes
    return size <= limit


def pack(value: Any) -> str:
    """Return the value as compressed text. Raises CheckpointError for a value that a checkpoint cannot hold."""
    tensors: dict[str, torch.Tensor] = {}
    encoded = encode(value, "state", tensors)

    layout = []
    contents = []
    for name, tensor in tensors.items():
        host = tensor.detach().cpu().contiguous()
        layout.append([name, encode(host.dtype, name), list(host.shape)])
        contents.append(ctypes.string_at(host.data_ptr(), host.nbytes))

    data = b"".join([json.dumps([encoded, layout]).encode(), b"\n", *contents])
    return base64.b64encode(zlib.compress(data, 1)).decode()


def unpack(text: str) -> Any:
    """Return a new copy of a packed value, with its tensors on the host. Raises ValueError if the text is damaged."""
    try:
        header, _, contents = zlib.decompress(base64.b64decode(text)).partition(b"\n")
    except zlib.error as error:
        raise ValueError(str(error)) from error
    encoded, layout = json.loads(header)

    tensors: dict[str, torch.Tensor] = {}
    offset = 0
    for name, dtype, shape in layout:
        tensor = torch.empty(shape, dtype=decode(dtype, tensors.__getitem__), device="cpu")
        if tensor.nbytes:  # `frombuffer` rejects an empty buffer
            content = bytearray(contents[offset : offset + tensor.nbytes])
            tensor = torch.frombuffer(content, dtype=tensor.dtype).reshape(shape)
        tensors[name] = tensor
        offset += tensor.nbytes
    return decode(encoded, tensors.__getitem__)
