"""The walk over a script's objects, and the searches of the data layer that use it."""

import gc
import logging
import random
import weakref
from collections import deque
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch.utils.data import Sampler

from zrun.state.data.generators import find_generators
from zrun.state.data.object_access import attributes_of, set_attribute
from zrun.state.data.sampler_state import SamplerState
from zrun.state.data.walker import Walker


@dataclass(slots=True, frozen=True)
class Slotted:
    count: int


class Private:
    __slots__ = ("__hidden", "unset")

    def __init__(self):
        self.__hidden = 1


def paths(root, walker=None):
    return {found.path: found for found in (walker or Walker()).walk([("root", root)])}


def test_it_yields_attributes_slots_items_and_closures_and_survives_a_cycle():
    total = [0]
    root = SimpleNamespace(meters={"a": [Slotted(3)]}, add=lambda: total, private=Private())
    root.again = root
    found = paths(root)
    assert found["root.meters[a][0].count"].value == 3
    assert found["root.add.total"].value is total
    assert found["root.private._Private__hidden"].value == 1
    assert "root.again" in found
    assert "root.again.meters" not in found


def test_a_fingerprint_changes_with_its_value_only():
    root = SimpleNamespace(nan=float("nan"), rows=[[0] for _ in range(1000)], x=torch.zeros(4), y=np.zeros(4))
    root.dice = random.Random(0)

    def fingerprints():
        walker = Walker()
        found = paths(root, walker).items()
        return {path: walker.fingerprint(one.value, one.budget) for path, one in found if one.depth == 1}

    before = fingerprints()
    root.nan = float("nan")
    assert fingerprints() == before
    root.rows[777][0] = 1
    root.x.data[1] = 1
    root.y[2] = 1
    root.dice.random()
    assert {path for path, now in fingerprints().items() if now == before[path]} == {"root.nan"}


def test_it_names_what_it_has_cut_off_or_cannot_see_into():
    walker = Walker()
    paths(SimpleNamespace(rows=[Slotted(n) for n in range(5000)], position=iter(range(3))), walker)
    assert (list(walker.partly_examined_values), list(walker.opaque_objects), walker.is_complete) == (
        ["root.rows"],
        ["root.position"],
        True,
    )
    chain = None
    for _ in range(100):
        chain = SimpleNamespace(next=chain)
    paths(chain, walker := Walker())
    assert not walker.is_complete


def test_a_frozen_slot_can_be_restored():
    set_attribute(slotted := Slotted(1), "count", 2)
    assert attributes_of(slotted) == {"count": 2}


def test_generators_keep_the_order_by_which_releases_have_seeded_and_saved_them():
    """It is breadth first, and a list is one level."""
    a, b, c, d, e = (random.Random() for _ in range(5))
    dataset = SimpleNamespace(deep=[[e]], listed=[b], call=partial(print, c), own=a, closure=lambda: d, twice=a)
    assert find_generators(dataset) == [a, b, c, d, e]


def test_the_search_for_generators_does_not_follow_a_logger_to_all_others(monkeypatch):
    monkeypatch.setattr(logging.getLogger(), "dice", random.Random(), raising=False)
    collator = SimpleNamespace(logger=logging.getLogger("collator"), dice=random.Random())
    assert find_generators(collator) == [collator.dice]


def test_all_parts_of_a_long_list_have_their_generators_found():
    parts = [SimpleNamespace(dice=random.Random()) for _ in range(120)]
    last = random.Random()
    found = find_generators(SimpleNamespace(parts=parts, more=[[[last]]]))
    assert found == [*(part.dice for part in parts[:50]), last, *(part.dice for part in parts[50:])]


def test_a_samplers_slots_are_saved():
    class Counting(Sampler):
        __slots__ = ("passes",)

        def __init__(self):
            self.passes = 0

    first, second = Counting(), Counting()
    state = SamplerState(first, None)
    first.passes = 3
    SamplerState(second, None).load_state_dict(state.state_dict())
    assert second.passes == 3


def test_a_weak_proxy_whose_object_is_gone_is_passed_over():
    """An earlier training of the process leaves such proxies behind."""
    generator = random.Random(0)
    dead = [weakref.proxy(Sampler()), weakref.proxy(lambda: None)]
    root = SimpleNamespace(owner=dead[0], hooks=dead, generator=generator)
    assert list(paths(root)) == ["root", "root.hooks", "root.generator", "root.generator.gauss_next"]
    assert find_generators(root) == [generator]
    assert Walker().fingerprint(dead) == Walker().fingerprint(dead)


def refuse(*_):
    raise OSError("not connected")


class Unhashable(type):
    __hash__ = None


ODD = {
    "attributes": type("Lazy", (), {"__getattribute__": refuse}),
    "class": type("Lazy", (), {"__class__": property(refuse)}),
    "dict": type("Lazy", (), {"__dict__": property(refuse)}),
    "module": type("Generated", (), {"__module__": None}),
    "metaclass": Unhashable("Odd", (), {}),
    "length": type("Rows", (list,), {"__len__": refuse}),
    "items": partial(type("Rows", (list,), {"__getitem__": refuse, "__iter__": refuse}), [1]),
    "equality": type("Symbol", (int,), {"__eq__": refuse}),
    "false list": partial(Mock, spec=list),
    "false dict": partial(Mock, spec=dict),
}


@pytest.mark.parametrize("kind", ODD)
def test_no_object_keeps_the_walk_from_the_others(kind):
    generator = random.Random(0)
    odd = ODD[kind]()
    root = SimpleNamespace(odd=odd, rows=[odd, {"odd": odd, "generator": generator}])
    assert find_generators(root) == [generator]
    walker = Walker()
    assert "root.rows[1][generator]" in {
        found.path: walker.fingerprint(found.value) for found in walker.walk([("root", root)])
    }


def test_what_cannot_be_read_is_cut_and_counts_as_changed():
    rows = ODD["items"]()
    walker = Walker()
    assert list(paths(rows, walker)) == list(walker.partly_examined_values) == ["root"]
    assert walker.fingerprint(rows) != walker.fingerprint(rows)


@pytest.mark.parametrize("kind", [deque, set, dict.fromkeys])
def test_a_container_that_changes_during_garbage_collections_is_read(kind):
    """Another thread gets its turn whenever a collection runs Python code."""
    container = kind(range(4000))

    def grow(*_):
        new = kind([len(container)])
        container.extend(new) if kind is deque else container.update(new)

    gc.callbacks.append(grow)
    try:
        items = Walker().sample(container, 4000)
    finally:
        gc.callbacks.remove(grow)
    assert len(items) == 4000
