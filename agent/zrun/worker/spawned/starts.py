"""Prepares the processes that a script starts, of which any may join a process group and so become a rank.

A *worker* is a process that is likely to train. It is set up before any of the script's code runs in it, so that its
saves are tracked. For each process of `mp.spawn(train)`:

1. `Process.start` leads to `_Spawner.start`, which collects what the worker needs in a WorkerStart.
2. multiprocessing pickles the data that prepares the new process, and zrun adds the WorkerStart.
3. Unpickling that runs entry.py, which sets the worker up. In a forked worker, a fork handler does so instead.

Any other process is set up only if it joins a process group. It then reads its WorkerStart from the *invitation*, a
file that exists for as long as the script does not train by itself.
"""

import os
import pickle
import runpy
import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from zrun.core import env
from zrun.core.guard import Guard
from zrun.core.hooks.patches import Patches, is_on
from zrun.core.host import atomic_files, procfs
from zrun.watch.process import own_modules, script_children
from zrun.watch.process.script_children import Worker
from zrun.watch.rank.context import RankContext
from zrun.worker.spawned import joining
from zrun.worker.spawned.child import WorkerStart, set_up
from zrun.worker.spawned.new_workers import NewWorkers, find_tracker

_ENTRY: Final = str(Path(__file__).with_name("entry.py"))


class _Starting(threading.local):
    """Describes the process that this thread is starting, for the hooks that run inside `Process.start`."""

    worker: WorkerStart | None = None
    may_join = False
    """It needs the hooks that notice a process group."""
    may_save = False
    """It is no worker, but may save for the script, as a pool's process does. It needs the hooks for that."""
    may_upload = False
    """It needs the hooks that keep zrun's files out of uploads."""


_starting: Final = _Starting()


def install(patches: Patches, rank: RankContext) -> None:
    spawner = rank.part(_Spawner)
    patches.around("BaseProcess.start", spawner.start, optional=True)
    os.register_at_fork(after_in_child=spawner.after_fork)


def install_invitation(patches: Patches, rank: RankContext) -> None:
    """Let the script's children become ranks, if the script is a command that runs as its job's only rank."""
    if rank.world_size > 1 or not env.get(env.COMMAND):
        env.drop(env.INVITATION)  # so that no child follows an inherited invitation
        return
    env.put(env.INVITATION, str(Path(env.get(env.SHM_DIR), "invitation")))
    # Bring the invitation up to date at each audit event that starts a process.
    patches.on_audit_events(lambda *_: rank.part(_Spawner).invite())
    joining.watch()  # installs the hooks that notice a process group, and the exits of children


class _Spawner:
    """Recognizes a worker as it is started, numbers it, and registers it with `script_children`."""

    def __init__(self, rank: RankContext) -> None:
        self._rank = rank
        self._guard = Guard("following of the script's workers", rank.warn)
        self._new_workers = NewWorkers(rank)
        self._is_inviting = False

    def start(self, original: Callable[..., Any], process: Any, /) -> Any:
        """Wrap `Process.start`. `worker_start` is None for a process that is no worker."""
        worker_start = self._guard.wrap(self._new_workers.prepare)(process)
        self.invite()

        _starting.worker = worker_start
        # A process that serves torch, such as a loader's, needs no hooks.
        _starting.may_join = self._is_inviting and not joining.serves_torch(process)
        _starting.may_save = worker_start is None and not joining.serves_torch(process) and is_on("child-saves")
        _starting.may_upload = not joining.serves_torch(process) and is_on("child-uploads")
        try:
            result = original(process)
        finally:
            _starting.worker = None
            _starting.may_join = False
            _starting.may_save = False
            _starting.may_upload = False

        if worker_start is not None and (stat := procfs.read_stat(process.pid)) is not None:
            script_children.workers.append(Worker(stat.proc, joining.is_from_torch_spawn(process)))
        return result

    def invite(self) -> None:
        """Write the invitation, or remove it once the script trains by itself. Call before any process starts."""
        rank = self._rank
        if rank.is_forked_child or not env.get(env.INVITATION):  # a fork of the script invites nobody
            return
        invitation = Path(env.get(env.INVITATION))
        self._is_inviting = not self._new_workers.trains_alone() and not script_children.has_group_or_session(rank)
        with self._guard, suppress(OSError):  # on a full disk, the process is not watched
            if not self._is_inviting:
                invitation.unlink(missing_ok=True)
                return
            content = pickle.dumps(self._new_workers.prepare_any_child())
            tracker = find_tracker()
            # The tracker of the script's saves must not take this file for one.
            with tracker.paused() if tracker is not None else nullcontext():
                atomic_files.write_bytes(invitation, content, durable=False)

    def after_fork(self) -> None:
        if (worker_start := _starting.worker) is not None:
            _starting.worker = None  # the worker never returns from `start`, and may fork again
            with self._guard:
                set_up(worker_start)


@dataclass(frozen=True, slots=True)
class _RunsOnUnpickling:
    """Runs entry.py when it is unpickled. That needs only the standard library, so a worker without zrun starts too."""

    search_path: list[str]
    shadowing_dirs: list[str]
    """The user's folders that have files named like standard modules."""
    pickled_start: bytes | None
    may_save: bool
    may_join: bool
    pickled_inheritance: bytes | None

    def __reduce__(self) -> tuple[Any, ...]:
        arguments = (
            self.search_path,
            self.shadowing_dirs,
            self.pickled_start,
            self.may_save,
            self.may_join,
            self.pickled_inheritance,
        )
        return runpy.run_path, (_ENTRY, {"ARGUMENTS": arguments}, "__zrun_worker__")


def install_preparation(patches: Patches, rank: RankContext) -> None:
    """Add zrun's part to the data that the start methods spawn and forkserver pickle for a new process."""

    def preparation_data(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        data = original(*args, **kwargs)
        worker_start = _starting.worker
        inheritance = None
        if is_on("edited-files") and not rank.settings.observe:  # otherwise its layer must not be loaded
            from zrun.restart.inputs import hooks as edit_hooks

            inheritance = edit_hooks.describe_for_child()
        is_followed = worker_start is not None or _starting.may_save or _starting.may_join or _starting.may_upload
        if is_followed or inheritance is not None:
            # multiprocessing ignores this key, but the new process has to unpickle its value.
            data["zrun"] = _RunsOnUnpickling(
                own_modules.OWN_PATH,
                own_modules.shadowing_dirs,
                None if worker_start is None else pickle.dumps(worker_start),
                may_save=_starting.may_save,
                may_join=is_followed,
                pickled_inheritance=None if inheritance is None else pickle.dumps(inheritance),
            )
        return data

    patches.around("get_preparation_data", preparation_data, optional=True)
