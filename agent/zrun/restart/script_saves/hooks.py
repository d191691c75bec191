"""Reports the script's file operations to the tracker.

Python's audit events cover everything that is opened, renamed or deleted from Python. Writers and readers in native
code (torch.save, safetensors) are reported by native_files.py.
"""

import os
from pathlib import Path
from typing import Any

from zrun.core import env
from zrun.core.hooks.patches import Patches
from zrun.formats.script_saves.file_types import kind_of_name
from zrun.formats.script_saves.ledger import Ledger
from zrun.restart.script_saves import shield
from zrun.restart.script_saves.announcements import Announcer
from zrun.restart.script_saves.extra_saves import extra_saves_of
from zrun.restart.script_saves.tracker import Tracker
from zrun.restart.verify.verification import Reload
from zrun.watch.guard import Guard
from zrun.watch.rank.context import RankContext
from zrun.watch.steps.training import training_of

_installed: list[Tracker] = []


def current() -> Tracker | None:
    """Return the tracker of this process, if it is active."""
    return _installed[0] if _installed and _installed[0].active else None


def installed() -> Tracker | None:
    """Return it even while it is paused."""
    return _installed[0] if _installed else None


def install(patches: Patches, rank: RankContext) -> None:
    if folder := env.get(env.ATTEMPT_DIR):
        node_dir = Path(folder).parent
        ledger = Ledger(node_dir, rank.attempt, rank.rank, rank.warn)
        tracker = Tracker(rank, ledger, Path(env.get(env.RUN_DIR) or node_dir))
        _installed[:] = [tracker]
        if rank.rank == 0:
            Announcer(rank, tracker)
        rank.step_listeners.append(tracker.step_counted)
        training_of(rank).update_listeners.append(tracker.before_update)
        rank.pollers.extend((tracker.open_save.poll, tracker.appends.poll))
        extras = extra_saves_of(rank)
        extras.untracked = tracker.paused
        if not rank.spawned:  # its rank has done this
            with Guard("the search for a save that was cut off", rank.warn):
                extras.take_over(tracker.entries)
                shield.put_back_all(tracker.entries, rank.say)
                tracker.handover.set_aside_unfinished()
        patches.listen(_audit)


def session_begins() -> None:
    """Call before a Session takes over. It counts the steps itself, so the ledger will have none."""
    if (tracker := current()) is not None:
        with tracker.guard, tracker.paused():
            tracker.ledger.append("session")
        if tracker.rank.spawned:  # the Session has another context, and its files are not the script's
            training_of(tracker.rank).use_session()


def workers_have_stepped() -> bool:
    """Return whether a worker that the script has started in this attempt has taken a step."""
    if (tracker := current()) is not None:
        with tracker.guard, tracker.paused():
            return tracker.resumption.workers_have_stepped()
    return False


def refusal(error: BaseException | None) -> BaseException | None:
    """Call when the script ends, with its error if any. Returns the error to report if it has refused the option."""
    if (tracker := current()) is not None:
        with tracker.guard, tracker.paused():
            if refused := tracker.resumption.script_ended(error):
                return refused.with_traceback(None if error is None else error.__traceback__)
    return None


def expect_resume(checkpoint: str | Path, reload: Reload | None = None) -> None:
    """Call on every rank when zrun has chosen a checkpoint that the script or its framework wrote. See `Resume`."""
    if (tracker := current()) is not None and (path := real_path(checkpoint)):
        with tracker.guard, tracker.paused():
            tracker.expect_resume(path, reload)


def real_path(name: Any) -> Path | None:
    """Return None for descriptors and for names that the operation itself will reject."""
    try:
        return Path(os.path.realpath(os.fsdecode(name)))
    except (TypeError, ValueError, OSError):
        return None


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if (tracker := current()) is not None:
        with tracker.guard, tracker.paused():
            try:
                _report(tracker, event, args)
            except (FileNotFoundError, PermissionError):
                pass  # the operation itself fails, or another rank has just deleted the directory


def _report(tracker: Tracker, event: str, args: tuple[Any, ...]) -> None:
    if event == "open":
        _opened(tracker, args[0], args[2])
    elif event == "os.rename":
        if (source := _entry(args[0], args[2])) and (target := _entry(args[1], args[3])):
            tracker.move(source, target)
    elif event == "os.mkdir":
        if path := _entry(args[0], args[2]):
            tracker.make_folder(path)
    elif event in {"os.listdir", "os.scandir"}:
        _listed(tracker, args[0] or ".")
    elif path := _entry(*args):
        _removed(tracker, path, is_tree=event == "shutil.rmtree")


def _listed(tracker: Tracker, name: Any) -> None:
    if (shielding := shield.current()) is not None and (path := real_path(name)):
        shielding.listing(path)
    if tracker.before_listing is not None and (path := real_path(name)):
        tracker.before_listing(path)


def _removed(tracker: Tracker, path: Path, *, is_tree: bool) -> None:
    if tracker.before_removal is not None:
        tracker.before_removal(path, is_tree)
    if (shielding := shield.current()) is not None:
        shielding.removing(path, is_tree=is_tree)
    if is_tree == path.is_dir():
        tracker.appends.emptied(path)
        tracker.remove(path)


def _opened(tracker: Tracker, name: Any, flags: int) -> None:
    if isinstance(name, str) and name.endswith((".py", ".pyc")):
        return  # resolving the path of every import is slow on NFS
    tracker.appends.opened(name, flags)
    if flags & (os.O_TRUNC | os.O_EXCL):
        if (path := real_path(name)) and not (flags & os.O_EXCL and path.exists()):
            tracker.write(path, kind_of_name(path))
    elif tracker.awaits_read and not flags & os.O_WRONLY and (path := real_path(name)):
        tracker.read(path)


def _entry(name: Any, dir_fd: int | None = None) -> Path | None:
    """Resolve all but the last component: renaming or deleting a symbolic link does not touch its target."""
    path = Path(os.fsdecode(name))
    if dir_fd is not None and dir_fd >= 0:
        path = Path(f"/proc/self/fd/{dir_fd}", path)
    parent = real_path(path.parent)
    return parent / path.name if parent else None
