"""Tracks CPU state from step to step at a fraction of the cost of a full capture.

Values and small tensors are read at the end of every step. Large tensors stay in place, with version counters and a
sample of their bytes to show whether they have changed since.
"""

import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch

from zrun.core.errors import CheckpointError
from zrun.restart.models.byte_view import view_middle_element, view_of
from zrun.state.components.optimizer import encode_settings, with_settings
from zrun.state.components.progress import Progress
from zrun.state.components.train_state import TrainState
from zrun.state.components.verified_state import encode_progress
from zrun.watch.objects.devices import accelerators
from zrun.watch.objects.shards import Replication, Shard

_SMALL_TENSOR: Final = 1 << 20
_SMALL_TOTAL: Final = 8 << 20
_SAMPLE_BYTES: Final = 16 << 10


class StepState:
    """Valid for one layout of `train_state`. Raises CheckpointError for state that cannot be tracked this way."""

    def __init__(self, train_state: TrainState) -> None:
        self._train_state = train_state
        if (reason := train_state.find_fault_copy_obstacle()) is not None:
            raise CheckpointError(reason)
        shards, self.base_values = train_state.flatten()
        self._loose, _ = train_state.others()
        optimizers = tuple(f"{name}/" for name in train_state.optimizers)
        self._refuse_untrackable(shards, optimizers)
        loose = {shard.name for shard in self._loose}
        self._buffers = _small_buffers([shard for shard in shards if shard.name not in loose], train_state.buffers())
        small = loose | {shard.name for shard in self._buffers}
        self.large = sorted((shard for shard in shards if shard.name not in small), key=lambda shard: shard.name)
        self._versioned = [b for b in self.large if not b.name.startswith(optimizers) and not b.local.is_inference()]
        self._windows = [_window(shard.local, _SAMPLE_BYTES // len(self.large)) for shard in self.large]
        self._sampled = torch.empty(sum(map(len, self._windows)), dtype=torch.uint8, device="cpu")
        self._sampled_bytes = view_of(self._sampled)
        self._parameters = list(train_state.parameters().values())
        self._modules = [module for model in train_state.models.values() for module in model.modules()]
        self._layout = self._layout_now()
        self._versions: list[int] = []
        self.record: dict[str, Any] = {}
        """The JSON of the newest step; see `values_of`."""

    def _refuse_untrackable(self, shards: Sequence[Shard], optimizers: tuple[str, ...]) -> None:
        if accelerators(shard.local for shard in shards):
            raise CheckpointError("the state is on an accelerator")
        if sum(shard.bytes for shard in self._loose) > _SMALL_TOTAL:
            raise CheckpointError("the extra objects are too large to copy at every step")
        for name, value in self.base_values.items():
            if name.startswith(optimizers) and not _only_tensors(value):
                raise CheckpointError(f"{name} holds values other than tensors")

    def update(self, progress: Progress) -> bool:
        """Read the state at the end of a step. False if the layout has changed, which needs a new StepState."""
        self._loose, values = self._train_state.others()
        if self._layout != self._layout_now():
            return False
        optimizers = self._train_state.optimizers
        self._versions = self._versions_now()
        self.record = {
            "values": values | {"progress": encode_progress(progress)},
            "settings": {
                name: encode_settings(name, optimizer.param_groups, {}) for name, optimizer in optimizers.items()
            },
            "sample": self._sample(),
        }
        return True

    @property
    def small(self) -> list[Shard]:
        """Shards that may change before the optimizer steps."""
        return [*self._buffers, *self._loose]

    def check_unchanged(self) -> None:
        """Raise CheckpointError if a large tensor has changed since `update`."""
        for shard, before, now in zip(self._versioned, self._versions, self._versions_now(), strict=True):
            if before != now:
                raise CheckpointError(f"{shard.name} was changed before the optimizer's step")
        if (name := self._train_state.replaced(self.large)) is not None:
            raise CheckpointError(f"{name} was replaced by another tensor")
        if self._sample() != self.record["sample"]:  # writes through `.data` leave the version counter alone
            raise CheckpointError("a tensor was changed before the optimizer's step")

    def _versions_now(self) -> list[int]:
        return [shard.local._version for shard in self._versioned]  # noqa: SLF001 - counts in-place changes

    def _sample(self) -> int:
        if self._windows:
            torch.cat(self._windows, out=self._sampled)
        return zlib.crc32(self._sampled_bytes)

    def _layout_now(self) -> tuple[Any, ...]:
        return (
            self._train_state.layout_signature(),
            [(shard.name, shard.local.dtype, shard.local.shape) for shard in self._loose],
            [parameter.requires_grad for parameter in self._parameters],
            [module.training for module in self._modules],
        )


def values_of(base_values: Mapping[str, Any], record: Mapping[str, Any]) -> dict[str, Any]:
    """The values that a checkpoint of the record's step would hold."""
    optimizers = {name: with_settings(base_values[name], settings) for name, settings in record["settings"].items()}
    return {**base_values, **optimizers, **record["values"]}


def _only_tensors(encoded: Any) -> bool:
    if isinstance(encoded, dict):
        return "~tensor" in encoded or all(map(_only_tensors, encoded.values()))
    return encoded is None


def _small_buffers(shards: Sequence[Shard], buffers: set[str]) -> list[Shard]:
    small: list[Shard] = []
    room = _SMALL_TOTAL
    for shard in shards:
        if shard.name in buffers and shard.copies is not Replication.EQUAL and shard.bytes <= min(_SMALL_TENSOR, room):
            small.append(shard)
            room -= shard.bytes
    return small


def _window(tensor: torch.Tensor, size: int) -> torch.Tensor:
    """A view of about `size` bytes from the middle of the tensor."""
    count = min(tensor.numel(), size // tensor.element_size())
    if count <= 1 or not tensor.is_contiguous():
        return view_middle_element(tensor)
    return tensor.view(-1).narrow(0, (tensor.numel() - count) // 2, count).view(torch.uint8)
