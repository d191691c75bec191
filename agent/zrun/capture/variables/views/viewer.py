"""Describes any live value as a View, through which it is saved, restored and compared.

In `View(kind, shape, content)`, the shape is what cannot be changed in place, and the content is what can. `items` and
`members` are the further values that this one holds. For example:

    value                  kind      shape                   content      holds
    deque([a, b], 10)      LIST      its class, and 10       none         items: a and b
    torch.Generator()      RANDOM    its class and device    its state
    the script's Meter()   OBJECT    its class               none         members: its attributes
    a logger               FIXED     its class               none

A resume cannot create a FIXED value, and only checks its shape. UnseenError means that a value's state cannot be read.
"""

import functools
import io
import json
import random
import threading
from collections import OrderedDict, defaultdict, deque
from collections.abc import Mapping
from types import BuiltinFunctionType, FunctionType, GeneratorType, MethodType
from typing import Any, Final

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter

from zrun.capture.script.frames import Scope
from zrun.capture.script.own_code import OwnCode
from zrun.capture.variables import caches
from zrun.capture.variables.atoms import name_of
from zrun.capture.variables.views.callables import view_callable
from zrun.capture.variables.views.iterators import view_file, view_generator, view_iterator, view_pass
from zrun.capture.variables.views.library_values import view_library_value
from zrun.capture.variables.views.services import NAMESPACES, is_in, is_service
from zrun.capture.variables.views.sets import view_set
from zrun.capture.variables.views.torch_values import view_storage, view_tensor, view_torch_object
from zrun.capture.variables.views.view import Kind, UnseenError, View, state_attributes
from zrun.state.data import worker_generators
from zrun.state.data.walker import CONTAINERS, is_random_generator

_CONCURRENT: Final = ("queue", "_queue", "concurrent", "multiprocessing", "subprocess", "socket", "asyncio")


class Viewer:
    """Chooses the View of a value by its type.

    `own` describes the script's own code, as opposed to libraries. `held` maps the id() of each of the models' tensors
    and storages to its name. Their views have only that name in the place of the data.
    """

    def __init__(self, own: OwnCode, held: Mapping[int, str]) -> None:
        self._own = own
        self._model_tensor_names = held

    def view(self, value: Any) -> View:
        """Describe a value other than an immutable one, such as a number. Raises UnseenError."""
        value_type = type(value)
        if value_type is Scope:
            return View(Kind.SCOPE, value.position, members=dict(value.variables))
        if issubclass(value_type, CONTAINERS):
            if issubclass(value_type, (set, frozenset)):
                return view_set(value, self.view, self._model_tensor_names)
            return _of_container(value)
        if issubclass(value_type, (str, bytes)):
            return View(Kind.TEXT, name_of(value_type))

        if issubclass(value_type, torch.UntypedStorage):
            return view_storage(value, self._model_tensor_names)
        if issubclass(value_type, torch.Tensor):
            return view_tensor(value, self._model_tensor_names)
        if issubclass(value_type, (nn.Module, Optimizer, DataLoader, torch.amp.GradScaler)):
            return view_torch_object(value)
        is_function = value_type in {FunctionType, MethodType, BuiltinFunctionType, functools.partial}
        if is_function or caches.is_cache(value_type):
            return view_callable(value, self._own)
        # SystemRandom draws from the operating system, and has no state to save.
        if is_random_generator(value) and not issubclass(value_type, random.SystemRandom):
            return self._of_random(value)

        if value_type is GeneratorType:
            return view_generator(value)
        if issubclass(value_type, _BaseDataLoaderIter):
            return view_pass(value)
        if value_type.__module__ in {"builtins", "itertools"} and hasattr(value_type, "__next__"):
            return view_iterator(value)
        if issubclass(value_type, io.IOBase) and not self._own.includes_module(value_type.__module__):
            return view_file(value)
        return view_library_value(value) or self._of_instance(value)

    def _of_random(self, value: Any) -> View:
        state = worker_generators.read(value)
        content = [state.words.hex(), state.rest]
        bit_generator = getattr(value, "bit_generator", value)
        seed = getattr(getattr(bit_generator, "seed_seq", None), "state", None)
        # NumPy's spawn() derives further generators from the seed sequence. So that sequence is state too if spawn()
        # has been called, or if the word occurs in the script's source.
        if seed is not None and (seed["n_children_spawned"] or "spawn" in self._own.words):
            # The round trip through JSON turns arrays and tuples into lists.
            content.append(json.loads(json.dumps(seed, default=lambda numbers: numbers.tolist())))
        shape = [*name_of(type(value)), type(bit_generator).__name__, str(getattr(value, "device", ""))]
        return View(Kind.RANDOM, shape, content, members=state_attributes(value))

    def _of_instance(self, value: Any) -> View:
        """View an object by its attributes, unless it needs no saving or keeps its state elsewhere."""
        value_type = type(value)
        module = str(value_type.__module__)
        is_namespace = ".".join(name_of(value_type)) in NAMESPACES

        # A *service* is a library's object that holds no state of the training, such as a logger or a lock.
        # A threading.local counts as one only while nothing is stored in it.
        has_local_values = value_type is threading.local and bool(vars(value))
        if is_service(value_type) and not has_local_values and not self._own.includes_module(module):
            return View(Kind.FIXED, name_of(value_type))

        # A thread, or a library's queue, socket or pool, has state that changes outside the loop and cannot be saved.
        # A multiprocessing.Value is exempt from this rule.
        is_shared_value = module == "multiprocessing.sharedctypes"
        is_thread = issubclass(value_type, threading.Thread)
        if is_thread or (is_in(module, _CONCURRENT) and not is_shared_value and not self._own.includes_module(module)):
            raise UnseenError(f"a {value_type.__name__}, and so belongs to another thread or process")
        if not (is_namespace or is_python_class(value_type)):
            raise UnseenError(f"a {module}.{value_type.__qualname__}, which keeps its state in native code")
        return View(Kind.OBJECT, name_of(value_type), members=state_attributes(value))


def is_python_class(value_type: type) -> bool:
    """Whether an instance has no state but its attributes, even if the class has a `__new__` of its own."""
    # A `__new__` written in Python is stored as a staticmethod. Any other belongs to a native class, whose instances
    # may have hidden fields. The last base, `object`, has none and is left out.
    constructors = (vars(base).get("__new__") for base in value_type.__mro__[:-1])
    has_attributes = bool(value_type.__dictoffset__) or hasattr(value_type, "__slots__")
    return has_attributes and all(
        constructor is None or isinstance(constructor, staticmethod) for constructor in constructors
    )


def _of_container(value: Any) -> View:
    """View a dict or a sequence without running any of a subclass's code."""
    value_type = type(value)
    members = state_attributes(value) if value_type not in CONTAINERS else {}
    if isinstance(value, dict):
        pairs = list((OrderedDict if isinstance(value, OrderedDict) else dict).items(value))
        if isinstance(value, defaultdict):
            members["default_factory"] = value.default_factory
        keys = [key for key, _ in pairs]
        return View(Kind.DICT, name_of(value_type), keys=keys, items=[item for _, item in pairs], members=members)

    base: Any = next(candidate for candidate in (list, tuple, deque) if issubclass(value_type, candidate))
    shape = [*name_of(value_type), value.maxlen if base is deque else None]
    return View(Kind.TUPLE if base is tuple else Kind.LIST, shape, items=list(base.__iter__(value)), members=members)
