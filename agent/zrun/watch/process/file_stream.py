"""Translates Python's audit events into FileEvents, and passes each to the features that have subscribed to it.

The translation resolves no path, because a loader may open a file for every sample. A *subscriber* runs in the thread
of the operation, before that begins, and takes `LOCK` to change its state.
"""

import os
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from zrun.core.guard import Guard
from zrun.core.hooks import audit_events
from zrun.core.hooks.patches import Patches
from zrun.core.hooks.table import Kind
from zrun.watch.process.file_events import FileEvent, Operation

Subscriber = Callable[[FileEvent], object]

LOCK: Final = threading.RLock()
"""Guards the state of all subscribers. While a thread holds it, that thread's operations reach none of them.

Another thread that works for the holder must be `paused`, or it would wait for the lock.
"""
os.register_at_fork(after_in_child=LOCK._at_fork_reinit)  # type: ignore[attr-defined]  # noqa: SLF001


class _Thread(threading.local):
    is_paused = False


_thread: Final = _Thread()
_subscribers: Final[dict[str, list[Subscriber]]] = {}
"""By the name of the audit event."""
_guards: Final[list[Guard]] = []
"""Those of the subscribers' features, none of which can work without the translation."""


def subscribe(patches: Patches, subscriber: Subscriber) -> None:
    """Call `subscriber`, under the feature's guard, for each audit event that the hook table gives the feature."""
    guarded = patches.guard.wrap(subscriber)
    _guards.append(patches.guard)
    patches.on_remove(partial(_guards.remove, patches.guard))
    for name in patches.targets(Kind.AUDIT):
        if name not in _subscribers:
            _subscribers[name] = []
            audit_events.listen(name, _create_listener(_subscribers[name]))
        _subscribers[name].append(guarded)
        patches.on_remove(partial(_subscribers[name].remove, guarded))


@contextmanager
def paused() -> Iterator[None]:
    """Keep this thread's operations from all subscribers. Unlike `LOCK`, it holds up no other thread."""
    was_paused = _thread.is_paused
    _thread.is_paused = True
    try:
        yield
    finally:
        _thread.is_paused = was_paused


def _create_listener(subscribers: list[Subscriber]) -> audit_events.Listener:
    def dispatch(name: str, args: tuple[Any, ...]) -> None:
        if not _subscribers or not subscribers:  # Python sets the global to None while it exits
            return
        try:
            event = _find_event(name, args)
        except Exception as error:  # it would fail the script's own operation
            if _is_of_path_object(error):
                raise
            absorbed = [guard.absorbs(error) for guard in _guards]
            if not any(absorbed):
                raise
            return
        if event is not None:
            for subscriber in subscribers:
                subscriber(event)

    return dispatch


def _is_of_path_object(error: Exception) -> bool:
    """Whether the error comes from the `__fspath__` of the script's argument, which the operation would call too."""
    return any(frame.f_code is os.fsdecode.__code__ for frame, _ in traceback.walk_tb(error.__traceback__))


def _find_event(name: str, args: tuple[Any, ...]) -> FileEvent | None:
    # The lock is asked, because an interrupt could leave a separate flag set for good.
    if LOCK._is_owned() or _thread.is_paused:  # type: ignore[attr-defined]  # noqa: SLF001
        return None
    try:
        return _translate(name, args)
    except (TypeError, ValueError, OSError):  # a descriptor, or a name that the operation itself will reject
        return None


def _translate(name: str, args: tuple[Any, ...]) -> FileEvent | None:
    if name == "open":
        return _translate_open(_spell(args[0]), args[2])
    match name, args:
        case "exec", (code,) if getattr(code, "co_name", "") == "<module>" and code.co_filename.endswith(".py"):
            return FileEvent(Operation.EXECUTE, code.co_filename)
        case "os.listdir" | "os.scandir", (folder,):
            return FileEvent(Operation.LIST, "." if folder is None else _spell(folder))
        case "os.mkdir", (folder, _, dir_fd):
            return FileEvent(Operation.MAKE_FOLDER, _spell(folder, dir_fd))
        case "os.rename", (source, target, source_fd, target_fd):
            return FileEvent(Operation.MOVE, _spell(source, source_fd), target_name=_spell(target, target_fd))
        case "os.symlink", (_, link, dir_fd):
            return FileEvent(Operation.LINK, _spell(link, dir_fd))
        case "shutil.copyfile", (source, target):
            return FileEvent(Operation.COPY, _spell(source), target_name=_spell(target))
        case "os.remove", (file, dir_fd):
            return FileEvent(Operation.REMOVE, _spell(file, dir_fd))
        case "shutil.rmtree", _:  # before Python 3.11, it has no dir_fd
            return FileEvent(Operation.REMOVE_TREE, _spell(*args))
    return None


def _translate_open(file: str, flags: int) -> FileEvent | None:
    if flags & (os.O_TRUNC | os.O_EXCL):  # the modes "w" and "x"
        return FileEvent(Operation.WRITE, file, flags)
    if flags & os.O_WRONLY:
        return FileEvent(Operation.EXTEND, file, flags)
    return None if file.endswith(".pyc") else FileEvent(Operation.READ, file, flags)  # each import reads one


def _spell(file: Any, dir_fd: int | None = None) -> str:
    """Return a name that needs no descriptor of a folder."""
    name = file if type(file) is str else os.fsdecode(file)
    if dir_fd is None or dir_fd < 0:
        return name
    return os.path.join(os.readlink(f"/proc/self/fd/{dir_fd}"), name)  # noqa: PTH115, PTH118 - keeps the spelling
