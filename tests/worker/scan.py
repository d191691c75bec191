"""Finds zrun's code in the modules, classes and objects of other libraries, without asking the installer."""

import functools
import gc
import sys
import types

import zrun
from zrun.core.hooks.table import FEATURES, Kind

_FOLDERS = tuple(zrun.__path__)


def is_from_zrun(value):
    kind = type(value)
    if kind is types.FunctionType:
        return value.__code__.co_filename.startswith(_FOLDERS)
    if kind in (types.MethodType, staticmethod, classmethod):
        return is_from_zrun(value.__func__)
    if kind is functools.partial:
        return is_from_zrun(value.func)
    if kind is property:
        return is_from_zrun(value.fget)
    return is_ours(kind) or (issubclass(kind, type) and is_ours(value))


def is_ours(cls):
    return str(type.__getattribute__(cls, "__module__")).startswith("zrun.")


def namespace(owner):
    try:
        return dict(
            type.__getattribute__(owner, "__dict__")
            if issubclass(type(owner), type)
            else object.__getattribute__(owner, "__dict__")
        )
    except (AttributeError, TypeError):
        return {}


def replaced():
    """Yield (owner, attribute, value) for every foreign module, class and instance.

    `_forward_cls` is in the class that torch derives from an autograd function of zrun's.
    """
    gc.unfreeze()
    for owner in gc.get_objects():
        kind = type(owner)
        if issubclass(kind, types.ModuleType):
            foreign = namespace(owner).get("__name__", "").partition(".")[0] not in ("zrun", "__main__", "scan")
        else:
            cls = owner if issubclass(kind, type) else kind
            foreign = not is_ours(cls) and cls.__module__ not in ("builtins", "functools", "__main__")
        if foreign:
            yield from (
                (owner, name, value)
                for name, value in namespace(owner).items()
                if is_from_zrun(value) and name != "_forward_cls"
            )


def declared():
    """Yield (owner, attribute) for each target of the table that may be replaced and is loaded."""
    for feature in FEATURES.values():
        for module in filter(None, map(sys.modules.get, feature.modules)):
            for hook in feature.hooks:
                if hook.kind in (Kind.WRAPPER, Kind.INSTANCE, Kind.ATTRIBUTE):
                    *path, name = hook.target.split(".")
                    yield functools.reduce(getattr, path, module), name


def scan():
    """Return the names of the replaced attributes that the table declares, and of the others."""
    targets, found = list(declared()), {True: set(), False: set()}
    for owner, name, value in replaced():
        is_module = isinstance(owner, types.ModuleType)
        cls = owner if isinstance(owner, type) else type(owner)
        known = any(
            namespace(target).get(attribute) is value  # also a name that was imported from the target's module
            or (attribute == name and isinstance(target, type) and issubclass(cls, target))
            for target, attribute in targets
        )
        is_instance = not is_module and cls is not owner
        if (
            known or not is_instance or (hasattr(cls, name) and callable(getattr(cls, name)))
        ):  # else data, as a thread's target is
            found[known].add(f"{owner.__name__ if is_module else cls.__module__ + '.' + cls.__qualname__}.{name}")
    return sorted(found[True]), sorted(found[False])
