"""Hooks `torch.save` for a rank's children. Most of them never save, so the rest is imported only when it is needed."""

from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from zrun.core.hooks.patches import Patches, acquire, warn_once
from zrun.watch.guard import Guard
from zrun.watch.process.import_hooks import when_imported

if TYPE_CHECKING:
    from zrun.watch.rank.context import RankContext

_guard: Final = Guard("following of a child process's saves", partial(warn_once, "child-saves"))


def install(patches: Patches, rank: "RankContext") -> None:
    """In a rank. A forked child inherits the hook."""
    from zrun.restart.child_saves.parent import ChildSaves
    from zrun.restart.script_saves.hooks import installed

    if (tracker := installed()) is not None:
        child_saves = ChildSaves(tracker)
        tracker.ledger.listeners.append(child_saves.on_entry)
        rank.pollers.append(child_saves.poll)
    patches.around("save", partial(_save, rank))


def install_in_spawned_child() -> None:
    def attach(_torch: ModuleType) -> None:
        if patches := acquire("child-saves"):
            patches.around("save", partial(_save, None))

    when_imported("torch", _guard.wrap(attach))


def _save(rank: "RankContext | None", original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    is_child = rank is None or rank.child or rank.spawned
    if is_child and not _guard.disabled:
        with _guard:
            from zrun.restart.child_saves import writer

            arguments = dict(zip(("obj", "f"), args, strict=False)) | kwargs
            writer.report_save(arguments.get("obj"), arguments.get("f"), _guard)
    return original(*args, **kwargs)
