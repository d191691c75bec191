"""Reads from a class's bytecode which attributes its methods use. No user code is run.

Not every attribute that changes is lost state: a load method may restore it, or it may be an output or a cache. The
audit and zrun.state.attributes leave those out by the names found here.
"""

import dis
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property, lru_cache
from types import CodeType, FunctionType
from typing import Any, Final

from zrun.watch.process.own_modules import is_user_module

REFLECTION: Final = frozenset({"__dict__", "vars", "setattr", "getattr"})
"""A load method that uses one of these names may restore attributes that it does not mention."""
_LOAD_METHODS: Final = ("load_state_dict", "_load_from_state_dict", "set_extra_state")
_SAMPLE_READ_METHODS: Final = ("__getitem__", "__getitems__", "__len__", "__call__", "read")
_WRAPPER_MODULES: Final = ("builtins", "functools", "torch.nn.modules.module")
"""The modules that define what may wrap a function: properties, bound methods, partials and torch's hook wrapper."""
_BASE_MODULES: Final = ("builtins", "torch.nn.", "torch.optim.optimizer", "torch.distributed.fsdp")
"""Base classes from these modules are not searched for methods."""


@dataclass(frozen=True)
class Usage:
    """The attribute names that the class `kind` uses, by purpose. Each set is computed on first use."""

    kind: type

    @cached_property
    def user_classes(self) -> list[type]:
        """The class and its bases, as far as they are the user's own code."""
        return [base for base in self.kind.__mro__ if is_user_module(base.__module__)]

    @cached_property
    def mentioned_names(self) -> frozenset[str]:
        """Used anywhere in the user's methods."""
        return frozenset(name for code in self._user_code() for name in code.co_names)

    @cached_property
    def restored_names(self) -> frozenset[str]:
        """Used when the object loads its state."""
        return frozenset(name for code in self._reachable(_LOAD_METHODS) for name in code.co_names)

    @cached_property
    def forward_output_names(self) -> frozenset[str]:
        """Assigned by forward() and never read by the class, such as attention maps kept for logging."""
        if not self.user_classes:
            return frozenset()
        code = self._user_code()
        read = {
            instruction.argval
            for instruction in _instructions(code)
            if instruction.opname in {"LOAD_ATTR", "LOAD_METHOD"}
        }
        # A string constant counts as a read too, as in getattr(self, "name").
        read |= {constant for block in code for constant in block.co_consts if isinstance(constant, str)}
        return frozenset(_assigned(self._reachable(["forward"]), counters=False) - read)

    @cached_property
    def read_caches(self) -> frozenset[str]:
        """Assigned while a dataset is read: open files, the current shard, memoized samples, a stream's position."""
        lazy = {
            name
            for base in self.kind.__mro__
            for name, member in vars(base).items()
            if isinstance(member, cached_property)
        }
        # A stream's `self.position += 1` is its position. The same in `__getitem__` is a counter, and no cache.
        streamed = _assigned(self._reachable(["stream", "__iter__", "__next__"]), counters=True)
        return frozenset(lazy | streamed | _assigned(self._reachable(_SAMPLE_READ_METHODS), counters=False))

    def _user_code(self) -> list[CodeType]:
        return [code for base in self.user_classes for member in vars(base).values() for code in code_of(member)]

    def _reachable(self, entry_points: Iterable[str]) -> list[CodeType]:
        """The code of these methods, and of the methods that they mention."""
        bases = [base for base in self.kind.__mro__ if not base.__module__.startswith(_BASE_MODULES)]
        names = list(entry_points)
        reached = []
        for name in names:  # grows during the iteration
            for code in (code for base in bases for code in code_of(vars(base).get(name))):
                reached.append(code)
                names += [other for other in code.co_names if other not in names]
        return reached


usage_of: Callable[[type], Usage] = lru_cache(maxsize=4096)(Usage)


def code_of(member: Any) -> Iterator[CodeType]:
    """Yield the code of a function, method, property or partial, without that of the libraries' decorators."""
    for function in functions_of(member):
        is_library_wrapper = hasattr(function, "__wrapped__") and not is_user_module(module_of(function))
        if not is_library_wrapper:  # such as that of @torch.no_grad()
            yield from nested_code(function.__code__)


def functions_of(member: Any) -> Iterator[FunctionType]:
    """Yield the functions behind a function, method, property or partial, each wrapper before what it wraps."""
    if isinstance(member, FunctionType):
        yield member
        yield from functions_of(getattr(member, "__wrapped__", None))
    elif type(member).__module__ in _WRAPPER_MODULES and not isinstance(member, type):
        for name in ("__func__", "func", "fget", "fset", "hook", "__wrapped__"):
            if (inner := getattr(member, name, None)) is not None:
                yield from functions_of(inner)


def module_of(function: FunctionType) -> str:
    """Return the module that defines a function. `functools.wraps` overwrites `__module__`."""
    return str(function.__globals__.get("__name__", ""))


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a function's code, and that of the functions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def names_in(function: FunctionType) -> set[str]:
    """Return the attributes and globals that a function mentions."""
    return {name for code in nested_code(function.__code__) for name in code.co_names}


def _instructions(code: Iterable[CodeType]) -> list[dis.Instruction]:
    return [instruction for block in code for instruction in dis.get_instructions(block)]


def _assigned(code: Iterable[CodeType], *, counters: bool) -> set[str]:
    """Attributes set by `x.name = ...` or `x.name[key] = ...`; with `counters` also by `x.name += ...`."""
    instructions = _instructions(code)
    names = set()
    for two_before, before, current in zip(instructions, instructions[1:], instructions[2:], strict=False):
        # In `x.name += ...`, a swap precedes the store. Python 3.10 calls it ROT_TWO.
        if current.opname == "STORE_ATTR" and (counters or before.opname not in {"SWAP", "ROT_TWO"}):
            names.add(current.argval)
        # `x.name[key] = ...` ends with three instructions: load the attribute, load the key, and store.
        elif current.opname == "STORE_SUBSCR" and two_before.opname == "LOAD_ATTR":
            names.add(two_before.argval)
    return names
