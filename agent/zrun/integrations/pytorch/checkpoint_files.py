"""Reports checkpoint files that native code reads or writes, which raises no Python audit event."""

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from zrun.worker.saved_work import formats, hooks


def torch_save(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wraps `torch.save(obj, f)`."""
    return _save(original, args, kwargs, ("obj", "f"))


def serialize_file(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wraps `safetensors.serialize_file(tensor_dict, filename)`."""
    return _save(original, args, kwargs, ("tensor_dict", "filename"))


def _save(original: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], names: tuple[str, str]) -> Any:
    tracker = hooks.current()
    if tracker is None:
        return original(*args, **kwargs)
    with tracker.paused():
        with tracker.guard:
            value, file = map((dict(zip(names, args, strict=False)) | kwargs).get, names)
            path = hooks.real_path(file) or hooks.real_path(getattr(file, "name", None))
            if path is not None and path.suffix != ".distcp":  # those get one call per tensor
                tracker.write(path, formats.kind_of_value(value, path))
        return original(*args, **kwargs)


def follow_safe_open(package: ModuleType) -> None:
    """Replace `safetensors.safe_open`, only in an attempt that has a checkpoint to read."""
    if (tracker := hooks.current()) is None or not tracker.awaits_read:
        return
    original = package.safe_open

    class Proxy(type):
        """The native class cannot be subclassed, and a function would break annotations and isinstance."""

        def __call__(cls, filename: Any, *args: Any, **kwargs: Any) -> Any:
            if (tracker := hooks.current()) is not None:
                with tracker.guard, tracker.paused():
                    if path := hooks.real_path(filename):
                        tracker.read(path)
            return original(filename, *args, **kwargs)

        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, original)

    proxy = Proxy("safe_open", (), {"__doc__": original.__doc__, "__module__": package.__name__})
    for module in list(sys.modules.values()):  # in a standby, libraries have already imported the name
        if type(module) is ModuleType and vars(module).get("safe_open") is original:
            vars(module)["safe_open"] = proxy
