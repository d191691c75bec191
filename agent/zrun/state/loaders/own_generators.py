"""Finds, records and restores the random generators on which a loader's reads in this process depend.

The *global* generators are those of Python, torch and NumPy. A loader's *own* ones are attributes of the loader, or of
its samplers, dataset or collate_fn. Each is saved under a path, such as "loader.sampler.generator".
"""

import random
from types import SimpleNamespace
from typing import Any, Final

import torch

from zrun.restart.verify.results import Risk
from zrun.state.components import rng
from zrun.state.data import generators, worker_generators
from zrun.watch.objects.global_states import current_states
from zrun.watch.objects.proxies import is_dead_proxy
from zrun.watch.rank.context import current_rank

_SEARCHED_ATTRIBUTES: Final = (
    "base_dataloader",
    "batch_sampler",
    "sampler",
    "_sampler",
    "collate_fn",
    "data_collator",
    "dataset",
)
"""The attributes through which the search for a loader's own generators goes."""
Places = dict[str, tuple[Any, str]]
"""The owner and attribute of each of a loader's own generators, by path."""


class GeneratorRecord:
    """The states of the global and own generators: the current ones, or those that a checkpoint has `saved`.

    Creating a record is cheap, because the global states are converted to their stored form only on demand.
    """

    def __init__(self, places: Places, saved: dict[str, Any] | None = None) -> None:
        self._saved = saved
        if saved is None:
            self._global_states = current_states()
            self._own_states = own_states(places)

    def saved(self) -> dict[str, Any]:
        if self._saved is None:
            self._saved = {"global": rng.capture(devices=False, states=self._global_states), "own": self._own_states}
        return self._saved

    def apply(self, places: Places) -> None:
        rng.apply(self.saved()["global"])
        set_own_states(places, self.saved()["own"])


def find_places(loader: Any) -> Places:
    """Return the generators that are direct attributes of the loader, or of its samplers, dataset or collate_fn."""
    places: Places = {}
    seen = {id(loader)}
    owners = [("loader", loader)]
    # The list grows during the loop.
    for path, owner in owners:
        for name, value in getattr(owner, "__dict__", {}).items():
            if is_dead_proxy(value):
                continue
            # A collator may begin with `self.generator = None`, and create the generator for its first batch.
            is_created_late = value is None and name == "generator"
            if is_created_late or _generator_state(value) is not None:
                places[f"{path}.{name}"] = owner, name
            elif name in _SEARCHED_ATTRIBUTES and id(value) not in seen:
                seen.add(id(value))
                owners.append((f"{path}.{name}", value))
            elif name == "loaders" and isinstance(value, list):
                # The owner combines several loaders.
                owners += [(f"{path}.{number}", member) for number, member in enumerate(value)]
    return places


def find_nested_places(loaders: list[Any], known: Places) -> Places | None:
    """Return the generators that lie deeper in the loaders, such as those of a dataset's transforms.

    Their paths include the number of ranks. With another number, each rank keeps its own and does not get rank 0's.
    Return None if there are too many to read with each batch.
    """
    holders: dict[str, Any] = {}
    for number, loader in enumerate(loaders):
        holders |= {f"{number}.dataset": loader.dataset, f"{number}.collate_fn": loader.collate_fn}
    held = worker_generators.find_held(holders)
    if len(held) > worker_generators.MAX_GENERATORS:
        return None

    seen = {id(vars(owner)[name]) for owner, name in known.values()}
    # A place needs an owner and an attribute, so one stand-in owns them all. Their states are set in place.
    owner = SimpleNamespace(**held)
    prefix = f"nested.{current_rank().world_size}"
    return {f"{prefix}.{name}": (owner, name) for name, generator in held.items() if id(generator) not in seen}


def report_too_many_generators() -> None:
    current_rank().report_risk(
        Risk.INEXACT_RESUME,
        f"the training data has more than {worker_generators.MAX_GENERATORS} generators, which are not restored",
        "Use the global generators, or a few that the datasets share.",
    )


def _generator_state(generator: Any) -> Any:
    """Return the state of a random generator, or None for any other value."""
    kind = type(generator)
    of_numpy = kind.__module__.startswith("numpy.random") and kind.__name__ in {"Generator", "RandomState"}
    if of_numpy or kind is random.Random or isinstance(generator, torch.Generator):
        return generators.get_state(generator)
    return None


def own_states(places: Places) -> dict[str, Any]:
    states = {}
    for path, (owner, name) in places.items():
        generator = vars(owner).get(name)
        if generator is not None and (state := _generator_state(generator)) is not None:
            states[path] = state
    return states


def set_own_states(places: Places, states: dict[str, Any]) -> None:
    for path in states.keys() & places.keys():
        owner, name = places[path]
        state = states[path]
        # The restarted script has not created this generator yet. A state that is a tensor belongs to one of torch's.
        if vars(owner)[name] is None and isinstance(state, torch.Tensor):
            setattr(owner, name, torch.Generator())
        generators.set_state(vars(owner)[name], state)
