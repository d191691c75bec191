"""Checks that there is enough disk space for checkpoints, before the first step and after each save.

The size comes from the newest checkpoint, or else from an estimate, since an optimizer has no state before its first
step. The estimate sees one rank only, so it is too low for a pipeline-parallel model.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from torch.optim import Optimizer

from zrun.core.storage.factory import get_storage
from zrun.core.storage.path import StoragePath
from zrun.core.strings.formatting import format_size
from zrun.formats.checkpoint.directory import scan
from zrun.restart.script_saves.keeping.copies import copies_of
from zrun.state.components.optimizer import get_class_name
from zrun.state.components.train_state import TrainState
from zrun.state.disk.milestones import DefaultMilestones
from zrun.state.disk.write_errors import SPACE_HINT, make_disk_full_error
from zrun.watch.objects.engines.adapter import Partition
from zrun.watch.rank.context import current_rank

_TENSORS_PER_PARAMETER: Final = {
    "Adam": 2,
    "AdamW": 2,
    "NAdam": 2,
    "RAdam": 2,
    "Adamax": 2,
    "SparseAdam": 2,
    "Adadelta": 2,
    "Rprop": 2,
    "Adagrad": 1,
    "Lion": 1,
    "Muon": 1,
    "ASGD": 1,
}
"""The number of parameter-sized state tensors per optimizer class. Unknown classes count as two."""


@dataclass(frozen=True, slots=True)
class Retention:
    """The job's `checkpoint.keep` settings and total number of steps, where known."""

    keep_last: int
    keep_every: int | None = None
    total_steps: int | None = None
    default_milestones: DefaultMilestones | None = None
    """Set if the periodic checkpoints make room for a save, and so need not fit."""

    @property
    def peak_checkpoint_count(self) -> int:
        """One more than are kept, because the oldest is deleted only after a new one is committed."""
        periodic_checkpoints = 0
        if self.keep_every and self.total_steps and self.default_milestones is None:
            periodic_checkpoints = self.total_steps // self.keep_every
        # The last ones, the one being written, and the periodic ones beyond that: 3 + 1 + 7 for 3 last and 10 periodic.
        return max(1, self.keep_last) + 1 + max(0, periodic_checkpoints - max(1, self.keep_last))


class Room(NamedTuple):
    """The bytes that one checkpoint needs, that the existing ones hold, and that are free (-1 if unknown)."""

    needed_bytes: int
    held_bytes: int
    free_disk_bytes: int

    def fits(self, copies: int) -> bool:
        """Whether the next save fits now, and `copies` checkpoints fit once the existing ones have been replaced."""
        if self.free_disk_bytes < 0:
            return True  # the free space is unknown, as in an object store
        next_save_fits = self.needed_bytes <= self.free_disk_bytes
        return next_save_fits and self.needed_bytes * copies <= self.free_disk_bytes + self.held_bytes

    def with_freed(self, milestones: DefaultMilestones | None) -> "Room":
        """Return the room without the `milestones`, if the next save would have to delete some."""
        spare = 0
        if milestones is not None and 0 <= self.free_disk_bytes < self.needed_bytes:
            with suppress(OSError):
                spare = milestones.total_bytes()
        return Room(self.needed_bytes, self.held_bytes - spare, self.free_disk_bytes + spare)


def check(
    train_state: TrainState, directory: StoragePath, retention: Retention, *, resumed: bool, warn: Callable[[str], None]
) -> bool:
    """Return whether the checkpoints to keep will fit, and warn if not. Call on one rank before the first step.

    Raises DiskFullError if a new run cannot save even once. A resumed run only gets a warning: its failed saves are
    reported, and space may be freed in the meantime.
    """
    room = measure(train_state, directory)
    if 0 <= room.free_disk_bytes < room.needed_bytes and not resumed:
        raise make_disk_full_error(directory, room.needed_bytes, room.free_disk_bytes)
    if shortage := describe_shortage(room, directory, retention):
        warn(shortage)
    return not shortage


def describe_shortage(room: Room, directory: StoragePath, retention: Retention) -> str:
    """Return a warning if the checkpoints to keep will not fit, and otherwise ""."""
    room = room.with_freed(retention.default_milestones)
    needed, held, free = room
    if room.fits(retention.peak_checkpoint_count):
        return ""
    if free < needed:
        return (
            f"disk full: {format_size(needed)} needed for a checkpoint in {directory}, {format_size(free)} free: "
            f"{SPACE_HINT}"
        )
    existing = f" plus {format_size(held)} of existing checkpoints" if held else ""
    return (
        f"checkpoint.keep will not fit: about {format_size(needed * retention.peak_checkpoint_count)} needed "
        f"for {retention.peak_checkpoint_count} checkpoints of {format_size(needed)} in {directory}, "
        f"{format_size(free)} free{existing}; lower it, or free up space"
    )


def measure(train_state: TrainState, directory: StoragePath, omitted_bytes: int = 0) -> Room:
    """Return the room before a training's first step. Checkpoints will omit `omitted_bytes` of the state."""
    sizes = _sizes(directory)
    needed = sizes[0] if sizes else max(0, estimate(train_state) - omitted_bytes)
    return Room(needed, sum(sizes), _available_bytes(directory))


def measure_after(saved_bytes: int, directory: StoragePath) -> Room:
    """Return the room after a save of this size. The state may have outgrown the estimate, and others fill the disk."""
    return Room(saved_bytes, sum(_sizes(directory)), _available_bytes(directory))


def _available_bytes(directory: StoragePath) -> int:
    """The free space, with that of zrun's copies of the script's saves, which go if a write needs it."""
    free = get_storage(directory).free_bytes(directory)
    if free < 0 or not isinstance(directory, Path):
        return free
    return free + copies_of(current_rank()).measure_beside(directory)


def _sizes(directory: StoragePath) -> list[int]:
    """The sizes of the complete checkpoints, newest first."""
    try:
        return [
            checkpoint.manifest.bytes
            for checkpoint in scan(directory, tensors=False, reread=0)
            if checkpoint.state == "complete" and checkpoint.manifest
        ]
    except OSError:
        return []


def estimate(train_state: TrainState) -> int:
    """Estimate the unsharded size in bytes of the state after every optimizer's first step."""
    bytes_by_tensor: dict[int, int] = {}
    for model in train_state.module_indexes().values():
        for tensor in (*model.parameters.values(), *model.buffers.values()):
            if not torch.nn.parameter.is_lazy(tensor):  # a lazy one has no shape yet, which makes the estimate too low
                shape, dtype = model.describe(tensor)  # under DeepSpeed, the tensor itself may be empty or a shard
                bytes_by_tensor[id(tensor)] = math.prod(shape) * dtype.itemsize

    engines = train_state.engines
    optimizer_bytes = sum(
        _estimate_optimizer(optimizer, engines.partitions(optimizer)) for optimizer in train_state.optimizers.values()
    )
    return sum(bytes_by_tensor.values()) + engines.master_bytes() + optimizer_bytes


def _estimate_optimizer(optimizer: Optimizer, partitions: Sequence[Sequence[Partition | torch.Tensor]] | None) -> int:
    """Return the bytes of an optimizer's state: measured where it exists, and otherwise predicted from its class.

    Under an engine such as DeepSpeed, `partitions` has what each group updates in the place of its parameters.
    """
    total = 0
    for index, group in enumerate(optimizer.param_groups):
        parameters = group["params"] if partitions is None else partitions[index]
        for parameter in parameters:
            if isinstance(parameter, Partition):
                total += _trained_bytes(parameter) * _count_state_tensors(get_class_name(optimizer), group)
                continue
            state = optimizer.state.get(parameter)
            # The state is normally a dict, which is empty before the first step. It may also be a bare tensor.
            if isinstance(state, torch.Tensor) or state:
                total += sum(
                    _bytes(value) for value in _tensors(state.values() if isinstance(state, dict) else [state])
                )
            elif parameter.requires_grad:
                total += _bytes(parameter) * _count_state_tensors(get_class_name(optimizer), group)
    return total


def _trained_bytes(partition: Partition) -> int:
    """Return the full size of the trained parameters of which the partition holds parts, in the partition's dtype."""
    shapes = {id(segment.parameter): segment.shape for segment in partition.segments if segment.parameter.requires_grad}
    return sum(map(math.prod, shapes.values())) * partition.tensor.element_size()


def _count_state_tensors(kind: str, group: dict[str, Any]) -> int:
    if kind == "SGD":
        return 1 if group.get("momentum") else 0
    if kind == "RMSprop":
        return 1 + bool(group.get("momentum")) + bool(group.get("centered"))
    return _TENSORS_PER_PARAMETER.get(kind, 2) + bool(group.get("amsgrad"))


def _tensors(values: Iterable[Any]) -> list[torch.Tensor]:
    return [value for value in values if isinstance(value, torch.Tensor)]


def _bytes(tensor: torch.Tensor) -> int:
    """Return the size in bytes, which for a DTensor is the global size."""
    return 0 if torch.nn.parameter.is_lazy(tensor) else tensor.numel() * tensor.element_size()
