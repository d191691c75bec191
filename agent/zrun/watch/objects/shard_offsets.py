"""Computes where this rank's shard of a DTensor begins within the whole tensor."""

from typing import Any, Final

from zrun.core.errors import CheckpointError

_known_offsets: Final[dict[tuple[Any, ...], tuple[int, ...]]] = {}
"""Caches a shard's offsets by layout. The keys hold no mesh, which would keep its process groups alive."""


def shard_offsets(name: str, tensor: Any, mesh_shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the offset of the local shard along each axis. `name` is for an error message."""
    if any(map(_is_strided, tensor.placements)):
        return _strided_offsets(name, tensor)

    mesh = tensor.device_mesh
    shape = tensor.shape
    layout = shape, tuple(tensor.placements), mesh_shape, tuple(mesh.get_coordinate() or ())
    if layout not in _known_offsets:
        from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

        _, offsets = compute_local_shape_and_global_offset(shape, mesh, tensor.placements)
        # Keep the offset of an empty shard within the tensor's bounds.
        _known_offsets[layout] = tuple(min(int(offset), size) for offset, size in zip(offsets, shape, strict=True))
    return _known_offsets[layout]


def _is_strided(placement: Any) -> bool:
    """Whether this is the placement with which FSDP splits an axis that tensor parallelism has split already."""
    split_factor: int = getattr(placement, "split_factor", 1)
    return split_factor > 1


def _strided_offsets(name: str, tensor: Any) -> tuple[int, ...]:
    """Compute the offsets for fully_shard applied on top of tensor parallelism.

    The inner mesh dimension was split first, so this rank has one contiguous part of its tensor-parallel shard.

    Take 8 rows on a mesh (dp=2, tp=2). The rank at dp=1, tp=0 gets rows 0 to 3 from tensor parallelism, and of those
    rows 2 and 3 from FSDP.
    """
    offsets = [0] * tensor.dim()
    size = [int(length) for length in tensor.shape]
    placements = tensor.placements
    sharding_dims = [mesh_dim for mesh_dim, placement in enumerate(placements) if hasattr(placement, "dim")]
    strided_dims = [mesh_dim for mesh_dim in sharding_dims if _is_strided(placements[mesh_dim])]
    ordinary_dims = [mesh_dim for mesh_dim in sharding_dims if mesh_dim not in strided_dims]

    # Repeat the splits in the order in which they were made.
    for mesh_dim in [*ordinary_dims, *reversed(strided_dims)]:
        axis = placements[mesh_dim].dim
        pieces = tensor.device_mesh.size(mesh_dim)
        piece_index = tensor.device_mesh.get_local_rank(mesh_dim)
        piece_size = (size[axis] + pieces - 1) // pieces
        first = min(piece_index * piece_size, size[axis])
        offsets[axis] += first
        size[axis] = min(piece_size, size[axis] - first)

    local = tuple(int(length) for length in tensor.to_local().shape)
    if tuple(size) != local:
        raise CheckpointError(
            f"{name} is sharded {tensor.placements} into {local}, expected {tuple(size)}; not supported"
        )
    return tuple(offsets)
