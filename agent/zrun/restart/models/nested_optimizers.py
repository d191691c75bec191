"""Finds the optimizers inside a wrapping one, such as SAM or Lookahead, whose state must be saved too."""

import sys
from collections.abc import Mapping

from torch.optim import Optimizer

from zrun.core.errors import CheckpointError
from zrun.watch.objects.proxies import is_dead_proxy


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
    """Return the optimizers and all that they hold in attributes, each once, outermost first.

    For example, {"opt": sam} gains "opt/inner:base_optimizer". The first in a list `parts` is "opt/inner:parts.0".
    """
    named_optimizers = list(optimizers.items())
    seen = {id(optimizer) for _, optimizer in named_optimizers}
    # This is a breadth-first search: an optimizer that is appended below is searched in its turn.
    for name, optimizer in named_optimizers:
        for attribute, value in vars(local_optimizer(optimizer)).items():
            if is_dead_proxy(value):
                continue
            # The candidates are the attribute's value, or its elements if it is a container. torch's `state` is not
            # searched, because it only has the data of each parameter.
            candidates = {attribute: value}
            if isinstance(value, (list, tuple, dict)) and attribute != "state":
                elements = value.values() if isinstance(value, dict) else value
                candidates = {
                    f"{attribute}.{index}": element
                    for index, element in enumerate(elements)
                    if not is_dead_proxy(element) and isinstance(element, Optimizer)
                }
            for label, candidate in candidates.items():
                if isinstance(candidate, Optimizer) and id(candidate) not in seen:
                    seen.add(id(candidate))
                    named_optimizers.append((f"{name}/inner:{label}", candidate))
    return dict(named_optimizers)
