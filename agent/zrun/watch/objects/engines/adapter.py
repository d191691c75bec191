"""The interface through which Session reaches the state of a training engine, such as DeepSpeed or FSDP1.

An engine may delete the model's parameters, and keep their data in flat tensors of its own. A *placeholder* is an empty
Parameter that stands for a deleted one, so that a Segment can refer to it. See docs/reference/adapters.md.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer


@dataclass(frozen=True, slots=True, eq=False)
class Segment:
    """A range of one flattened parameter, and its position in a Partition.

    Attributes:
        parameter: The model's parameter. Only its identity matters, so its data may have been freed.
        shape: The shape of the whole parameter.
        start: The first element of the range, in the flattened parameter.
        length: The number of elements, which is 0 if this rank has none of them.
        offset: The first element of the range, in the partition.
        strides: The parameter's strides, if it was not flattened in row-major order.

    """

    parameter: torch.Tensor
    shape: Sequence[int]
    start: int
    length: int
    offset: int = 0
    strides: Sequence[int] | None = None


@dataclass(frozen=True, slots=True, eq=False)
class Partition:
    """A contiguous tensor with this rank's share of some parameters. Elements outside the segments are padding."""

    tensor: torch.Tensor
    segments: Sequence[Segment]


class EngineAdapter:
    """Tells Session where an engine keeps its state. The defaults describe an ordinary module.

    Session reads and fills the engine's tensors in place. It creates adapters often, so keep no state in them. Only
    `after_load` may use collectives. Override what applies, and follow these rules:

    - Every rank lists every parameter, with `length=0` if it holds none of it.
    - The ranks' ranges must cover each parameter, and be either identical or disjoint.
    - A partition is a live tensor. Its optimizer state is split in the same way.
    - `master_weights()` lists segments in the order in which the script gave the parameters.
    - `parameters()` always yields the same placeholder for a parameter.
    - If not all ranks are data parallel, give the engine a `data_parallel_group` attribute.
    """

    name = "own"
    """The strategy that is recorded in checkpoints."""
    wrapped: str | None = None
    """The name of the submodule that is the user's model. It is omitted from parameter names."""
    transient: tuple[str, ...] = ()
    """Prefixes of attributes that the engine adds to the user's modules, and that need not be saved."""

    def __init__(self, engine: Any) -> None:
        self.engine = engine

    def unsupported(self) -> str | None:
        """Name a feature in use whose state cannot be restored. Session then fails before the first step."""
        return None

    def parameters(self) -> Iterable[tuple[nn.Module, str, nn.Parameter | None]]:
        """Yield (module, attribute, placeholder) for parameters that the engine removed, with None for added ones."""
        return ()

    def weights(self) -> Iterable[Partition]:
        """Yield the partitions that hold the data of sharded parameters."""
        return ()

    def pending_casts(self) -> Iterable[tuple[torch.Tensor, torch.dtype]]:
        """Yield the parameters and buffers that the engine's first forward pass will cast, each with its new dtype."""
        return ()

    def apply_casts(self) -> None:
        """Make the parameters' `pending_casts` now. Called before each save and each load."""

    def optimizer(self) -> Optimizer | None:
        """Return the torch optimizer that the engine owns."""
        return None

    def master_weights(self) -> Sequence[Sequence[Partition]]:
        """Return, for each group of `optimizer()`, the copies that it updates in place of the parameters."""
        return ()

    def scheduler(self) -> Any:
        """Return the learning rate scheduler that the engine owns."""
        return None

    def state_dict(self) -> dict[str, Any]:
        """Return the remaining state, such as counters and the loss scale."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Apply a result of `state_dict`."""

    def accumulating(self) -> bool:
        """Return whether the engine holds gradients for a later optimizer step. Saves wait for that step."""
        return False

    def after_load(self) -> None:
        """Discard or refresh gathered copies of the weights. Called on all ranks, once all have loaded their state."""
