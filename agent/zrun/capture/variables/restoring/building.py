"""Recreates a saved value, or changes a live one in place. It calls no constructor of the script.

A *node* is the dict that describes one saved object. Its "shape" is what cannot be changed in place, such as a class or
a size, and its "content" is what can. For example, `deque(maxlen=5)` has the kind LIST and the shape
`["collections", "deque", 5]`.

The restorer makes a value with `assemble` if its items must exist first, as for a tuple, and otherwise with `build`.
Both return MISSING if they cannot. `set_content` and `assign` change a value that exists.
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
from zrun.core.storage import reads
from zrun.state.attributes.attribute_values import find_class
from zrun.state.data import worker_generators
from zrun.state.data.object_access import set_attribute


def assemble(node: Node, items: list[Any]) -> Any:
    """Make a bound method, a partial function, a tuple or a view of an array from its items."""
    kind = node["kind"]
    if kind == Kind.METHOD:
        return MethodType(*items)
    if kind == Kind.PARTIAL:
        function = partial(items[0])
        # The items are the function, its arguments and its keywords. The restorer fills the dict of keywords later, so
        # it is passed through __setstate__: the constructor would copy it.
        function.__setstate__((*items, None))  # type: ignore[attr-defined]
        return function
    if kind == Kind.TUPLE:
        module, class_name, *_ = node["shape"]
        with suppress(TypeError):
            return tuple.__new__(find_class(module, class_name), items)  # type: ignore[arg-type]
        return MISSING

    # The remaining kind is a NumPy array that shares the memory of `base`, which is a tensor or another array.
    (base,) = items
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
        # The shape is the saved function's name, which may by now be bound to something else.
        return function if callable(function) and atoms.name_of(function) == shape else MISSING
    if kind == Kind.LOG and reads.exists(Path(node["content"])):
        # The script had this file open for writing. The content is its path, and the shape the rest of its mode ("b").
        return open(node["content"], f"a{shape}")  # noqa: PTH123 - the script closes it
    if kind == Kind.CLOSED:  # a closed file, for which any other closed file will do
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


def _build_instance(saved_class: Any, shape: list[Any]) -> Any:
    """Make an empty instance through its built-in base."""
    bases = (OrderedDict, defaultdict, dict, list, deque, SimpleNamespace, object)
    base: Any = next(candidate for candidate in bases if issubclass(saved_class, candidate))
    instance = base.__new__(saved_class)
    if base is deque:
        _, _, maxlen = shape
        deque.__init__(instance, (), maxlen)
    elif issubclass(saved_class, nn.Module):
        nn.Module.__init__(instance)  # creates torch's own dicts of parameters, buffers and hooks
    elif issubclass(saved_class, DataLoader):
        set_attribute(instance, "_iterator", None)  # torch expects this attribute, but the node omits it
    return instance


def _build_generator(module: str, name: str, bits: str, device: str) -> Any:
    """Make a random generator of this class. `bits` names NumPy's bit generator."""
    generator_class = find_class(module, name)
    if generator_class is torch.Generator:
        return torch.Generator(device)
    if generator_class is random.Random or name == "RandomState":
        return MISSING if generator_class is None else generator_class()

    # What remains is NumPy's Generator, which wraps a bit generator such as PCG64.
    bit_generator_class = getattr(sys.modules.get("numpy.random"), bits, None)
    if generator_class is None or bit_generator_class is None or name != "Generator":
        return MISSING
    return generator_class(bit_generator_class())


def set_content(node: Node, value: Any) -> None:
    """Give a live value its node's own content, such as a random state or a position in a file."""
    kind = node["kind"]
    content: Any = node.get("content")
    if kind == Kind.RANDOM:
        _set_random_state(value, *content)
    elif kind == Kind.SET and isinstance(value, set):
        # The order in which a set iterates depends on the size of its hash table. Bulk operations would resize that
        # differently than training did, so items are removed and added one by one.
        saved = dict.fromkeys(map(atoms.decode, content))
        for item in [item for item in value if item not in saved]:
            set.discard(value, item)
        set.update(value, iter(saved))
    elif kind == Kind.INPUT:  # a file that is open for reading
        value.seek(content)
    elif kind in {Kind.TENSOR, Kind.HELD} and value.is_leaf:
        # HELD is a tensor of a model or optimizer. torch lets only a leaf change this flag.
        value.requires_grad = content


def _set_random_state(generator: Any, words_in_hex: str, rest: Any, numpy_seed: dict[str, Any] | None = None) -> None:
    """Restore a random generator, whose state was saved in two parts: its raw words, and the `rest`.

    `numpy_seed` has the arguments of the SeedSequence from which a NumPy generator spawns further ones.
    """
    if numpy_seed is not None:
        bit_generator = generator.bit_generator
        with suppress(ValueError, TypeError):  # before NumPy 2
            bit_generator.__setstate__((bit_generator.state, type(bit_generator.seed_seq)(**numpy_seed)))
    worker_generators.write(generator, worker_generators.State(bytes.fromhex(words_in_hex), rest))


def assign(owner: Any, kind: Kind, changes: dict[str, Any]) -> None:
    """Set the variables of a scope or a suspended generator, or the attributes of any other `owner`."""
    if kind is Kind.SCOPE:
        owner.assign(changes)
    elif kind is Kind.GENERATOR:
        frames.assign(owner.gi_frame, changes)
    elif kind is Kind.FUNCTION:
        _assign_to_function(owner, changes)
    else:
        for name, value in changes.items():
            # A tensor's `grad` and a defaultdict's `default_factory` are not stored in the object's __dict__.
            if (name == "grad" and kind in {Kind.TENSOR, Kind.HELD}) or name == "default_factory":
                object.__setattr__(owner, name, value)
            elif not name.endswith("]"):  # a name such as `_forward_hooks[0]` is no attribute
                set_attribute(owner, name, value)


def _assign_to_function(function: Any, changes: dict[str, Any]) -> None:
    """Set variables of the closure (named `count`), attributes (`calls[attribute]`) or defaults (`__defaults__[0]`)."""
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
