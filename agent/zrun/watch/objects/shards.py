"""Describes a rank's shard of a tensor or DTensor: its name, its position and how it is replicated."""

import math
import sys
import weakref
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, TypeGuard

import torch
import torch.distributed as dist

from zrun.core.compat import StrEnum
from zrun.core.errors import CheckpointError
from zrun.watch.objects.digests import is_dense
from zrun.watch.objects.shard_offsets import shard_offsets

_PLAIN: Final = (torch.Tensor, torch.nn.Parameter)


class Replication(StrEnum):
    """How a shard relates to the same shard on other ranks."""

    EQUAL = "equal"
    """Bit-equal by construction (DDP's parameters, a DTensor's replicas): any rank may write it."""
    FIRST = "first"
    """The lowest rank's copy is authoritative (buffers that DDP broadcasts)."""
    OWN = "own"
    """Not synchronized. Copies that differ are saved per rank."""


@dataclass(slots=True)  # not frozen, which would triple the cost of making one
class Shard:
    """One rank's part of a tensor. `local` is the live tensor, on any device, which loading fills in place.

    If two ranks split the rows of an 8 x 3 tensor, rank 1 has the `shape` (8, 3), the `offsets` (4, 0), and a `local`
    tensor of 4 x 3.
    """

    name: str
    shape: tuple[int, ...]
    offsets: tuple[int, ...]
    local: torch.Tensor
    copies: Replication

    @classmethod
    def from_whole_tensor(cls, name: str, tensor: torch.Tensor) -> "Shard":
        return cls(name, tuple(tensor.shape), (0,) * tensor.dim(), tensor, Replication.OWN)

    @property
    def bytes(self) -> int:
        return self.local.numel() * self.local.element_size()

    @property
    def key(self) -> str:
        """An identifier that is equal on all ranks that hold this shard."""
        return f"{self.name}@{','.join(map(str, self.offsets))}:{','.join(map(str, self.local.shape))}"


def make_shard(name: str, tensor: torch.Tensor, copies: Replication) -> Shard:
    """Return this rank's shard of a tensor, which is all of it unless it is a DTensor.

    `copies` applies only to a plain tensor. A DTensor's replication follows from its mesh.
    """
    if not is_sharded(tensor):
        plain = tensor.detach()
        return Shard(name, tuple(plain.shape), (0,) * plain.dim(), plain, copies)

    shape, offsets, copies = _placement_of(name, tensor)
    local = tensor._local_tensor.detach()  # noqa: SLF001 - to_local() is an autograd operation
    # The local shard may be a wrapper subclass. That works only if it has one inner tensor, of the same shape.
    if type(local) is not torch.Tensor:
        inner, *more = inner_tensors(name, local).values()
        if more or inner.shape != local.shape:
            raise CheckpointError(
                f"{name} is a sharded {type(local).__qualname__} with packed data, which cannot be saved",
                hint="do not shard this tensor, or keep it in a plain dtype",
            )
        local = inner
    return Shard(name, shape, offsets, local, copies)


class _Placement(NamedTuple):
    """Where a DTensor's local shard belongs."""

    shape: tuple[int, ...]
    offsets: tuple[int, ...]
    copies: Replication


class _CachedPlacement(NamedTuple):
    placement: _Placement
    valid_for: object
    """The layout from which it was computed."""
    remover: object
    """A weak reference to the DTensor's spec, which removes this entry once the spec is freed."""


_known_placements: Final[dict[int, _CachedPlacement]] = {}
"""By the id of a DTensor's spec. Asking the mesh each time would cost more than the rest of a snapshot."""


def _placement_of(name: str, tensor: Any) -> _Placement:
    spec = tensor._spec  # noqa: SLF001 - no public name
    key = id(spec)
    layout = (tensor.shape, spec.placements, id(spec.mesh))
    cached = _known_placements.get(key)
    if cached is not None and cached.valid_for == layout:
        return cached.placement

    if any(placement.is_partial() for placement in tensor.placements):
        raise CheckpointError(f"{name} is a DTensor with a pending sum (Partial); it has no value to save yet")
    mesh_shape = tuple(tensor.device_mesh.shape)
    placement = _Placement(
        tuple(tensor.shape), shard_offsets(name, tensor, mesh_shape), _replication_of_mesh(math.prod(mesh_shape))
    )

    # The weak reference calls this with itself as the argument, which `pop` takes as its default.
    forget = partial(_known_placements.pop, key)
    _known_placements[key] = _CachedPlacement(placement, valid_for=layout, remover=weakref.ref(spec, forget))
    return placement


def _replication_of_mesh(ranks: int) -> Replication:
    """Assume replication only for a mesh of all ranks: pipeline stages may use one name for different tensors."""
    world_size = dist.get_world_size() if dist.is_initialized() else 1
    return Replication.EQUAL if ranks == world_size else Replication.OWN


def is_wrapper(tensor: torch.Tensor) -> TypeGuard[Any]:
    """Whether it is a subclass, other than DTensor, that keeps its data in inner tensors (a quantized weight)."""
    return type(tensor) not in _PLAIN and hasattr(type(tensor), "__tensor_flatten__") and not is_sharded(tensor)


def inner_tensors(name: str, tensor: torch.Tensor) -> dict[str, torch.Tensor]:
    """The tensors that hold the data, by name: usually `tensor` itself, and none if it is uninitialized."""
    if not is_wrapper(tensor):
        return {} if torch.nn.parameter.is_lazy(tensor) else {name: tensor}
    tensors: dict[str, torch.Tensor] = {}
    for attribute in tensor.__tensor_flatten__()[0]:
        tensors |= inner_tensors(f"{name}/{attribute}", getattr(tensor, attribute))
    return tensors


def is_sharded(tensor: torch.Tensor) -> TypeGuard[Any]:
    """Whether it is a DTensor. Avoids the cost of importing DTensor in scripts that do not use it."""
    module = None if type(tensor) in _PLAIN else sys.modules.get("torch.distributed.tensor")
    return module is not None and isinstance(tensor, module.DTensor)


def local_of(tensor: Any) -> Any:
    """This rank's part of a DTensor. Any other value is returned as it is."""
    return tensor._local_tensor if is_sharded(tensor) else tensor  # noqa: SLF001 - to_local() is an autograd operation


def address(value: Any) -> int:
    """Where the memory of a tensor or of its local shard is, or 0."""
    local = local_of(value)
    return local.untyped_storage().data_ptr() if is_dense(local) else 0
