"""Describes a rank's shard of a tensor or DTensor: its name, its position and how it is replicated."""

import math
import sys
import weakref
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeGuard

import torch
import torch.distributed as dist

from zrun.core.compat import StrEnum
from zrun.core.errors import CheckpointError
from zrun.watch.objects.digests import is_dense

_PLAIN: Final = (torch.Tensor, torch.nn.Parameter)
_known_offsets: Final[dict[tuple[Any, ...], tuple[int, ...]]] = {}
"""Caches a shard's offsets by layout. The keys hold no mesh, which would keep its process groups alive."""
_known_placements: Final[dict[int, tuple[object, "_Placement", object]]] = {}
"""By the id of a DTensor's spec: its layout, its placement, and the weak reference that removes the entry."""


class Replication(StrEnum):
    """How a shard relates to the same shard on other ranks."""

    EQUAL = "equal"
    """Bit-equal by construction (DDP's parameters, a DTensor's replicas): any rank may write it."""
    FIRST = "first"
    """The lowest rank's copy is authoritative (buffers that DDP broadcasts)."""
    OWN = "own"
    """Not synchronized. Copies that differ are saved per rank."""


_Placement = tuple[tuple[int, ...], tuple[int, ...], Replication]
"""A shard's `shape`, `offsets` and `copies`."""


@dataclass(slots=True)  # not frozen, which would triple the cost of making one
class Shard:
    """One rank's part of a tensor. `local` is the live tensor, on any device, which loading fills in place."""

    name: str
    shape: tuple[int, ...]
    offsets: tuple[int, ...]
    local: torch.Tensor
    copies: Replication

    @classmethod
    def whole(cls, name: str, tensor: torch.Tensor) -> "Shard":
        """Return a shard that covers all of a plain tensor."""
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


def _placement_of(name: str, tensor: Any) -> _Placement:
    """Return where a DTensor's local shard belongs.

    The answer is remembered while the DTensor's spec lives, because asking the mesh costs more than the rest of a
    snapshot.
    """
    spec = tensor._spec  # noqa: SLF001 - no public name
    key = id(spec)
    layout = (tensor.shape, spec.placements, id(spec.mesh))
    cached = _known_placements.get(key)
    if cached is None or cached[0] != layout:
        if any(placement.is_partial() for placement in tensor.placements):
            raise CheckpointError(f"{name} is a DTensor with a pending sum (Partial); it has no value to save yet")
        mesh_shape = tuple(tensor.device_mesh.shape)
        shard_placement = tuple(tensor.shape), _offsets(name, tensor, mesh_shape), _copies(math.prod(mesh_shape))
        # The weak reference calls this with itself as the argument, which `pop` takes as its default.
        forget = partial(_known_placements.pop, key)
        cached = _known_placements[key] = layout, shard_placement, weakref.ref(spec, forget)
    return cached[1]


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


def _copies(ranks: int) -> Replication:
    """Assume replication only for a mesh of all ranks: pipeline stages may use one name for different tensors."""
    world_size = dist.get_world_size() if dist.is_initialized() else 1
    return Replication.EQUAL if ranks == world_size else Replication.OWN


def _offsets(name: str, tensor: Any, mesh_shape: tuple[int, ...]) -> tuple[int, ...]:
    if any(getattr(placement, "split_factor", 1) > 1 for placement in tensor.placements):
        return _strided_offsets(name, tensor)

    mesh = tensor.device_mesh
    shape = tensor.shape
    layout = shape, tuple(tensor.placements), mesh_shape, tuple(mesh.get_coordinate() or ())
    if layout not in _known_offsets:
        from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

        _, offsets = compute_local_shape_and_global_offset(shape, mesh, tensor.placements)
        _known_offsets[layout] = tuple(min(int(offset), size) for offset, size in zip(offsets, shape, strict=True))
    return _known_offsets[layout]


def _strided_offsets(name: str, tensor: Any) -> tuple[int, ...]:
    """Compute the offsets for fully_shard applied on top of tensor parallelism.

    The inner mesh dimension was split first, so this rank has one contiguous part of its tensor-parallel shard.

    Take 8 rows on a mesh (dp=2, tp=2). The rank at dp=1, tp=0 gets rows 0 to 3 from tensor parallelism, and of those
    rows 2 and 3 from FSDP. torch marks FSDP's placement as *strided*, with a `split_factor` above 1.
    """
    offsets = [0] * tensor.dim()
    size = [int(length) for length in tensor.shape]
    splits = [
        (mesh_dim, placement) for mesh_dim, placement in enumerate(tensor.placements) if hasattr(placement, "dim")
    ]
    strided = [split for split in splits if getattr(split[1], "split_factor", 1) > 1]

    # Repeat the splits in the order in which they were made: the ordinary ones, and then the strided ones.
    for mesh_dim, placement in [split for split in splits if split not in strided] + strided[::-1]:
        axis = placement.dim
        pieces = tensor.device_mesh.size(mesh_dim)
        piece_index = tensor.device_mesh.get_local_rank(mesh_dim)
        piece_size = -(-size[axis] // pieces)
        first = min(piece_index * piece_size, size[axis])
        offsets[axis] += first
        size[axis] = min(piece_size, size[axis] - first)

    local = tuple(int(length) for length in tensor.to_local().shape)
    if tuple(size) != local:
        raise CheckpointError(
            f"{name} is sharded {tensor.placements} into {local}, expected {tuple(size)}; not supported"
        )
    return tuple(offsets)
