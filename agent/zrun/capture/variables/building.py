"""Recreates a saved value, or changes a live one in place, for restoring.py. It calls no constructor of the script.

A *node* is the dict that describes one saved value, and a View describes a live value in the same terms. `shape` is
what cannot be changed in place, and `content` is what can:

    kind            shape                                     content
    OBJECT, DICT    [module, class]
    LIST, TUPLE     [module, class, a deque's maxlen]
    SET, TEXT       [module, class]                           the encoded items, or the text
    RANDOM          [module, class, bit generator, device]    [state in hex, its rest, NumPy's seed sequence if any]
    LOG             the mode's letters after "a"              the path
    INPUT           the path                                  the position in the file
    TENSOR, HELD    (not used here)                           requires_grad
    ITERATOR        "sequence"                                the number of items left
                    "range", "count"                          the arguments that give the remaining numbers
                    "enumerate"                               the next index

HELD is a tensor of a model or optimizer. MISSING stands for a value that cannot be made.
"""

import itertools
import os
import random
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import MethodType
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import DataLoader

from zrun.capture.script import frames
from zrun.capture.variables import atoms, views
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.graph import Node
from zrun.capture.variables.views import Kind, View
from zrun.state.attributes.attribute_values import find_class
from zrun.state.data import worker_generators
from zrun.state.data.walker import set_attribute


def seek(node: Node, iterator: Any, view: View | None) -> bool:
    """Move a built-in iterator to its saved position if that is possible, and return whether it is there."""
    assert view is not None
    saved: Any = node.get("content")
    if view.content == saved:
        return True

    if view.shape == "sequence":
        # The saved content is the number of items that were left.
        iterator.__setstate__(len(view.items[0]) - saved)
        return True

    if view.shape in {"range", "count"} and view.content[1:] == saved[1:]:
        # These cannot be set, but can be advanced: the content begins with the next number, and may end with a step.
        stride = saved[-1] if len(saved) > 1 else 1
        steps, rest = divmod(saved[0] - view.content[0], stride or 1)
        if steps > 0 and not rest:
            # A deque without room consumes the items, and keeps none.
            deque(itertools.islice(iterator, steps), maxlen=0)
            return True
    return False


def assemble(node: Node, items: list[Any]) -> Any:
    """Make an immutable value from its items."""
    kind = node["kind"]
    if kind == Kind.METHOD:
        return MethodType(*items)
    if kind == Kind.PARTIAL:
        function = partial(items[0])
        # The items are the function, its arguments and its keywords.
        function.__setstate__((*items, None))  # type: ignore[attr-defined]  # it keeps the dict, which is filled later
        return function
    if kind == Kind.TUPLE:
        with suppress(TypeError):
            return tuple.__new__(find_class(*node["shape"][:2]), items)  # type: ignore[arg-type]
        return MISSING

    if kind == Kind.ARRAY_VIEW:
        dtype, shape, strides, offset = node["shape"]
        if isinstance(items[0], torch.Tensor):
            return items[0].detach().numpy()
        with suppress(ValueError):
            return sys.modules["numpy"].ndarray(shape, dtype, items[0], offset, strides)
        return MISSING
    return _ITERATORS[node["shape"]](node.get("content"), items)


def _iterator_at(left: int, items: list[Any]) -> Any:
    iterator = iter(items[0])
    with suppress(AttributeError):
        iterator.__setstate__(max(0, len(items[0]) - left))
    return iterator


_ITERATORS: Final[dict[str, Callable[[Any, list[Any]], Any]]] = {
    views.ENDED: lambda *_: iter(()),
    "sequence": _iterator_at,
    "range": lambda bounds, _: iter(range(*bounds)),
    "count": lambda numbers, _: itertools.count(*numbers),
    "enumerate": lambda index, items: enumerate(items[0], index),
    "zip": lambda _, items: zip(*items, strict=False),
    "map": lambda _, items: map(*items),
}


def build(node: Node) -> Any:
    """Make a value whose items and attributes the restorer then fills in. Return MISSING if that is impossible."""
    kind = node["kind"]
    shape: Any = node.get("shape")
    if kind == Kind.TEXT:
        return bytes.fromhex(node["content"]) if shape[1] == "bytes" else node["content"]
    if kind == Kind.FUNCTION:
        function = atoms.look_up(*shape)
        return function if callable(function) and atoms.name_of(function) == shape else MISSING
    if kind == Kind.LOG and Path(node["content"]).exists():
        return open(node["content"], f"a{shape}")  # noqa: PTH123 - the script closes it
    if kind == Kind.CLOSED:
        with open(os.devnull) as closed:  # noqa: PTH123
            return closed
    if kind == Kind.RANDOM:
        return _build_generator(*shape)

    saved_class: Any = find_class(*shape[:2]) if kind in {Kind.OBJECT, Kind.DICT, Kind.LIST, Kind.SET} else None
    # A "held" node is a model or an optimizer, which only the script can make.
    if saved_class is None or "held" in node:
        return MISSING

    if kind == Kind.SET:
        items = [atoms.decode(item) for item in node["content"]]
        return saved_class(items) if saved_class in {set, frozenset} else MISSING
    return _build_instance(saved_class, shape)


def _build_instance(kind: Any, shape: list[Any]) -> Any:
    """Make an empty instance through its built-in base. `type(sys.implementation)` is SimpleNamespace."""
    bases = (OrderedDict, defaultdict, dict, list, deque, type(sys.implementation), object)
    base: Any = next(candidate for candidate in bases if issubclass(kind, candidate))
    instance = base.__new__(kind)
    if base is deque:
        deque.__init__(instance, (), shape[2])
    elif issubclass(kind, nn.Module):
        nn.Module.__init__(instance)
    elif issubclass(kind, DataLoader):
        set_attribute(instance, "_iterator", None)
    return instance


def _build_generator(module: str, name: str, bits: str, device: str) -> Any:
    """Make a random generator of this class. `bits` names NumPy's bit generator."""
    kind = find_class(module, name)
    if kind is torch.Generator:
        return torch.Generator(device)
    if kind is random.Random or name == "RandomState":
        return MISSING if kind is None else kind()
    of_numpy = getattr(sys.modules.get("numpy.random"), bits, None)
    return MISSING if kind is None or of_numpy is None or name != "Generator" else kind(of_numpy())


def set_content(node: Node, value: Any) -> None:
    """Give a live value its node's own content, such as a random state or a position in a file."""
    kind = node["kind"]
    content: Any = node.get("content")
    if kind == Kind.RANDOM:
        # There is at most one seed sequence, and only for a NumPy generator.
        for seed in content[2:]:
            bits = value.bit_generator
            with suppress(ValueError, TypeError):  # before NumPy 2
                bits.__setstate__((bits.state, type(bits.seed_seq)(**seed)))
        worker_generators.write(value, worker_generators.State(bytes.fromhex(content[0]), content[1]))
    elif kind == Kind.SET and isinstance(value, set):
        saved = dict.fromkeys(map(atoms.decode, content))
        for item in [item for item in value if item not in saved]:
            set.discard(value, item)  # one by one, as in training, because the order depends on the table's size
        set.update(value, iter(saved))
    elif kind == Kind.INPUT:
        value.seek(content)
    elif kind in {Kind.TENSOR, Kind.HELD} and value.is_leaf:
        value.requires_grad = content


def assign(owner: Any, kind: Kind, changes: dict[str, Any]) -> None:
    """Set members of `owner`, by the names that its View has for them.

    A name that ends in `]`, such as `_forward_hooks[0]`, is no attribute. Of those, only a function's are assigned.
    """
    if kind is Kind.SCOPE:
        owner.assign(changes)
    elif kind is Kind.GENERATOR:
        frames.assign(owner.gi_frame, changes)
    elif kind is Kind.FUNCTION:
        _assign_to_function(owner, changes)
    else:
        for name, value in changes.items():
            if (name == "grad" and kind in {Kind.TENSOR, Kind.HELD}) or name == "default_factory":
                object.__setattr__(owner, name, value)
            elif not name.endswith("]"):
                set_attribute(owner, name, value)


def _assign_to_function(function: Any, changes: dict[str, Any]) -> None:
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    for name, value in changes.items():
        if name in cells:
            cells[name].cell_contents = value
        elif name.endswith("[attribute]"):
            setattr(function, name.removesuffix("[attribute]"), value)
        elif name.startswith("__defaults__"):
            defaults = list(function.__defaults__)
            defaults[int(name.removeprefix("__defaults__").strip("[]"))] = value
            function.__defaults__ = tuple(defaults)
