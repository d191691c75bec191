"""Finds the optimizers that hold the state of a wrapping one."""

import sys
from collections.abc import Mapping

from torch.optim import Optimizer

from zrun.core.errors import CheckpointError


def local_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer that ZeroRedundancyOptimizer has for this rank's share, or else the optimizer itself."""
    # The module takes a second to import, so it is used only if the script has imported it.
    module = sys.modules.get("torch.distributed.optim.zero_redundancy_optimizer")
    if module is None or not isinstance(optimizer, module.ZeroRedundancyOptimizer):
        return optimizer
    if optimizer._overlap_with_ddp:  # noqa: SLF001 - it has no public name
        raise CheckpointError("ZeroRedundancyOptimizer(overlap_with_ddp=True) cannot be saved or restored exactly")
    inner: Optimizer = optimizer.optim
    return inner


def with_nested(optimizers: Mapping[str, Optimizer]) -> dict[str, Optimizer]:
    """Return the optimizers and all that they hold in attributes (SAM, Lookahead), each once, outermost first."""
    named_optimizers = list(optimizers.items())
    seen = {id(optimizer) for _, optimizer in named_optimizers}
    for name, optimizer in named_optimizers:  # grows during the iteration
        for attribute, value in vars(local_optimizer(optimizer)).items():
            members = {attribute: value}
            if isinstance(value, (list, tuple, dict)) and attribute != "state":
                elements = value.values() if isinstance(value, dict) else value
                members = {
                    f"{attribute}.{index}": element
                    for index, element in enumerate(elements)
                    if isinstance(element, Optimizer)
                }
            for label, member in members.items():
                if isinstance(member, Optimizer) and id(member) not in seen:
                    seen.add(id(member))
                    named_optimizers.append((f"{name}/inner:{label}", member))
    return dict(named_optimizers)
