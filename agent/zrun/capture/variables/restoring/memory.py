"""Restores the values that have memory: storages, NumPy arrays and buffers, and the tensors that view them.

The functions share these arguments:

    node    The dict that describes the saved object. Its "shape" has all that cannot be changed in place, such as a
            tensor's class, dtype and size.
    live    The corresponding value in the restarted script, or MISSING if there is none.
    view    What the `viewer` has found out about `live`, or None. `view.data` is its memory, as a tensor of bytes.

They return `live` if it can be reused, otherwise a new value, or MISSING if none can be made.
"""

import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import torch

from zrun.capture.refusal import RefusalError
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.bulk import LARGE_BYTES
from zrun.capture.variables.graph import Node
from zrun.capture.variables.restoring.overrides import Overrides
from zrun.capture.variables.views.view import Kind, View
from zrun.capture.variables.views.viewer import Viewer
from zrun.state.attributes.attribute_values import find_class
from zrun.state.data.object_access import set_attribute
from zrun.watch.objects.shards import is_sharded


def restore_bytes(
    node: Node, saved: torch.Tensor, live: Any, view: View | None, viewer: Viewer, overrides: Overrides
) -> Any:
    """Return a storage, array or buffer with the `saved` bytes. The live one is overwritten if it owns its memory."""
    if view is not None and view.data is not None:
        if torch.equal(view.data.cpu(), saved.cpu()):
            return live
        # The user may have edited a small value in the script. Note that the saved one overrides it.
        if view.data.is_cpu and view.data.numel() <= LARGE_BYTES:
            overrides.note_content(node)
        if _owns_memory(live):
            view.data.copy_(saved)
            return live

    # There is no live memory to overwrite, so allocate some. That is not done for a plain buffer, such as a bytearray.
    replacement: Any
    if node["kind"] == Kind.STORAGE:
        size, device = node["shape"]
        replacement = torch.UntypedStorage(size, device=device)  # type: ignore[no-untyped-call]
    elif node["kind"] == Kind.ARRAY:
        dtype, shape, strides = node["shape"]
        replacement = sys.modules["numpy"].ndarray(shape, dtype, strides=strides)
    else:
        return MISSING
    data = viewer.view(replacement).data
    assert data is not None
    data.copy_(saved)
    return replacement


def _owns_memory(value: Any) -> bool:
    """Return whether the value's memory may be overwritten. Borrowed memory may be read-only, or the data set's."""
    if isinstance(value, torch.UntypedStorage):
        # A storage that torch has allocated is resizable, unless it is in shared memory. A mapped file has a name.
        return value.resizable() or (value.device.type == "cpu" and value.is_shared() and value.filename is None)
    flags = getattr(value, "flags", None)  # a NumPy array has flags, and a plain buffer has none
    return flags is None or bool(flags.owndata and flags.writeable)


def restore_within(node: Node, live: Any, view: View | None, owner: Any, viewer: Viewer) -> Any:
    """Return a value that lies inside the restored memory of `owner`, as a storage does after `torch.from_numpy`.

    `live` is kept if it is at the saved offset. Otherwise a storage is recreated, and any other kind is MISSING.
    """
    _, offset = node["within"]
    memory = viewer.view(owner).data
    assert memory is not None
    if view is not None and view.data is not None and view.data.data_ptr() == memory.data_ptr() + offset:
        return live
    if node["kind"] == Kind.STORAGE:
        with suppress(AttributeError, ValueError):  # the owner is no array, or ends too early
            flat = owner.ravel(order="K")
            part = torch.frombuffer(flat, dtype=torch.uint8, count=node["shape"][0], offset=offset)
            return part.untyped_storage()
    return MISSING


def restore_tensor(
    node: Node,
    live: Any,
    storage: torch.UntypedStorage,
    refuse: Callable[[RefusalError], NoReturn],
    *,
    is_part_of_model: bool,
) -> Any:
    """Return the node's tensor, as a view of its restored `storage`. `refuse` ends the attempt."""
    # `is_attached` says that the tensor was the result of an autograd graph, as a loss is. That graph was not saved.
    name, dtype, size, stride, offset, is_attached = node["shape"]
    # Keep a live tensor that has the right storage, if it views the model's own tensors or has had no graph to lose.
    if live is not MISSING and live.untyped_storage() is storage and (is_part_of_model or not is_attached):
        return live

    data = torch.empty(0, dtype=getattr(torch, dtype.removeprefix("torch.")), device=storage.device)
    data.set_(storage, offset, size, stride)
    if is_attached:
        return _attach(node, data, refuse)
    # Keep the live object if possible, because others may refer to it. One from `inference_mode` is replaced.
    if live is not MISSING and not live.is_inference():
        live.data = data
        return live
    tensor_class = find_class(*name)
    return MISSING if tensor_class is None else torch.Tensor._make_subclass(tensor_class, data)  # noqa: SLF001 - calls no constructor


def _attach(node: Node, data: torch.Tensor, refuse: Callable[[RefusalError], NoReturn]) -> torch.Tensor:
    """Give a tensor a stand-in for its lost autograd graph: a multiplication by 1, whose backward calls `refuse`."""
    refusal = RefusalError(f"a backward pass goes through {node['path']}, whose graph cannot be saved")
    factor = torch.ones((), dtype=data.dtype, device=data.device, requires_grad=True)
    with torch.enable_grad():
        tripwire = _Tripwire.apply(factor, partial(refuse, refusal))
        return data.mul_(tripwire)


class _Tripwire(torch.autograd.Function):
    """Passes a tensor on, and calls `refuse` if a backward pass reaches it."""

    @staticmethod
    def forward(context: Any, tensor: torch.Tensor, refuse: Callable[[], NoReturn]) -> torch.Tensor:
        context.refuse = refuse
        return tensor.clone()

    @staticmethod
    def backward(context: Any, *_gradients: Any) -> Any:
        context.refuse()


def make_sharded(node: Node, local: torch.Tensor, of_models: Iterable[Any]) -> Any:
    """Make a DTensor around `local`, such as a gradient. Its mesh comes from a model's tensor that is sharded alike."""
    _class, _dtype, size, placements = node["shape"]
    for like in filter(is_sharded, of_models):
        if [list(like.shape), str(like.placements)] == [size, placements]:
            tensor = torch.empty_like(like.detach(), dtype=local.dtype)
            set_attribute(tensor, "_local_tensor", local)
            return tensor
    return MISSING
