"""Samples the state and the learning rates of optimizers, and says how they differ after a resume."""

import math
from collections.abc import Iterable
from typing import Any, Final, TypedDict

from zrun.core.risks import LEARNING_RATE_DIFFERS, OPTIMIZER_DIFFERS
from zrun.training.verify import digests

_MAX_TENSORS: Final = 256


class Sample(TypedDict):
    state: digests.Digest
    rates: list[list[float]]
    """Of each optimizer's groups."""


def take(optimizers: Iterable[Any], limit: int | None = _MAX_TENSORS) -> Sample:
    """The rates of a wrapped optimizer are left out, because its wrapper may pass them on only during the step."""
    from zrun.state.capture.optimizer import with_nested

    nested = with_nested({str(index): one for index, one in enumerate(optimizers)})
    holders = [getattr(one, "optim", one) for one in nested.values()]  # ZeroRedundancyOptimizer
    states = [state for one in holders for state in getattr(one, "state", {}).values()]
    values = [value for state in states if isinstance(state, dict) for value in state.values()]
    # Not an even stride over `values`, which could meet only the step counts.
    tensors = sorted((value for value in values if hasattr(value, "ndim")), key=lambda value: value.ndim)
    groups = [getattr(one, "param_groups", ()) for name, one in nested.items() if name[-1].isdigit()]
    rates = [[float(group.get("lr") or 0) for group in of_one] for of_one in groups if of_one]
    return Sample(state=digests.take({str(index): one for index, one in enumerate(tensors)}, limit), rates=rates)


def differences(recorded: Sample, live: Sample) -> dict[str, str]:
    """Describe them by risk code. The order of optimizers and of their state does not matter, and there may be more."""
    found, result = {}, digests.compare(recorded["state"], live["state"], named=False)
    if result.different or result.missing:
        fate = "differs from the saved one" if result.different else "was reset"
        found[OPTIMIZER_DIFFERS] = f"the optimizer's momentum or other state {fate}"
    for rates in recorded["rates"]:
        alike = [one for one in live["rates"] if len(one) == len(rates)] or live["rates"][:1]
        wrong = [
            [pair for pair in zip(one, rates, strict=False) if not math.isclose(*pair, rel_tol=1e-6)] for one in alike
        ]
        if wrong and all(wrong):
            found[LEARNING_RATE_DIFFERS] = "the learning rate is {:.7g} instead of {:.7g}".format(*wrong[0][0])
    return found
