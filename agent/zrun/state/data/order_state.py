"""The state that determines the order in which a script's own DataLoader yields its next epoch."""

import json
import random
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from zrun.state.data.generators import find_generators, get_state, set_state
from zrun.state.data.sampler_state import SamplerState


class OrderState:
    """Saves and restores what the next epoch's order depends on. Create it before training.

    `source` is the loader's sampler or iterable dataset. `wrappers` are the objects around the loader. The state has:

        attributes   those data attributes of the source that have changed, such as a DistributedSampler's `epoch`
        generators   [module of its class, state] for each random generator of the loader and the source
        iteration    the epoch counter of Accelerate's loader, or None
        counters     for each wrapper, the integer attributes that have changed, such as Fabric's epoch number

    The source's own state_dict() is not used: it describes a position within an epoch, and loading it makes the next
    epoch start there.
    """

    def __init__(self, loader: Any, source: Any, wrappers: Sequence[Any] = ()) -> None:
        self._loader = loader
        self._source = source
        self._wrappers = [(wrapper, _integers(wrapper)) for wrapper in wrappers]
        """Each wrapper, with the initial values of its integer attributes."""
        dataset = getattr(loader, "dataset", None)
        self._excluded = None if dataset is source else dataset
        """A sampler often refers to its dataset. The searches for attributes and generators must not enter that."""
        self._attributes = SamplerState(source, self._excluded, attributes_only=True)

    def _generators(self) -> list[Any]:
        generators = find_generators(getattr(self._loader, "generator", None), self._source, excluded=self._excluded)
        # A SystemRandom has no state.
        return [generator for generator in generators if not isinstance(generator, random.SystemRandom)]

    def state_dict(self) -> dict[str, Any]:
        return {
            "attributes": deepcopy(self._attributes.state_dict()),
            "generators": [[type(generator).__module__, _get_state(generator)] for generator in self._generators()],
            "iteration": vars(self._loader).get("iteration"),
            "counters": [dict(_integers(wrapper).items() - initial.items()) for wrapper, initial in self._wrappers],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._attributes.load_state_dict(deepcopy(state["attributes"]))
        # Generators are matched by position. If an edit has replaced one by another library's, it is not restored,
        # and the order may differ.
        for generator, (saved_module, saved) in zip(self._generators(), state["generators"], strict=False):
            if type(generator).__module__ == saved_module:
                set_state(generator, json.loads(saved) if saved_module.startswith("numpy.") else saved)
        for (wrapper, _), counters in zip(self._wrappers, state.get("counters", ()), strict=False):
            vars(wrapper).update(counters)
        if state["iteration"] is not None:
            self._loader.iteration = state["iteration"]


def _integers(owner: Any) -> dict[str, int]:
    return {name: value for name, value in vars(owner).items() if type(value) is int}


def _get_state(generator: Any) -> Any:
    """Return a generator's state. NumPy's is stored as text, because it has 128-bit integers."""
    state = get_state(generator)
    return json.dumps(state) if type(generator).__module__.startswith("numpy.") else state
