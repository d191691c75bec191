"""Hooks `torch.save` and `torch.load` in a rank's child processes, such as one that saves in the background.

Most children, like a loader's workers, call neither. So writer.py, which records the calls, is imported on demand.
"""

import os
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks.dynamo import Observation
from zrun.core.hooks.patches import Patches, acquire, warn_once
from zrun.watch.process.import_hooks import when_imported

if TYPE_CHECKING:
    from zrun.watch.rank.context import RankContext

_guard: Final = Guard("following of a child process's saves", partial(warn_once, "child-saves"))


def install(patches: Patches, rank: "RankContext") -> None:
    """Install the hooks in a rank. A forked child inherits them."""
    from zrun.restart.child_saves.parent import ChildSaves
    from zrun.restart.script_saves.hooks import installed_tracker

    if (tracker := installed_tracker()) is not None:
        child_saves = ChildSaves(tracker)
        tracker.ledger.listeners.append(child_saves.on_entry)
        rank.pollers.append(child_saves.poll)
    _attach(patches, rank)


def install_in_spawned_child() -> None:
    def attach(_torch: ModuleType) -> None:
        if patches := acquire("child-saves"):
            _attach(patches, None)

    when_imported("torch", _guard.wrap(attach))


def _attach(patches: Patches, rank: "RankContext | None") -> None:
    # Both names are in torch.serialization, where `torch.load` calls `_load`.
    patches.around("save", partial(_save, rank), optional=True)
    patches.observe("_load", partial(_load, rank), _guard)


def _may_be_child(rank: "RankContext | None") -> bool:
    """Return False in the rank itself, whose saves the tracker follows.

    A forked child has a copy of `rank`. A spawned child has its own, or None.
    """
    return rank is None or rank.is_forked_child or rank.is_spawned_worker


def _load(rank: "RankContext | None", /, *_args: Any, **_kwargs: Any) -> Observation:
    """Observe a `torch.load`. The load runs at the `yield`, which then gives its result and its exception."""
    if _may_be_child(rank):
        from zrun.restart.child_saves import writer

        value, _ = yield
        writer.report_load(value, _guard)


def _save(rank: "RankContext | None", original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if _may_be_child(rank) and not _guard.disabled:
        with _guard:
            from zrun.restart.child_saves import writer
            from zrun.restart.inputs import hooks as input_hooks

            # The call is `torch.save(obj, f)`, with either argument by position or by name.
            arguments = dict(zip(("obj", "f"), args, strict=False)) | kwargs
            if isinstance(file := arguments.get("f"), str | os.PathLike):
                input_hooks.note_saved(file)
            writer.report_save(arguments.get("obj"), file, _guard)
    return original(*args, **kwargs)
