"""Looks up and replaces the attributes of libraries that hooks attach to, for patches.py.

A *target* is a dotted path from a module, such as `GradScaler.step`. Its *owner* is then the class `GradScaler`.
"""

import inspect
import sys
from collections.abc import Callable
from functools import reduce
from types import ModuleType
from typing import Any, Final

from zrun.core.hooks import dynamo
from zrun.core.hooks.parameters import PARAMETERS, has_parameters
from zrun.core.hooks.table import Feature, Hook, Kind

_WRAPPERS: Final = "_zrun_wrappers"
"""The attribute in which a wrapper lists the hooks that it contains."""
ABSENT: Final = object()


def locate(module: object, target: str) -> tuple[Any, str]:
    """Return the object that has the target as an attribute, and the attribute's name. Raises AttributeError."""
    *path, name = target.split(".")
    return reduce(getattr, path, module), name


def get_attribute(owner: object, name: str) -> Any:
    """Return an attribute, or ABSENT. A method is returned as the class stores it, unbound."""
    if isinstance(owner, type):
        return inspect.getattr_static(owner, name, ABSENT)
    return getattr(owner, name, ABSENT)


def store_attribute(owner: Any, name: str, value: object) -> None:
    if isinstance(owner, type):
        setattr(owner, name, value)
    else:
        vars(owner)[name] = value  # a DataLoader's __setattr__ refuses a new sampler


def restore_attribute(owner: Any, name: str, ours: object, previous: object) -> None:
    """Undo `store_attribute`. `ours` is what zrun has stored, and `previous` what the owner had before, or ABSENT."""
    if vars(owner).get(name, ABSENT) is not ours:
        return  # someone else has patched it since, and would lose that patch
    if previous is ABSENT:
        delattr(owner, name)
    else:
        store_attribute(owner, name, previous)


def wrap_once(wrap: Callable[[Any, Any], Any], hook: Callable[..., Any], original: Any) -> Any:
    """Return `wrap(original, hook)`, or `original` itself if it is a wrapper that already contains this hook."""
    contained_hooks = getattr(original, _WRAPPERS, ())
    if hook in contained_hooks:
        return original
    hooked = wrap(original, hook)
    setattr(hooked, _WRAPPERS, (*contained_hooks, hook))
    return hooked


class WatchedMethod:
    """A descriptor that takes a method's place. Each lookup gives `choose(method)`, or the method if that is None.

    Unlike a wrapper, it has returned before the method runs, and so appears in no stack or traceback.
    """

    def __init__(self, choose: Callable[[Any], Any], method: Any) -> None:
        self._choose = dynamo.hide_from_compiler(choose)
        self._method = method

    @dynamo.never_compile_frame
    def __get__(self, instance: object, owner: type | None = None) -> Any:
        method = self._method.__get__(instance, owner)
        return self._choose(method) or method


def exists(module: ModuleType, feature: Feature, hook: Hook) -> bool:
    """Whether the target is there, in a form that the hook can use."""
    # The target of an audit hook is the name of one of Python's audit events, so there is nothing to look up.
    if hook.kind is Kind.AUDIT:
        return True
    try:
        owner, name = locate(module, hook.target)
    except AttributeError:
        return False

    value = get_attribute(owner, name)
    if hook.kind is Kind.ATTRIBUTE:
        # An instance's attribute is not on the class, so look for its name in the constructor's code too. Also look in
        # the class's annotations, because torch.compile replaces the constructor of nn.Module.
        code = getattr(inspect.unwrap(owner.__init__), "__code__", None)
        is_declared = name in getattr(owner, "__annotations__", ())
        return value is not ABSENT or is_declared or (code is not None and name in (*code.co_names, *code.co_consts))

    # An alias that a rename has left behind would not show under its old name in a stack.
    if hook.kind is Kind.NAME:
        return getattr(value, "__name__", None) == name

    # A hook that reads arguments is unusable if this version of the library has changed those parameters.
    if (expected := PARAMETERS.get(feature.name_of(hook))) and not has_parameters(value, expected):
        return False
    # A WatchedMethod is a method that zrun has already hooked. A static method is ruled out, because its wrapper
    # would be a plain function, and so would be passed `self`.
    return isinstance(value, WatchedMethod) or (callable(value) and not isinstance(value, staticmethod))


def describe_missing(module: ModuleType, feature: Feature, hooks: list[Hook]) -> str:
    package = module.__name__.partition(".")[0]
    version = getattr(sys.modules.get(package), "__version__", "")
    targets = []
    for hook in hooks:
        parameters = PARAMETERS.get(feature.name_of(hook))
        targets.append(f"{hook.target}({parameters})" if parameters else hook.target)
    return f"{package} {version}".strip() + f" lacks {', '.join(targets)}"
