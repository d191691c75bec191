"""Recreates a saved value, or changes a live one in place. It calls no constructor of the script.

A *node* is the dict that describes one saved object, and a View describes a live value in the same terms. `shape` is
what cannot be changed in place, such as a class or a size, and `content` is what can. MISSING stands for a value that
does not exist or cannot be made.
"""

import os
import random
import sys
from collections import OrderedDict, defaultdict, deque
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import MethodType, SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

from zrun.capture.script import frames
from zrun.capture.variables import atoms
from zrun.capture.variables.atoms import MISSING
from zrun.capture.variables.graph import Node
from zrun.capture.variables.views.view import Kind
from zrun.state.attributes.attribute_values import find_class
from zrun.state.data import worker_generators
from zrun.state.data.walker import set_attribute


def assemble(node: Node, items: list[Any]) -> Any:
    """Make a bound method, a partial function, a tuple or a view of an array from its items."""
    kind = node["kind"]
    if kind == Kind.METHOD:
        return MethodType(*items)
    if kind == Kind.PARTIAL:
        function = partial(items[0])
        # The items are the function, its arguments and its keywords.
        function.__setstate__((*items, None))  # type: ignore[attr-defined]  # it keeps the dict, which is filled later
        return function
    if kind == Kind.TUPLE:
        module, class_name, *_ = node["shape"]
        with suppress(TypeError):
            return tuple.__new__(find_class(module, class_name), items)  # type: ignore[arg-type]
        return MISSING

    (base,) = items  # the array or tensor that is viewed
    dtype, shape, strides, offset = node["shape"]
    if isinstance(base, torch.Tensor):
        return base.detach().numpy()
    with suppress(ValueError):
        return sys.modules["numpy"].ndarray(shape, dtype, base, offset, strides)
    return MISSING


def build(node: Node) -> Any:
    """Make a value whose items and attributes the restorer then fills in. Return MISSING if that is impossible."""
    kind = node["kind"]
    shape: Any = node.get("shape")
    if kind == Kind.TEXT:
        _, class_name = shape
        return bytes.fromhex(node["content"]) if class_name == "bytes" else node["content"]
    if kind == Kind.FUNCTION:
        function = atoms.look_up(*shape)
        return function if callable(function) and atoms.name_of(function) == shape else MISSING
    if kind == Kind.LOG and Path(node["content"]).exists():
        # The content is the log's path, and the shape is the rest of its mode, such as "b".
        return open(node["content"], f"a{shape}")  # noqa: PTH123 - the script closes it
    if kind == Kind.CLOSED:
        with open(os.devnull) as closed:  # noqa: PTH123
            return closed
    if kind == Kind.RANDOM:
        return _build_generator(*shape)

    if kind not in {Kind.OBJECT, Kind.DICT, Kind.LIST, Kind.SET}:
        return MISSING
    module, class_name, *_ = shape
    saved_class: Any = find_class(module, class_name)
    # A "held" node is a model or an optimizer, which only the script can make.
    if saved_class is None or "held" in node:
        return MISSING

    if kind == Kind.SET:
        items = [atoms.decode(item) for item in node["content"]]
        return saved_class(items) if saved_class in {set, frozenset} else MISSING
    return _build_instance(saved_class, shape)


def _build_instance(kind: Any, shape: list[Any]) -> Any:
    """Make an empty instance through its built-in base."""
    bases = (OrderedDict, defaultdict, dict, list, deque, SimpleNamespace, object)
    base: Any = next(candidate for candidate in bases if issubclass(kind, candidate))
    instance = base.__new__(kind)
    if base is deque:
        _, _, maxlen = shape
        deque.__init__(instance, (), maxlen)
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
        _set_random_state(value, *content)
    elif kind == Kind.SET and isinstance(value, set):
        saved = dict.fromkeys(map(atoms.decode, content))
        for item in [item for item in value if item not in saved]:
            set.discard(value, item)  # one by one, as in training, because the order depends on the table's size
        set.update(value, iter(saved))
    elif kind == Kind.INPUT:
        value.seek(content)
    elif kind in {Kind.TENSOR, Kind.HELD} and value.is_leaf:  # HELD is a tensor of a model or optimizer
        value.requires_grad = content


def _set_random_state(generator: Any, words_in_hex: str, rest: Any, numpy_seed: dict[str, Any] | None = None) -> None:
    if numpy_seed is not None:
        bits = generator.bit_generator
        with suppress(ValueError, TypeError):  # before NumPy 2
            bits.__setstate__((bits.state, type(bits.seed_seq)(**numpy_seed)))
    worker_generators.write(generator, worker_generators.State(bytes.fromhex(words_in_hex), rest))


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
