"""Joins the script's models and optimizers to a TrainState, which saves them.

A TrainState knows about devices, shards and DDP's buckets. All other objects are saved in the *graph* of the script's
variables. The models and optimizers are chosen once, when the saving begins. A module that appears later, such as an
average, is an ordinary object of the graph.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from zrun.capture.refusal import RefusalError
from zrun.restart.models.checksums import pack_checksums
from zrun.restart.models.nested_optimizers import with_nested
from zrun.state.components import rng
from zrun.state.components.optimizer import tensors_in
from zrun.state.components.train_state import TrainState
from zrun.watch.objects import digests
from zrun.watch.objects.shards import inner_tensors, local_of
from zrun.watch.rank.context import RankContext
from zrun.watch.rank.parallelism import strategy_of


class Loaded(NamedTuple):
    """What a restore has put into the LoopComponents."""

    checksums: dict[str, str]
    buffers: dict[str, torch.Tensor]


class LoopComponents(TrainState):
    """The TrainState of a loop. `variables` saves the graph, and is its only part besides models and optimizers.

    A resume loads it, and then runs the *prologue* again, which is the code at the start of the epoch.
    `record_loaded_state` and `undo_prologue` surround that code, so that it does not take effect twice.
    """

    def __init__(self, rank: RankContext, models: list[nn.Module], optimizers: list[Optimizer], variables: Any) -> None:
        in_models = {id(parameter) for model in models for parameter in model.parameters()}
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        trained = (parameter for group in groups for parameter in group["params"])
        # Tensors that are trained outside any model, such as a temperature, get a module, to be saved like weights.
        if outside_models := [parameter for parameter in trained if id(parameter) not in in_models]:
            holder = nn.Module()
            # They need not be Parameters, so they cannot be registered in the usual way.
            holder._parameters.update({f"p{number}": tensor for number, tensor in enumerate(outside_models)})  # noqa: SLF001
            models = [*models, holder]

        self.strategy = strategy_of(models, optimizers)
        # "own" means several ranks without a known wrapper. Any name but these is that of an engine, such as DeepSpeed.
        if self.strategy not in {"single", "ddp", "fsdp", "zero1", "own"}:
            raise RefusalError(f"the model is trained by {self.strategy}")
        streams = rng.RngState(rank.settings.seed, rank.rank)
        super().__init__(_alone_or_all(models), _alone_or_all(optimizers), extras={"loop": variables}, streams=streams)
        if obstacles := self.inexact_resume_reasons():
            raise RefusalError(obstacles[0])

    def saved_objects_by_name(self) -> dict[str, Any]:
        """Return the objects that it saves, so that the graph can refer to them by names that a restart has too.

        The names have these forms: "module COMPONENT/MODULE", "optimizer NAME", a tensor's name from `_tensors`, and
        "storage TENSOR" for that tensor's memory.
        """
        objects: dict[str, Any] = {}
        for component, index in self._reindex().items():
            for name, module in (index.modules | index.wrappers).items():
                objects[f"module {component}/{name}"] = module
        objects |= {f"optimizer {name}": optimizer for name, optimizer in with_nested(self.optimizers).items()}
        for name, tensor in self._tensors(buffers=True).items():
            objects[name] = tensor
            if digests.is_dense(local := local_of(tensor)):
                objects[f"storage {name}"] = local.untyped_storage()

        # An object with several names keeps only the first.
        first_names = {id(member): name for name, member in reversed(objects.items())}
        return {name: member for name, member in objects.items() if first_names[id(member)] == name}

    def _tensors(self, *, buffers: bool) -> dict[str, torch.Tensor]:
        """Return the parameters, the tensors of the optimizers' states and optionally the buffers, by name."""
        tensors: dict[str, torch.Tensor] = {**self.parameters(), **(self._buffers() if buffers else {})}
        for name, optimizer in with_nested(self.optimizers).items():
            parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
            for number, parameter in enumerate(parameters):
                entry = optimizer.state.get(parameter)
                if not isinstance(entry, Mapping):
                    # For example, the optimizer has not updated this parameter yet.
                    continue
                for key, value in entry.items():
                    for position, tensor in enumerate(tensors_in(value)):
                        tensors[f"{name}/{number}/{key}/{position}"] = tensor
        return tensors

    def _buffers(self) -> dict[str, torch.Tensor]:
        indexes = self.module_indexes().items()
        return {f"{component}/{name}": buffer for component, index in indexes for name, buffer in index.buffers.items()}

    def record_loaded_state(self) -> Loaded:
        """Return what `undo_prologue` needs. Call it after a restore, and before the prologue."""
        # Called for its effect: it reshards the models, and indexes their tensors again.
        self._reindex()
        return Loaded(self._checksums(), {name: buffer.detach().clone() for name, buffer in self._buffers().items()})

    def undo_prologue(self, loaded: Loaded) -> None:
        """Put the buffers back, which a forward pass may change. Raises RefusalError if anything else has changed."""
        # The prologue may have unsharded or replaced tensors, so index them again.
        self._reindex()
        checksums_now = self._checksums()
        buffers = self._buffers()
        changed = [
            name for name in loaded.checksums | checksums_now if checksums_now.get(name) != loaded.checksums.get(name)
        ]
        changed += [
            name
            for name, buffer in loaded.buffers.items()
            if name not in buffers or buffers[name].shape != buffer.shape
        ]
        if changed:
            raise RefusalError("the start of the epoch changes the weights or the optimizer, and would do so twice")
        for name, saved in loaded.buffers.items():
            buffers[name].detach().copy_(saved)

    def _checksums(self) -> dict[str, str]:
        named = self._tensors(buffers=False).items()
        tensors = {key: local_of(inner) for name, tensor in named for key, inner in inner_tensors(name, tensor).items()}
        return dict(zip(tensors, pack_checksums([tensor.detach() for tensor in tensors.values()]), strict=True))


def names_by_id(held: Mapping[str, Any]) -> dict[int, str]:
    return {id(member): name for name, member in held.items()}


def _alone_or_all(objects: list[Any]) -> Any:
    """Unwrap a list of one, so that a single model keeps the names that an export knows."""
    return objects[0] if len(objects) == 1 else objects
