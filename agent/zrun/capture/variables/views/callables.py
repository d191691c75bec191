"""Describes the functions and methods among a script's variables, so that their state can be saved and restored.

A callable may keep state in its closure, its defaults or a cache. Its description is a `View(kind, shape, content)`. A
resume restores into a live value only if that has the saved kind and shape. The view's `keys`, `items` and `members`
are the values that the callable holds, which are viewed in turn. A value of the kind FIXED cannot be made by a resume.
"""

import functools
import sys
from types import BuiltinFunctionType, MethodType
from typing import Any

from zrun.capture.script import headers
from zrun.capture.script.own_code import OwnCode
from zrun.capture.variables import atoms, caches
from zrun.capture.variables.atoms import MISSING, name_of
from zrun.capture.variables.views.services import is_plain_library
from zrun.capture.variables.views.view import Kind, View, state_attributes
from zrun.state.data.walker import members_of


def view_callable(value: Any, own: OwnCode) -> View:
    """View a callable. `own` tells the script's modules from libraries."""
    kind = type(value)
    if kind is MethodType:
        return View(Kind.METHOD, items=[value.__func__, value.__self__])
    if kind is functools.partial:
        return View(Kind.PARTIAL, items=[value.func, value.args, value.keywords])
    if kind is BuiltinFunctionType:
        return View(Kind.FIXED, value.__qualname__, items=[value.__self__])

    if not caches.is_cache(kind):
        return _of_function(value, own)
    if own.has(str(value.__module__)) or not _is_exported(value):
        return _of_cache(value)
    # A library's own cache is not looked into, so its shape counts no random results.
    return View(Kind.FIXED, [*name_of(value), 0])


def _of_function(value: Any, own: OwnCode) -> View:
    defining_module = str(value.__globals__.get("__name__"))
    is_own = own.has(str(value.__module__)) and own.has(defining_module)
    is_library_closure = value.__closure__ and is_plain_library(defining_module) and "__wrapped__" not in vars(value)
    if is_own or is_library_closure:
        members = (members_of(value) or {}) | {f"{name}[attribute]": member for name, member in vars(value).items()}
        return View(Kind.FUNCTION, name_of(value), value.__code__.co_firstlineno, members=members)

    # Of a library's other functions, only what they wrap counts, as under `@torch.no_grad()`.
    wrapped = vars(value).get("__wrapped__")
    return View(Kind.FUNCTION, name_of(value), items=[] if wrapped is None else [wrapped])


def _is_exported(function: Any) -> bool:
    """Return whether its module has it under its name. That is false for a script's `lru_cache(library.function)`."""
    module = sys.modules.get(str(function.__module__))
    return getattr(module, "__dict__", {}).get(getattr(function, "__name__", None)) is function


def _of_cache(cache: Any) -> View:
    """View a function under `lru_cache`.

    A resume refills the cache by making the calls again, which would draw other random numbers. So if the function
    draws any, the shape includes the number of its immutable results. A change of that number is then refused.
    """
    entries = caches.entries_of(cache)
    results = [result for _, result in entries]
    names = getattr(getattr(cache.__wrapped__, "__code__", None), "co_names", ())
    has_draws = any(map(headers.DRAWS.fullmatch, names))
    drawn = sum(atoms.encode(result) is not MISSING for result in results) if has_draws else 0
    members = state_attributes(cache) | {"[function]": cache.__wrapped__}
    calls = [call for call, _ in entries]
    return View(Kind.CACHE, [*name_of(cache), drawn], keys=calls, items=results, members=members)
