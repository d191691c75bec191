"""Reads and assigns the variables of the script's classes and frames, so that they can be saved and restored.

A `Scope` is a named set of variables. The first section presents a class as a scope, because a counter may be a class
attribute. The second gives access to a frame that is running or suspended.
"""

import ast
import ctypes
import functools
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from types import CodeType, FrameType, FunctionType
from typing import Any, Final

from zrun.capture.refusal import RefusalError
from zrun.capture.script import liveness, syntax
from zrun.watch.script_hooks import RUNNER

PYTHONS: Final = ((3, 11), (3, 12), (3, 13), (3, 14), (3, 15))
"""3.10 is missing: there, a trace function that reads a frame's variables keeps their tensors from being freed."""
_IMMUTABLE_TYPES: Final = frozenset({type(None), bool, int, float, str})
_METHOD_SUFFIX: Final = "[method]"
_COPIES_VARIABLES: Final = sys.version_info < (3, 13)
"""`f_locals` is a copy that the frame keeps, and that `locals()` returns too."""


@dataclass(frozen=True, slots=True, eq=False)
class Scope:
    """The variables of a frame, a module or a class at one moment. The script's state is all that scopes reach."""

    name: str
    variables: Mapping[str, Any]
    assign: Callable[[dict[str, Any]], object]
    loop_assigned_names: frozenset[str] = frozenset()
    """The variables that the training loops assign. In a restarted script, they may at first be missing or differ."""
    position: int | None = None
    """For a suspended generator, the offset of its current instruction."""


# Classes


def data_of_class(kind: type) -> dict[str, Any]:
    """Return the attributes of a class other than its methods and properties."""
    members = vars(kind).items()
    # Methods and properties are descriptors, which have `__get__`.
    data = {name: member for name, member in members if not is_special(name) and not hasattr(type(member), "__get__")}
    data.pop("_abc_impl", None)  # the cache of an abstract base class
    return data


def scope_of_class(kind: type) -> Scope:
    """Return a scope with the data attributes of a class, and with the methods that need watching.

    A method needs watching if it was assigned from outside, as in `Net.forward = patched`, or if it may keep state. It
    is listed as `forward[method]`, and such an entry is never assigned back to the class.
    """
    variables = data_of_class(kind)
    for name, member in vars(kind).items():
        # Take the function out of a property, staticmethod or classmethod.
        method: Any = member.fget if type(member) is property else member
        method = method.__func__ if type(method) in {staticmethod, classmethod} else method

        # A function that was defined in the class's body has a qualified name such as "Net.forward".
        is_from_outside = type(method) is FunctionType and method.__qualname__ != f"{kind.__qualname__}.{name}"
        # Decorators such as dataclass assign special methods like `__init__`. Those are no patches by the script.
        is_patched = not is_special(name) and is_from_outside
        is_watched = is_patched or _may_have_state(method)

        # The prefix covers Python's own `__annotations__`, `__annotate_func__` and the like.
        if name not in variables and not name.startswith("__annotat") and is_watched:
            variables[name + _METHOD_SUFFIX] = method
    return Scope(f"{kind.__module__}.{kind.__qualname__}", variables, functools.partial(_assign_to_class, kind))


def _may_have_state(method: Any) -> bool:
    """Return whether a method may keep state: in a descriptor, a cache, its defaults, its attributes or a closure."""
    if type(method) is not FunctionType:
        is_python_descriptor = type(getattr(type(method), "__get__", None)) is FunctionType
        return is_python_descriptor or hasattr(type(method), "cache_info")
    # A default such as `seen=[]` keeps its contents from one call to the next.
    defaults = (*(method.__defaults__ or ()), *(method.__kwdefaults__ or {}).values())
    has_object_default = any(type(default) not in _IMMUTABLE_TYPES for default in defaults)
    has_closure = any(name != "__class__" for name in method.__code__.co_freevars)  # super() adds `__class__`
    return has_object_default or bool(vars(method)) or has_closure


def _assign_to_class(kind: type, changes: dict[str, Any]) -> None:
    for name, value in changes.items():
        if not name.endswith(_METHOD_SUFFIX):
            setattr(kind, name, value)


# Frames


def check_python() -> None:
    """Raise RefusalError unless this interpreter's frames and traces are known to work."""
    if sys.implementation.name != "cpython" or sys.version_info[:2] not in PYTHONS:
        oldest, newest = (".".join(map(str, version)) for version in (PYTHONS[0], PYTHONS[-1]))
        running = f"{sys.implementation.name} {sys.version_info.major}.{sys.version_info.minor}"
        raise RefusalError(f"it needs CPython {oldest} to {newest}, and the ranks run {running}")


def callers(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame, its caller and so on, without zrun's module that has started the script (RUNNER)."""
    while frame is not None and module_of(frame) != RUNNER:
        yield frame
        frame = frame.f_back


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def is_generator_frame(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR))


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return the variables of a frame, except those with names such as `__file__`."""
    return {name: value for name, value in _assign_and_read(frame, {}).items() if not is_special(name)}


def live_variables_of(frame: FrameType, top_of: syntax.Loop | None = None) -> dict[str, Any]:
    """Return the variables that the frame may still read, from its current line or the top of the loop `top_of`."""
    line = frame.f_lineno if top_of is None else top_of.lineno
    live = liveness.live_at(frame.f_code, frame.f_code.co_filename, line, top_of)
    # `live` is None if the source does not tell, and then all variables count.
    return {name: value for name, value in variables_of(frame).items() if live is None or name in live}


def assign(frame: FrameType, changes: dict[str, Any]) -> None:
    _assign_and_read(frame, changes)


def is_special(name: str) -> bool:
    return name.startswith("__") and name.endswith("__")


def _assign_and_read(frame: FrameType, changes: dict[str, Any]) -> dict[str, Any]:
    """Assign `changes` to a frame's variables, and return a copy of all of them.

    Before Python 3.13, a function's `f_locals` is only a copy, which `PyFrame_LocalsToFast` writes back. It is also the
    dict that `locals()` returns. So after `config = locals()`, refreshing or clearing it would change the script's
    `config`, and this raises RefusalError instead.
    """
    # CO_OPTIMIZED marks a function. In a module or a class's body, `f_locals` is the real namespace.
    is_copy = _COPIES_VARIABLES and bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)
    if is_copy and (line := _line_that_keeps_locals(frame.f_code, frame.f_code.co_filename)):
        place = syntax.describe_line(frame.f_code.co_filename, line)
        raise RefusalError(f"{place} keeps the result of locals(), which reading the variables would change")

    variables = frame.f_locals
    variables.update(changes)
    copied_variables = dict(variables)
    if is_copy:
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
        variables.clear()  # it would keep this step's tensors alive
    return copied_variables


@functools.cache
def _line_that_keeps_locals(code: CodeType, file: str) -> int:
    """Return a line such as `config = locals()` or `log(locals())`, or 0 if the function has none."""
    if {"locals", "vars"}.isdisjoint(code.co_names):
        return 0
    # If the source does not have this function, an empty statement takes its place, and nothing is found.
    for node in ast.walk(syntax.source_of(file).scope_of(code) or ast.Pass()):
        kept: list[ast.expr] = []
        if isinstance(node, ast.Assign):
            kept = [node.value]
        elif isinstance(node, ast.Call):
            # A keyword without `arg` is `**locals()`, which passes on only a copy.
            kept = [*node.args, *(keyword.value for keyword in node.keywords if keyword.arg)]
        if calls := list(filter(liveness.is_call_of_locals, kept)):
            return calls[0].lineno
    return 0
