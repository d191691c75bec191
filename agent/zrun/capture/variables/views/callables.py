"""Describes the functions and methods among a script's variables, so that their state can be saved and restored.

A callable may keep state in its closure, its defaults or a cache. Its description is a `View(kind, shape, content)`. A
resume restores into a live value only if that has the saved kind and shape. The view's `keys`, `items` and `members`
are the values that the callable holds, which are viewed in turn. A resume cannot create a value of the kind FIXED, such
as a built-in method, so the restarted script must have made it.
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
from zrun.state.data.object_access import members_of


def view_callable(value: Any, own: OwnCode) -> View:
    """View a callable. `own` tells the script's modules from libraries."""
    value_type = type(value)
    if value_type is MethodType:
        return View(Kind.METHOD, items=[value.__func__, value.__self__])
    if value_type is functools.partial:
        return View(Kind.PARTIAL, items=[value.func, value.args, value.keywords])
    if value_type is BuiltinFunctionType:
        return View(Kind.FIXED, shape=value.__qualname__, items=[value.__self__])
    if not caches.is_cache(value_type):
        return _of_function(value, own)

    # The function is under `lru_cache`. That cache is saved if the script has made it, and not if a library has.
    if own.includes_module(str(value.__module__)) or not _is_exported(value):
        return _of_cache(value)
    return View(Kind.FIXED, shape=_cache_shape(value, random_results=0))


def _of_function(value: Any, own: OwnCode) -> View:
    """View a plain function. The script's own are looked into, and so are closures that a library has made."""
    # `functools.wraps` copies `__module__` to a wrapper, so only the globals tell where the code really comes from.
    defining_module = str(value.__globals__.get("__name__"))
    is_own = own.includes_module(str(value.__module__)) and own.includes_module(defining_module)
    # A "plain" library may keep training state in a closure. That excludes torch and the standard library, for example.
    is_library_closure = value.__closure__ and is_plain_library(defining_module) and "__wrapped__" not in vars(value)
    if is_own or is_library_closure:
        closure_and_defaults = members_of(value) or {}
        attributes = {f"{name}[attribute]": member for name, member in vars(value).items()}
        members = closure_and_defaults | attributes
        return View(Kind.FUNCTION, shape=name_of(value), content=value.__code__.co_firstlineno, members=members)

    # Of a library's other functions, only what they wrap counts, as under `@torch.no_grad()`.
    wrapped = vars(value).get("__wrapped__")
    return View(Kind.FUNCTION, shape=name_of(value), items=[] if wrapped is None else [wrapped])


def _is_exported(function: Any) -> bool:
    """Return whether its module has it under its name. That is false for a script's `lru_cache(library.function)`."""
    module = sys.modules.get(str(function.__module__))
    return getattr(module, "__dict__", {}).get(getattr(function, "__name__", None)) is function


def _of_cache(cache: Any) -> View:
    """View a function under `lru_cache`, with the cached calls as keys and their results as items."""
    entries = caches.entries_of(cache)
    calls = [call for call, _ in entries]
    results = [result for _, result in entries]
    random_results = _count_random_results(cache.__wrapped__, results)
    members = state_attributes(cache) | {"[function]": cache.__wrapped__}
    return View(Kind.CACHE, shape=_cache_shape(cache, random_results), keys=calls, items=results, members=members)


def _count_random_results(function: Any, results: list[Any]) -> int:
    """Count the cached results that a resume could not bring back.

    A resume refills a cache by making the calls again. A function that draws random numbers then gives other results.
    A mutable one can be overwritten with the saved value, but an *atom*, such as a float or a string, cannot.
    """
    names_in_code = getattr(getattr(function, "__code__", None), "co_names", ())
    draws_random_numbers = any(map(headers.DRAWS.fullmatch, names_in_code))
    if not draws_random_numbers:
        return 0
    return sum(atoms.encode(result) is not MISSING for result in results)


def _cache_shape(cache: Any, random_results: int) -> list[Any]:
    """Return a shape such as ["data", "noise", 3]. A resume is refused if the live cache has another count."""
    return [*name_of(cache), random_results]
