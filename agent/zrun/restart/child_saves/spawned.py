"""Hooks `torch.save` in a child that multiprocessing has spawned. A forked one has the hook of its rank."""

from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, Final

from zrun.core.hooks import patches
from zrun.watch.guard import Guard
from zrun.watch.process.import_hooks import when_imported

GUARD: Final = Guard("following of a child process's saves", partial(patches.warn_once, "child-saves"))


def watch() -> None:
    when_imported("torch", GUARD.wrap(_install))


def _install(_torch: ModuleType) -> None:
    if hooks := patches.acquire("child-saves"):
        hooks.around("save", _save)


def _save(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with GUARD:
        from zrun.restart.child_saves import writer  # most children never save

        arguments = dict(zip(("obj", "f"), args, strict=False)) | kwargs
        writer.report_save(arguments.get("obj"), arguments.get("f"))
    return original(*args, **kwargs)
