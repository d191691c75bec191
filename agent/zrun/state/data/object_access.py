"""Reads and sets what one of the script's objects holds: its attributes, its items, or a function's bound values.

`getattr` and `setattr` could run the script's own code, such as a property. So attributes are accessed directly, in an
object's `__dict__` and slots.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from types import FunctionType, MethodType
from typing import Any, Final

from zrun.core.diagnosis.script_errors import is_for_script
from zrun.watch.objects.proxies import is_dead_proxy

_READ_TRIES: Final = 4
"""How often a container is read if another thread changes it meanwhile."""


def attributes_of(owner: Any) -> dict[str, Any]:
    """Return the attributes in an object's `__dict__`, then those in its slots. Runs none of its code.

    A weak proxy whose object is gone is left out.
    """
    attributes = dict(dict_of(owner))
    for name, slot in _slots_of(type(owner)).items():
        with suppress(AttributeError):  # not set yet
            attributes[name] = slot.__get__(owner)
    return {name: value for name, value in attributes.items() if not is_dead_proxy(value)}


def dict_of(owner: Any) -> Mapping[str, Any]:
    """Return an object's `__dict__`, which is empty if it has none."""
    try:
        return object.__getattribute__(owner, "__dict__")  # type: ignore[no-any-return]
    except AttributeError:
        return {}


def set_attribute(owner: Any, name: str, value: Any) -> None:
    """Store what `attributes_of` reads, even in a frozen object. Runs none of its code."""
    slot = _slots_of(type(owner)).get(name)
    if slot is None:
        object.__getattribute__(owner, "__dict__")[name] = value
    else:
        slot.__set__(owner, value)


def _slots_of(kind: type) -> dict[str, Any]:
    """Return the descriptors of a class's slots by name, in the order of their declaration."""
    if not hasattr(kind, "__slots__"):
        return {}

    slots: dict[str, Any] = {}
    for base in kind.__mro__:
        declared = vars(base).get("__slots__", ())
        if isinstance(declared, str):
            declared = [declared]
        for name in declared:
            # Python mangles a private name: the slot `__size` of the class `Box` is stored as `_Box__size`.
            is_private = name.startswith("__") and not name.endswith("__")
            stored_name = f"_{base.__name__.lstrip('_')}{name}" if is_private else name
            # `__slots__` may also list `__dict__` or `__weakref__`, which are no real slots.
            if type(vars(base).get(stored_name)).__name__ == "member_descriptor":
                slots.setdefault(stored_name, vars(base)[stored_name])
    return slots


def is_pure_python(kind: Any) -> bool:
    """Whether an instance has no state but its attributes."""
    return bool(kind.__new__ is object.__new__)


def members_of(value: Any) -> dict[str, Any] | None:
    """Return an object's attributes, or what a function is bound to. None if it keeps its state in native code."""
    if isinstance(value, partial):
        arguments = {f"args[{index}]": argument for index, argument in enumerate(value.args)}
        return {
            "func": value.func,
            **arguments,
            **{f"keywords[{key}]": argument for key, argument in value.keywords.items()},
        }
    if isinstance(value, MethodType):
        return {"__self__": value.__self__, "__func__": value.__func__}
    if isinstance(value, FunctionType):
        return _bound_to(value)
    # The offset is 0 if instances have no `__dict__`.
    if type(value).__dictoffset__ or hasattr(type(value), "__slots__"):
        return attributes_of(value)
    return None


def _bound_to(function: FunctionType) -> dict[str, Any]:
    """Return a function's defaults and closure values. Globals belong to its module and are excluded."""
    bound = {f"__defaults__[{index}]": default for index, default in enumerate(function.__defaults__ or ())}
    bound |= function.__kwdefaults__ or {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # not set yet
            bound[name] = cell.cell_contents
    return bound


def items_of(container: Any, count: int | None = None) -> list[tuple[Any, Any]]:
    """Return a container's first `count` (key, item) pairs, or [] if it cannot be read. A list's keys are indices."""
    # The container is first copied to a flat list. Making pairs would start the garbage collector, whose finalizers
    # let other threads run in the middle of the iteration.
    if not isinstance(container, Mapping):
        return list(enumerate(read_with_retries(lambda: list(islice(container, count)))))
    items: Callable[[], Iterable[tuple[Any, Any]]] = container.items
    if isinstance(container, dict) and type(container).__module__ not in {"builtins", "collections"}:
        items = partial(dict.items, container)  # runs none of a subclass's code
    flat = read_with_retries(lambda: list(chain.from_iterable(islice(items(), count))))
    return list(zip(flat[::2], flat[1::2], strict=True))


def read_with_retries(read: Callable[[], list[Any]]) -> list[Any]:
    """Return what `read` takes from a container, or nothing if it keeps raising."""
    for _ in range(_READ_TRIES):
        try:
            return read()
        except Exception as error:
            if is_for_script(error):  # such as an error from a signal handler of the script
                raise
    return []
